//! Fault injection above any provider, for testing code that uses a bucket.
//!
//! `netsy-fakestore` injects faults below the provider, at the HTTP level.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::bucket::{
    Bucket, BucketError, CreateOutcome, Download, ErrorKind, Listed, Object, Result, RetryPolicy, SwapOutcome, Version,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BucketOp {
    Get,
    Create,
    Swap,
    List,
    Delete,
    Download,
}

/// The fault to inject into a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BucketFault {
    /// Not applied; fails with a transient error.
    Unavailable,
    /// Not applied; fails with a permanent error.
    Refused,
    /// Not applied; reports an unknown outcome. A read fails with `Unavailable`.
    UnclearNotDone,
    /// Applied; reports an unknown outcome.
    UnclearDone,
    /// Reports an unknown outcome, and is applied after this delay, even if the caller is gone.
    UnclearLate(Duration),
    /// Applied, but reports a conflict, as when a lower layer retries after a lost response.
    FalseLoss,
    /// Runs normally after this delay.
    Delay(Duration),
    /// Hangs for this long, then behaves like `UnclearNotDone`.
    Hang(Duration),
}

#[derive(Debug)]
struct Rule {
    op: Option<BucketOp>,
    prefix: String,
    skip: u64,
    times: u64,
    fault: BucketFault,
    hits: Arc<AtomicU64>,
}

/// Forwards every call, except those that match a fault rule.
#[derive(Debug)]
pub struct FaultBucket {
    inner: Arc<dyn Bucket>,
    rules: Mutex<Vec<Rule>>,
    policy: RetryPolicy,
}

impl FaultBucket {
    pub fn new(inner: Arc<dyn Bucket>) -> Self {
        let policy = inner.retry_policy();
        FaultBucket { inner, rules: Mutex::default(), policy }
    }

    /// Overrides the provider's retry policy.
    pub fn with_retry_policy(self, policy: RetryPolicy) -> Self {
        FaultBucket { policy, ..self }
    }

    /// Injects `fault` into `times` calls of `op` on keys under `prefix`, after skipping `skip` such calls.
    ///
    /// Returns a counter of the affected calls. If several rules match a call, the one added first applies.
    pub fn inject(
        &self,
        op: impl Into<Option<BucketOp>>,
        prefix: &str,
        skip: u64,
        times: u64,
        fault: BucketFault,
    ) -> Arc<AtomicU64> {
        let hits = Arc::new(AtomicU64::new(0));
        let rule = Rule { op: op.into(), prefix: prefix.into(), skip, times, fault, hits: Arc::clone(&hits) };
        self.rules.lock().push(rule);
        hits
    }

    /// Removes all rules.
    pub fn clear(&self) {
        self.rules.lock().clear();
    }

    fn take(&self, op: BucketOp, key: &str) -> Option<BucketFault> {
        for rule in self.rules.lock().iter_mut() {
            if rule.times == 0 || rule.op.is_some_and(|o| o != op) || !key.starts_with(&rule.prefix) {
                continue;
            }
            if rule.skip > 0 {
                rule.skip -= 1;
                continue;
            }
            rule.times -= 1;
            rule.hits.fetch_add(1, Ordering::SeqCst);
            return Some(rule.fault.clone());
        }
        None
    }

    /// Applies any fault to a read.
    async fn before_read(&self, op: BucketOp, name: &'static str, key: &str) -> Result<()> {
        match self.take(op, key) {
            None | Some(BucketFault::FalseLoss) => Ok(()),
            Some(BucketFault::Delay(time)) => {
                tokio::time::sleep(time).await;
                Ok(())
            }
            Some(BucketFault::Hang(time)) => {
                tokio::time::sleep(time).await;
                Err(injected(ErrorKind::Unavailable, name, key))
            }
            Some(BucketFault::Refused) => Err(injected(ErrorKind::Refused, name, key)),
            Some(_) => Err(injected(ErrorKind::Unavailable, name, key)),
        }
    }

