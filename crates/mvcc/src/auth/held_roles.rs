//! The merged permissions of each user who has made a request, so that the next request need not visit each role.

use super::role::Access;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

/// `None` stands for the root role.
pub(super) type Held = Option<Arc<Access>>;

/// A cache, which is no part of the auth state: a clone is empty, and all are equal.
#[derive(Default)]
pub(super) struct HeldRoles(RwLock<BTreeMap<Arc<str>, Held>>);

impl HeldRoles {
    /// `user` must exist, which bounds the cache.
    pub(super) fn of(&self, user: &str, look_up: impl FnOnce() -> Held) -> Held {
        if let Some(held) = self.0.read().unwrap_or_else(PoisonError::into_inner).get(user) {
            return held.clone();
        }

        let held = look_up();
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(user.into(), held.clone());
        held
    }
}

impl Clone for HeldRoles {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for HeldRoles {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
