//! Explains what changed, and plans the writes that give a running cluster's keys the values of an earlier
//! [`State`](crate::State). Everything here returns data: the caller prints it.
//!
//! Nothing here calls the cluster. The caller reads its keys into a [`Planner`], checks that the source holds that
//! cluster's past, and sends the [`Step`]s of the [`Plan`] as its [`commits`].
//!
//! - A *container* is a Kubernetes namespace or a *definition* (CustomResourceDefinition). Deleting a container deletes
//!   its objects.
//! - A *mark* is the put that sets an object's `deletionTimestamp`. The object is then *terminating*, until its key is
//!   deleted or a later put *revives* it by removing the timestamp.
//! - A *loss* is the deletion of one key, finished or not. It is *routine* if such keys come and go in normal operation.
//! - A [`Deletion`] is all the losses that one action of a client caused.

mod aftermath;
mod cbor;
mod changes;
mod claims;
mod commits;
mod comparison;
mod deletions;
mod difference;
mod hazards;
mod index;
mod kubernetes;
mod loss;
mod manager;
mod names;
mod owners;
mod plan;
mod planner;
mod preview;
mod protobuf;
mod schema;
mod search;
mod selection;
mod served;
mod source;
mod subject;
mod survey;
mod undelete;
mod wire;

pub use changes::{KeyChange, changes};
pub use claims::{Claim, VolumeFault};
pub use commits::{Commit, Commits, commits};
pub use comparison::{Comparison, compare};
pub use deletions::{Deletion, Latest};
pub use difference::{Difference, Part, differences};
pub use hazards::{Hazards, Warnings};
pub use index::{Index, Record};
pub use kubernetes::{Layout, Object, Owner, decode, is_encrypted, is_secret, manifest};
pub use manager::manager;
pub use owners::{with_owners_of, without_owners};
pub use plan::{Action, Plan, Skip, Step};
pub use planner::Planner;
pub use preview::Preview;
pub use selection::{Scope, Selection};
pub use source::{IdentityMatch, OtherHistory, shares_database};
pub use subject::Subject;
pub use survey::{Activity, Branch, Column};
pub use undelete::{Review, Undeleter};
