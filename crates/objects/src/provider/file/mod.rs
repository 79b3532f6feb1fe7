//! A bucket in a local directory, shared by the processes of one machine.
//!
//! *Durability*: an object is written and synced under a temporary name, then renamed, and then its directory is
//! synced. Until that last sync, its file mode marks it as *pending*. A process that reads a pending object, or
//! conflicts with one, syncs the directory first, so that nobody acts on a write that a power loss could undo.
//!
//! *Atomicity*: a create is a rename that never replaces. A swap compares and replaces under an inter-process lock.
//!
//! *Versions*: a version is (inode, modification time, size). The writer sets the time past that of the previous
//! version, so that a version never recurs.

mod host;
mod ops;
mod root;

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::fs_ops::FsOps;
use super::timeout_for;
use crate::bucket::{
    Bucket, BucketError, CreateOutcome, Download, ErrorKind, Listed, Object, Result, RetryPolicy, SwapOutcome, Tagged,
    Version, check_key, check_prefix, untagged,
};
use crate::config::BucketConfig;
use ops::{FileDownload, Found};
use root::Root;

/// Concurrent file operations. Each occupies a thread.
const CONCURRENT_OPS_MAX: usize = 32;
/// Small objects are cached, and revalidated by version, because some are read constantly: the manifest is read for
/// every batch of reads.
const HOT_OBJECTS_MAX: usize = 32;
const HOT_OBJECT_BYTES_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub(crate) struct FileBucket {
    root: Arc<Root>,
    timeout: Duration,
    retry: RetryPolicy,
    ops: Arc<Semaphore>,
    hot: Mutex<HashMap<String, Object>>,
}

impl FileBucket {
    pub async fn open_over(config: &BucketConfig, fs: Arc<dyn FsOps>) -> Result<FileBucket> {
        let path = config.path.clone();
        let prefix = config.key_prefix.clone();
        let root = tokio::task::spawn_blocking(move || Root::open(&path, &prefix, fs))
            .await
            .map_err(|e| BucketError::unavailable("open", config.path.display().to_string(), e))??;
        Ok(Self::with_root(root, config))
    }

    pub fn open_read_only(config: &BucketConfig) -> Result<FileBucket> {
        Ok(Self::with_root(Root::open_read_only(&config.path, &config.key_prefix)?, config))
    }

    fn with_root(root: Root, config: &BucketConfig) -> FileBucket {
        FileBucket {
            root: Arc::new(root),
            timeout: config.timeout,
            retry: RetryPolicy { max_age: config.retry_max_age, ..RetryPolicy::default() },
            ops: Arc::new(Semaphore::new(CONCURRENT_OPS_MAX)),
            hot: Mutex::default(),
        }
    }

    /// Runs a file operation on a blocking thread. `timeout_kind` is the error kind after a timeout, when a write may
    /// still complete.
    async fn run<T, F>(&self, op: &'static str, key: &str, timeout_kind: ErrorKind, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Root) -> Result<T> + Send + 'static,
    {
        self.run_for(0, op, key, timeout_kind, work).await
    }

    /// Like `run`, with the timeout extended for a transfer of `bytes`.
    async fn run_for<T, F>(
        &self,
        bytes: u64,
        op: &'static str,
        key: &str,
        timeout_kind: ErrorKind,
        work: F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Root) -> Result<T> + Send + 'static,
    {
        let root = Arc::clone(&self.root);
        run_blocking(&self.ops, timeout_for(self.timeout, bytes), op, key, timeout_kind, move || work(&root)).await
    }

    /// The cached object, if its version is still current. A `stat` takes about a microsecond, so it runs inline.
    fn hot(&self, key: &str) -> Option<Object> {
        let kept = self.hot.lock().get(key).cloned()?;
        let stat = self.root.fs.stat(&self.root.path_of(key)).ok()?;
        (!stat.is_pending && stat.is_file && ops::version_of(&stat) == kept.version).then_some(kept)
    }

    fn keep_hot(&self, key: &str, object: &Object) {
        if object.bytes.len() > HOT_OBJECT_BYTES_MAX {
            return;
        }
        let mut hot = self.hot.lock();
        if hot.len() >= HOT_OBJECTS_MAX {
            hot.clear();
        }
        hot.insert(key.to_string(), object.clone());
    }
}

/// Whether `error` is one of the timeouts of [`run_blocking`].
pub(super) fn is_timeout(error: &BucketError) -> bool {
    ["have not finished in", "did not finish within"].iter().any(|words| error.reason.contains(words))
}

/// See [`FileBucket::run`].
async fn run_blocking<T, F>(
    ops: &Arc<Semaphore>,
    timeout: Duration,
    op: &'static str,
    key: &str,
    timeout_kind: ErrorKind,
    work: F,
) -> Result<T>
where
    T: Send + 'static,
    F: FnOnce() -> Result<T> + Send + 'static,
{
    let permit = match tokio::time::timeout(timeout, Arc::clone(ops).acquire_owned()).await {
        Ok(Ok(permit)) => permit,
        _ => {
            let why = format!(
                "{CONCURRENT_OPS_MAX} earlier file operations have not finished in {timeout:?}: is the disk stuck?"
            );
            return Err(BucketError::unavailable(op, key, why));
        }
    };

    // The task holds the permit, because the operation keeps running after a timeout.
    let task = tokio::task::spawn_blocking(move || {
        let done = work();
        drop(permit);
        done
    });
    match tokio::time::timeout(timeout, task).await {
        Ok(Ok(done)) => done,
        Ok(Err(e)) => {
            Err(BucketError::new(timeout_kind, op, key, format_args!("the file operation did not finish: {e}")))
        }
        Err(_) => Err(BucketError::new(
            timeout_kind,
            op,
            key,
            format_args!("the file system did not finish within {timeout:?}"),
        )),
    }
}

#[async_trait]
impl Bucket for FileBucket {
    async fn get(&self, key: &str) -> Result<Option<Object>> {
        check_key("get", key)?;
        if let Some(object) = self.hot(key) {
            return Ok(Some(object));
        }
        let name = key.to_string();
        let object = match self.run("get", key, ErrorKind::Unavailable, move |root| ops::get(root, &name)).await? {
            None => return Ok(None),
            Some(Found::Whole(object)) => object,
            Some(Found::Large(file, stat)) => {
                let name = key.to_string();
                self.run_for(stat.size, "get", key, ErrorKind::Unavailable, move |_| ops::read(&name, &*file, &stat))
                    .await?
            }
        };
        self.keep_hot(key, &object);
        Ok(Some(object))
    }

