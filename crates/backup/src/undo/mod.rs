//! Explains what changed, and plans the writes that give a running cluster's keys the values of an earlier
//! [`State`](crate::State). Everything here returns data: the caller prints it.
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

mod aftermath;
mod cbor;
mod changes;
mod claims;
mod cluster;
mod commits;
mod comparison;
mod container;
mod deletions;
mod difference;
mod earlier;
mod edit;
mod facts;
mod hazards;
mod index;
mod kubernetes;
mod loss;
mod manager;
mod names;
mod object;
mod plan;
mod planner;
mod preview;
mod protobuf;
mod revert;
mod review;
mod schema;
mod search;
mod selection;
mod served;
mod source;
mod subject;
mod survey;
#[cfg(test)]
mod tests;
mod tracker;
mod undelete;
mod wire;

pub use changes::{KeyChange, changes};
pub use claims::{ClaimFault, ExpectedClaim, RETAIN, Volume};
pub use cluster::{Cluster, Planned};
pub use commits::{Commit, Commits, commits};
pub use comparison::{Comparison, compare};
pub use deletions::{Deletion, Latest, Revisions, Unrest};
pub use difference::{Difference, Part, differences};
pub use earlier::{LostKeys, Past, ValueSource};
pub use edit::{with_owners_of, with_reclaim_policy, without_owners};
pub use hazards::Warnings;
pub use index::{Index, Record};
pub use kubernetes::{Layout, decode, is_encrypted, is_secret, manifest};
pub use loss::Losses;
pub use manager::manager;
pub use object::{Object, Owner};
pub use plan::{Action, Plan, Skip, Step};
pub use revert::plan_revert;
pub use review::{Remainder, Rescue, Review};
pub use selection::{Scope, Selection};
pub use source::{IdentityMatch, OtherHistory, shares_database};
pub use subject::Subject;
pub use survey::{Activity, Branch, Column};
pub use undelete::{Undelete, plan_undelete};
