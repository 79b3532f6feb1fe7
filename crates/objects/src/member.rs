//! etcd-style membership, kept in the registrations of nodes that run in etcd mode.

use crate::manifest::Registration;
use netsy_api::ids::{Incarnation, UnixMillis};
use serde::{Deserialize, Serialize};
use serde_json::json;

const FIELD: &str = "member";
const LOST_FIELD: &str = "lost";
const REMOVED_AT_FIELD: &str = "removed_at_ms";

/// The incarnation of a member that was added and has not started yet.
pub const UNSTARTED: Incarnation = Incarnation(0);

/// A member that stays listed until it is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Membership {
    /// etcd's `--name`. Empty until an added member starts.
    pub name: String,
    /// It gets no vote until it is promoted.
    pub learner: bool,
    /// It must stop, and may not start again.
    pub removed: bool,
    /// MemberUpdate has set the peer URLs, which now override the member's flags.
    pub peer_urls_updated: bool,
}

impl Registration {
    /// `None` for a node that joins and leaves by itself.
    pub fn membership(&self) -> Option<Membership> {
        Membership::deserialize(self.extra.get(FIELD)?).ok()
    }

    /// Whether MemberRemove has removed the member. Nothing undoes that.
    #[doc(hidden)]
    pub fn is_removed(&self) -> bool {
        self.membership().is_some_and(|member| member.removed)
    }

    /// When the member was removed; 0 if an older release did it.
    #[doc(hidden)]
    pub fn removed_at(&self) -> UnixMillis {
        UnixMillis(self.extra.get(REMOVED_AT_FIELD).and_then(|at| at.as_i64()).unwrap_or(0))
    }

    /// Removes the member permanently.
    #[doc(hidden)]
    pub fn remove(&mut self, now: UnixMillis) {
        self.set_membership(&Membership { removed: true, ..self.membership().unwrap_or_default() });
        self.extra.entry(REMOVED_AT_FIELD).or_insert(json!(now));
    }

    /// Whether a recovery declared the node lost, and it has not run since.
    #[doc(hidden)]
    pub fn is_lost(&self) -> bool {
        self.stopped && self.extra.get(LOST_FIELD).is_some_and(|start| *start == self.start())
    }

    /// Marks the node as lost and stopped, or as running again.
    #[doc(hidden)]
    pub fn set_lost(&mut self, lost: bool) {
        self.stopped = lost;
        match lost {
            true => self.extra.insert(LOST_FIELD.to_owned(), json!(self.start())),
            false => self.extra.shift_remove(LOST_FIELD),
        };
    }

    /// Makes the node a listed member.
    pub fn set_membership(&mut self, membership: &Membership) {
        self.extra.insert(FIELD.to_owned(), json!(membership));
    }
}
