//! A bucket with added latency, for benchmarks and tests.

use std::sync::Arc;
use std::time::Duration;

use crate::bucket::{Bucket, Result};
use crate::wrapper::{Wrapper, forward_requests};

/// Waits before every call.
#[derive(Debug)]
pub struct SlowBucket {
    inner: Arc<dyn Bucket>,
    latency: Duration,
}

impl SlowBucket {
    pub fn new(inner: Arc<dyn Bucket>, latency: Duration) -> Self {
        SlowBucket { inner, latency }
    }
}

impl Wrapper for SlowBucket {
    fn inner(&self) -> &dyn Bucket {
        &*self.inner
    }

    async fn before(&self, _: &'static str, _: &str) -> Result<()> {
        tokio::time::sleep(self.latency).await;
        Ok(())
    }
}

forward_requests!(SlowBucket);