    async fn get_range(&self, key: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        check_key("get", key)?;
        let name = key.to_string();
        self.run("get", key, ErrorKind::Unavailable, move |root| ops::get_range(root, &name, range)).await
    }

    async fn create(&self, key: &str, bytes: Bytes) -> Result<CreateOutcome> {
        check_key("create", key)?;
        let name = key.to_string();
        let size = bytes.len() as u64;
        self.run_for(size, "create", key, ErrorKind::Unclear, move |root| ops::create(root, &name, &bytes)).await
    }

    async fn swap(&self, key: &str, expected: Option<&Version>, bytes: Bytes) -> Result<SwapOutcome> {
        check_key("swap", key)?;
        let Some(expected) = expected.cloned() else {
            return Ok(match self.create(key, bytes).await? {
                CreateOutcome::Created(version) => SwapOutcome::Swapped(version),
                CreateOutcome::Exists => SwapOutcome::Conflict,
            });
        };
        // Wait for the lock for at most half the timeout, leaving the rest for the write.
        let name = key.to_string();
        let lock_timeout = self.timeout / 2;
        self.run("swap", key, ErrorKind::Unclear, move |root| ops::swap(root, &name, &expected, &bytes, lock_timeout))
            .await
    }

    async fn list(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Listed>> {
        self.list_tagged(prefix, after, limit).await.map(untagged)
    }

    async fn list_tagged(&self, prefix: &str, after: Option<&str>, limit: usize) -> Result<Vec<Tagged>> {
        check_prefix("list", prefix)?;
        let name = prefix.to_string();
        let after = after.map(str::to_string);
        self.run("list", prefix, ErrorKind::Unavailable, move |root| ops::list(root, &name, after.as_deref(), limit))
            .await
    }

    async fn delete(&self, key: &str) -> Result<()> {
        self.delete_many(&[key.to_string()]).await
    }

    async fn delete_many(&self, keys: &[String]) -> Result<()> {
        for key in keys {
            check_key("delete", key)?;
        }
        // Delete in batches, so that each finishes within the timeout.
        for some in keys.chunks(256) {
            let names = some.to_vec();
            let lock_timeout = self.timeout / 2;
            self.run("delete", &some[0], ErrorKind::Unclear, move |root| ops::delete(root, &names, lock_timeout))
                .await?;
        }
        Ok(())
    }

    async fn download(&self, key: &str) -> Result<Option<Download>> {
        check_key("download", key)?;
        let name = key.to_string();
        let opened = self
            .run("download", key, ErrorKind::Unavailable, move |root| ops::open_durable(root, "download", &name))
            .await?;
        let Some((file, stat)) = opened else { return Ok(None) };
        let pieces = FileDownload::new(key, file, stat.size, Arc::clone(&self.ops), self.timeout);
        Ok(Some(Download { size: stat.size, version: ops::version_of(&stat), body: pieces.into_stream().boxed() }))
    }

    fn retry_policy(&self) -> RetryPolicy {
        self.retry
    }

    /// Locking was tested when the bucket was opened, and the rest is this crate's own code.
    fn needs_probe(&self) -> bool {
        false
    }

    fn describe(&self) -> String {
        describe(self.root.objects())
    }
}

fn describe(dir: &Path) -> String {
    format!("file://{}", dir.display())
}
