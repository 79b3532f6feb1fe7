//! Explains what changed, and gives a running cluster's keys the values of an earlier [`State`](netsy_backup::State).
//! Everything here returns data: the caller prints it.
//!
//! [`plan_undelete`] and [`plan_revert`] only read the cluster, as a [`CurrentState`]. The caller checks that the source
//! holds that cluster's past. [`Prepared::write`] then sends the [`Step`]s of the [`UndoPlan`] to a [`Cluster`].
//!
//! - A *container* is a Kubernetes namespace or a *definition* (CustomResourceDefinition). Deleting a container deletes
//!   its objects.
//! - A *mark* is the put that sets an object's `deletionTimestamp`, or a Helm release's status `uninstalling`. The object
//!   is then *terminating*, until its key is deleted or a later put *revives* it.
//! - A value is *opaque* if an API server has stored it, but it does not decode, usually because it is encrypted.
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
//! | `apply` | Writes a plan, and checks the result |

mod apply;
mod deletions;
mod history;
mod kubernetes;
mod plan;
#[cfg(test)]
mod tests;

pub use apply::Prepared;
pub use apply::calm::{Calm, DeletionHistory, DeletionReader, Patience, UndeleteTarget};
pub use apply::check::{Problem, ProblemReason, claim_faults, problems};
pub use apply::cluster::{Cluster, ClusterError};
pub use apply::error::{ApplyError, WriteFailure};
pub use apply::space::Shortage;
pub use apply::volumes::Protection;
pub use apply::workloads::{Rollout, Shortfall};
pub use apply::write::{IfOutdated, Written};
pub use deletions::loss::Losses;
pub use deletions::{Deletion, Latest, Revisions, Unrest};
pub use history::changes::{KeyChange, changes};
pub use history::comparison::{Comparison, compare};
pub use history::difference::{Difference, Part, differences};
pub use history::earlier::{LostKeys, Past, ValueSource};
pub use history::index::{Index, Record};
pub use history::inverse::Inverse;
pub use history::numbers::indented;
pub use history::survey::{Activity, Branch, Column};
pub use kubernetes::declared::Declarations;
pub use kubernetes::helm::Release;
pub use kubernetes::manager::manager;
pub use kubernetes::object::{Object, Owner};
pub use kubernetes::selection::{Scope, Selection};
pub use kubernetes::subject::Subject;
pub use kubernetes::volume::RETAIN;
pub use kubernetes::workload::Workload;
pub use kubernetes::{Layout, decode, is_encrypted, is_secret, kubectl_resource, manifest};
pub use plan::claims::{ClaimFault, ExpectedClaim};
pub use plan::cluster::{CurrentState, Planned};
pub use plan::commits::{Commit, Commits, commits};
pub use plan::hazards::Warnings;
pub use plan::revert::{Revert, plan_revert};
pub use plan::review::{Remainder, Rescue, Review};
pub use plan::source::{IdentityMatch, OtherHistory, shares_database};
pub use plan::undelete::{Undelete, plan_undelete};
pub use plan::{Action, Skip, Step, UndoPlan};
