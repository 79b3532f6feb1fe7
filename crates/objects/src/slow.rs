//! A bucket with added latency, for benchmarks and tests.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use crate::bucket::{Bucket, Result, Upload};
use crate::wrapper::{Wrapper, forward_requests};

/// Waits before every call; a streaming upload waits at its start and at its end.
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

    fn wrap_upload(&self, inner: Box<dyn Upload>) -> Box<dyn Upload> {
        Box::new(SlowUpload { inner, latency: self.latency })
    }
}

forward_requests!(SlowBucket);

struct SlowUpload {
    inner: Box<dyn Upload>,
    latency: Duration,
}

#[async_trait]
impl Upload for SlowUpload {
    async fn write(&mut self, bytes: Bytes) -> Result<()> {
        self.inner.write(bytes).await
    }

    async fn finish(self: Box<Self>) -> Result<()> {
        tokio::time::sleep(self.latency).await;
        self.inner.finish().await
    }

    async fn abort(self: Box<Self>) -> Result<()> {
        self.inner.abort().await
    }
}
