//! Explains what changed, and plans the writes that give a running cluster's keys the values of an earlier
//! [`State`](crate::State). Everything here returns data: the caller prints it.
//!
//! Nothing here calls the cluster. The caller reads its keys into a [`Planner`], checks that the source holds that
//! cluster's past, and sends the [`Step`]s of the [`Plan`] in their [`order`].

mod cbor;
mod changes;
mod difference;
mod index;
mod kubernetes;
mod order;
mod plan;
mod planner;
mod preview;
mod protobuf;
mod selection;
mod source;
mod survey;
mod undelete;

pub use changes::{KeyChange, changes};
pub use difference::{Difference, Part, differences};
pub use index::{Index, Record};
pub use kubernetes::{Layout, Object, Owner, decode, is_encrypted, is_secret};
pub use order::{Wave, order};
pub use plan::{Action, Plan, Step};
pub use planner::Planner;
pub use preview::Preview;
pub use selection::{Scope, Selection};
pub use source::{IdentityMatch, OtherHistory, shares_database};
pub use survey::{Activity, Branch, Column};
pub use undelete::{Review, Undelete, Undeleter};
