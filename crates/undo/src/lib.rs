//! Explains what changed, and plans the writes that give a running cluster's keys the values of an earlier
//! [`State`](netsy_backup::State). Everything here returns data: the caller prints it.
//!
//! Nothing here writes to the cluster. [`plan_undelete`] and [`plan_revert`] read it through a [`Cluster`]. The caller
//! checks that the source holds that cluster's past, and sends the [`Step`]s of the [`Plan`] as its [`commits`].
//!
//! - A *container* is a Kubernetes namespace or a *definition* (CustomResourceDefinition). Deleting a container deletes
//!   its objects.
//! - A *mark* is the put that sets an object's `deletionTimestamp`, or a Helm release's status `uninstalling`. The object
//!   is then *terminating*, until its key is deleted or a later put *revives* it.
//! - A *loss* is a mark, or the delete of a key without a mark. It is *routine* if such keys come and go in normal
//!   operation.
//! - A [`Deletion`] is one burst of the other losses, with the losses that they set off.
//!
//! Each module imports only those above it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `kubernetes` | Decodes, edits and selects its objects |
//! | `deletions` | Groups lost keys by their cause |
//! | `history` | Compares and searches changes |
//! | `plan` | The writes of a revert or an undelete, and their hazards |

mod deletions;
mod history;
mod kubernetes;
mod plan;
#[cfg(test)]
mod tests;

pub use deletions::loss::Losses;
pub use deletions::{Deletion, Latest, Revisions, Unrest};
pub use history::changes::{KeyChange, changes};
pub use history::comparison::{Comparison, compare};
pub use history::difference::{Difference, Part, differences};
pub use history::earlier::{LostKeys, Past, ValueSource};
pub use history::index::{Index, Record};
pub use history::survey::{Activity, Branch, Column};
pub use kubernetes::edit::{with_owners_of, with_reclaim_policy, without_owners};
pub use kubernetes::manager::manager;
pub use kubernetes::object::{Object, Owner};
pub use kubernetes::selection::{Scope, Selection};
pub use kubernetes::subject::Subject;
pub use kubernetes::volume::{RETAIN, Volume};
pub use kubernetes::{Layout, decode, is_encrypted, is_secret, manifest};
pub use plan::claims::{ClaimFault, ExpectedClaim};
pub use plan::cluster::{Cluster, Planned};
pub use plan::commits::{Commit, Commits, commits};
pub use plan::hazards::Warnings;
pub use plan::revert::plan_revert;
pub use plan::review::{Remainder, Rescue, Review};
pub use plan::source::{IdentityMatch, OtherHistory, shares_database};
pub use plan::undelete::{Undelete, plan_undelete};
pub use plan::{Action, Plan, Skip, Step};
