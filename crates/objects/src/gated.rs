//! A bucket that is unavailable until a gate opens.

use crate::bucket::{Bucket, Result, StoreError};
use crate::wrapper::{Wrapper, forward_requests};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Keeps a node that started during an outage away from its bucket until it has checked that bucket and registered.
#[derive(Debug, Default)]
pub struct Gate(AtomicBool);

impl Gate {
    /// Returns a bucket whose requests fail until [`open`](Self::open).
    pub fn guard(self: &Arc<Self>, inner: Arc<dyn Bucket>) -> Arc<dyn Bucket> {
        Arc::new(GatedBucket { inner, gate: self.clone() })
    }

    /// Lets all later requests through.
    pub fn open(&self) {
        self.0.store(true, Ordering::Release);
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
        if self.gate.0.load(Ordering::Acquire) {
            return Ok(());
        }
        Err(StoreError::unavailable(op, key, "this node has not reached the bucket since it started"))
    }
}

forward_requests!(GatedBucket);
