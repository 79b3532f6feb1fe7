//! A bucket that is unavailable while a gate is closed.

use crate::bucket::{Bucket, BucketError, Result};
use crate::wrapper::{Wrapper, forward_requests};
use parking_lot::Mutex;
use std::sync::Arc;

/// Keeps a node away from its bucket until it has checked that bucket and registered, and while the bucket is not as the node
/// left it.
#[derive(Debug)]
pub struct Gate {
    /// Why it is closed.
    closed: Mutex<Option<String>>,
}

impl Default for Gate {
    fn default() -> Self {
        Self { closed: Mutex::new(Some(Self::UNCHECKED.to_owned())) }
    }
}

impl Gate {
    /// Returns a bucket whose requests fail until [`open`](Self::open).
    pub fn guard(self: &Arc<Self>, inner: Arc<dyn Bucket>) -> Arc<dyn Bucket> {
        Arc::new(GatedBucket { inner, gate: self.clone() })
    }

    /// Lets all later requests through.
    pub fn open(&self) {
        *self.closed.lock() = None;
    }

    /// Why a new gate is closed.
    pub const UNCHECKED: &str = "this node has not reached the bucket since it started";

    /// Makes later requests fail with `reason`.
    pub fn close(&self, reason: String) {
        *self.closed.lock() = Some(reason);
    }
}

#[derive(Debug)]
struct GatedBucket {
    inner: Arc<dyn Bucket>,
    gate: Arc<Gate>,
}

impl Wrapper for GatedBucket {
    fn inner(&self) -> &dyn Bucket {
        &*self.inner
    }

    async fn before(&self, op: &'static str, key: &str) -> Result<()> {
        self.gate.closed.lock().as_ref().map_or(Ok(()), |reason| Err(BucketError::unavailable(op, key, reason)))
    }
}

forward_requests!(GatedBucket);
