//! A bucket that carries a keyring. Its requests pass through unchanged.

use super::Keyring;
use crate::bucket::Bucket;
use crate::wrapper::{Wrapper, forward_requests};
use std::sync::Arc;

#[derive(Debug)]
pub(super) struct KeyedBucket {
    pub(super) inner: Arc<dyn Bucket>,
    pub(super) keyring: Arc<Keyring>,
}

impl Wrapper for KeyedBucket {
    fn inner(&self) -> &dyn Bucket {
        &*self.inner
    }

    fn own_keyring(&self) -> Option<&Arc<Keyring>> {
        Some(&self.keyring)
    }
}

forward_requests!(KeyedBucket);