    /// Applies any fault to a write. `lost` is the result that reports a conflict.
    async fn write<T, F, W>(&self, op: BucketOp, name: &'static str, key: &str, lost: T, work: W) -> Result<T>
    where
        T: Send + 'static,
        W: FnOnce(Arc<dyn Bucket>) -> F + Send,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let fault = self.take(op, key);
        let work = work(Arc::clone(&self.inner));
        match fault {
            None => work.await,
            Some(BucketFault::Delay(time)) => {
                tokio::time::sleep(time).await;
                work.await
            }
            Some(BucketFault::Unavailable) => Err(injected(ErrorKind::Unavailable, name, key)),
            Some(BucketFault::Refused) => Err(injected(ErrorKind::Refused, name, key)),
            Some(BucketFault::UnclearNotDone) => Err(injected(ErrorKind::Unclear, name, key)),
            Some(BucketFault::Hang(time)) => {
                tokio::time::sleep(time).await;
                Err(injected(ErrorKind::Unclear, name, key))
            }
            Some(BucketFault::UnclearDone) => {
                work.await?;
                Err(injected(ErrorKind::Unclear, name, key))
            }
            Some(BucketFault::FalseLoss) => {
                work.await?;
                Ok(lost)
            }
            Some(BucketFault::UnclearLate(time)) => {
                let key_for_log = key.to_string();
                netsy_runtime::spawn(async move {
                    tokio::time::sleep(time).await;
                    if let Err(e) = work.await {
                        tracing::debug!(key = key_for_log, error = %e, "an injected late write failed");
                    }
                });
                Err(injected(ErrorKind::Unclear, name, key))
            }
        }
    }
}

fn injected(kind: ErrorKind, op: &'static str, key: &str) -> BucketError {
    BucketError::new(kind, op, key, "injected fault")
}

#[async_trait]
impl Bucket for FaultBucket {
    async fn get(&self, key: &str) -> Result<Option<Object>> {
        self.before_read(BucketOp::Get, "get", key).await?;
        self.inner.get(key).await
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        self.before_read(BucketOp::Get, "get", key).await?;
        self.inner.get_range(key, range).await
    }

    async fn create(&self, key: &str, bytes: Bytes) -> Result<CreateOutcome> {
        let name = key.to_string();
        let work = |inner: Arc<dyn Bucket>| async move { inner.create(&name, bytes).await };
        self.write(BucketOp::Create, "create", key, CreateOutcome::Exists, work).await
    }

    async fn swap(&self, key: &str, expected: Option<&Version>, bytes: Bytes) -> Result<SwapOutcome> {
        let name = key.to_string();
        let expected = expected.cloned();
        let work = |inner: Arc<dyn Bucket>| async move { inner.swap(&name, expected.as_ref(), bytes).await };
        self.write(BucketOp::Swap, "swap", key, SwapOutcome::Conflict, work).await
    }

    async fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Listed>> {
        self.before_read(BucketOp::List, "list", prefix).await?;
        self.inner.list(prefix, after, limit).await
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let name = key.to_string();
        let work = |inner: Arc<dyn Bucket>| async move { inner.delete(&name).await };
        self.write(BucketOp::Delete, "delete", key, (), work).await
    }

    async fn download(&self, key: &str) -> Result<Option<Download>> {
        self.before_read(BucketOp::Download, "download", key).await?;
        self.inner.download(key).await
    }

    fn repeats(&self, key: &str) {
        self.inner.repeats(key);
    }

    fn retry_policy(&self) -> RetryPolicy {
        self.policy
    }

    fn needs_probe(&self) -> bool {
        self.inner.needs_probe()
    }

    fn known_defect(&self) -> Option<String> {
        self.inner.known_defect()
    }

    fn describe(&self) -> String {
        self.inner.describe()
    }

    fn endpoint(&self) -> String {
        self.inner.endpoint()
    }
}
