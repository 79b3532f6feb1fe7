//! The probe as a report for an operator: each kind of request with its latency, and the permissions that are missing.

use super::{Probe, ProbeFailed, resolved_create, unique_dir};
use crate::bucket::{Bucket, BucketError};
use crate::config::Provider;
use crate::provider::is_denied;
use crate::resolve::{Resolved, create_resolved};
use bytes::Bytes;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::time::Instant;

/// The name of the step whose time is that of a typical write, like a commit through the bucket.
pub const LATENCY_STEP: &str = "median of 9 writes";
const TIMED_WRITES: usize = 9;

/// A right on the objects under a cluster's prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    List,
    Read,
    Write,
    Delete,
}

impl Permission {
    /// The provider's name for it, as in docs/reference/access.md.
    pub fn name(self, provider: Provider) -> &'static str {
        match (provider, self) {
            (Provider::S3, Self::List) => "s3:ListBucket",
            (Provider::S3, Self::Read) => "s3:GetObject",
            (Provider::S3, Self::Write) => "s3:PutObject",
            (Provider::S3, Self::Delete) => "s3:DeleteObject",
            (Provider::Gcs, Self::List) => "storage.objects.list",
            (Provider::Gcs, Self::Read) => "storage.objects.get",
            (Provider::Gcs, Self::Write) => "storage.objects.create",
            (Provider::Gcs, Self::Delete) => "storage.objects.delete",
            (Provider::Azure, Self::List | Self::Read) => "blobs/read",
            (Provider::Azure, Self::Write) => "blobs/write",
            (Provider::Azure, Self::Delete) => "blobs/delete",
            (Provider::File, Self::List | Self::Read) => "read access to the directory",
            (Provider::File, Self::Write | Self::Delete) => "write access to the directory",
        }
    }
}

/// The result of one step.
#[derive(Debug)]
pub struct Step {
    pub name: &'static str,
    pub took: Duration,
    /// What went wrong, if anything.
    pub problem: Option<String>,
    /// The permission that the store denied.
    pub missing: Option<Permission>,
}

/// Times the steps, each from the end of the one before.
struct Report<'a> {
    on_step: &'a mut (dyn FnMut(Step) + Send),
    since: Instant,
    is_denied: bool,
}

impl Report<'_> {
    fn step(&mut self, name: &'static str, problem: Option<String>, missing: Option<Permission>) {
        (self.on_step)(Step { name, took: self.since.elapsed(), problem, missing });
        self.since = Instant::now();
    }

    /// Reports a request that needs one permission. `None` if it failed in a way that the next one would too.
    fn request(&mut self, name: &'static str, needs: Permission, error: Option<BucketError>) -> Option<()> {
        let missing = error.as_ref().is_some_and(is_denied).then_some(needs);
        let continues = error.is_none() || missing.is_some();
        self.is_denied |= missing.is_some();
        self.step(name, error.map(|error| error.reason), missing);
        continues.then_some(())
    }

    fn check<T>(&mut self, name: &'static str, result: Result<T, ProbeFailed>) -> Option<T> {
        let problem = result.as_ref().err().map(|e| format!("{}: {}. {}", e.check, e.found, e.remedy));
        self.step(name, problem, None);
        result.ok()
    }
}

/// Sends every kind of request that a node depends on, under a new prefix in `probe/`, and deletes what it wrote. It
/// reports every missing permission, and stops at any other failure.
/// `large_bytes` is the size of a large object that a node writes.
pub async fn check(bucket: &dyn Bucket, large_bytes: usize, on_step: &mut (dyn FnMut(Step) + Send)) {
    let mut report = Report { on_step, since: Instant::now(), is_denied: false };
    let dir = match unique_dir(netsy_runtime::unix_time().as_secs()) {
        Ok(dir) => dir,
        Err(error) => return report.step("choose a prefix", Some(error.to_string()), None),
    };
    let probe = Probe { bucket, dir, is_versioned: AtomicBool::new(false) };
    if permissions(&probe, &mut report).await.is_none() || report.is_denied {
        return;
    }
    // A failure is in the report, and the objects are removed either way.
    let _ = behaviour(&probe, large_bytes, &mut report).await;
    let problem = remove_all(&probe).await.err().map(|error| left_behind(&probe, error).reason);
    report.step("remove the test objects", problem, None);
}

/// The first steps of [`check`], under the prefix `dir`.
pub(super) async fn check_permissions(bucket: &dyn Bucket, dir: String, on_step: &mut (dyn FnMut(Step) + Send)) {
    let probe = Probe { bucket, dir, is_versioned: AtomicBool::new(false) };
    permissions(&probe, &mut Report { on_step, since: Instant::now(), is_denied: false }).await;
}

/// One request for each permission. Writes one object, so that little is left if deletes are denied.
async fn permissions(probe: &Probe<'_>, report: &mut Report<'_>) -> Option<()> {
    let bucket = probe.bucket;
    let key = probe.key("first");
    report.request("list objects", Permission::List, bucket.list(&probe.dir, None, 1).await.err())?;
    let can_list = !report.is_denied;
    let unwritten = resolved_create(bucket, &key, "first").await.err();
    let is_written = unwritten.is_none();
    let may_exist = unwritten.as_ref().is_none_or(BucketError::is_outcome_unknown);
    let mut continues = report.request("write an object", Permission::Write, unwritten).is_some();
    // To those who may not list, S3 denies the read of an object that does not exist.
    if continues && (is_written || can_list) {
        continues = report.request("read an object", Permission::Read, bucket.get(&key).await.err()).is_some();
    }
    if continues || may_exist {
        let error = bucket.delete(&key).await.err();
        let error = error.map(|error| if may_exist { left_behind(probe, error) } else { error });
        report.request("delete an object", Permission::Delete, error)?;
    }
    continues.then_some(())
}

/// The startup probe's checks, and an object as large as a snapshot's part.
async fn behaviour(probe: &Probe<'_>, large_bytes: usize, report: &mut Report<'_>) -> Option<()> {
    let (key, first) = report.check("create-only writes", probe.create().await)?;
    report.check("the store's version", probe.version())?;
    let second = report.check("compare-and-swaps", probe.swap(&key, &first).await)?;
    report.check("swap from a stale version", probe.stale_swap(&key, &first).await)?;
    report.check("swap of a missing object", probe.swap_of_missing_object(&second).await)?;
    report.check("races of create-only writes", probe.create_races().await)?;
    report.check("races of compare-and-swaps", probe.swap_races().await)?;
    report.check("read a range", probe.read_range().await)?;
    report.check("consistent listings", probe.list_and_delete().await)?;
    match median_write(probe).await {
        Ok(took) => (report.on_step)(Step { name: LATENCY_STEP, took, problem: None, missing: None }),
        Err(failed) => return report.check(LATENCY_STEP, Err(failed)),
    }
    report.since = Instant::now();
    report.check("write and read 8 MiB", large_object(probe, large_bytes).await)
}

/// A single write may have to connect first, or meet a cold bucket.
async fn median_write(probe: &Probe<'_>) -> Result<Duration, ProbeFailed> {
    let mut times = [Duration::ZERO; TIMED_WRITES];
    for (n, time) in times.iter_mut().enumerate() {
        let key = probe.key(format_args!("timed-{n}"));
        let began = Instant::now();
        resolved_create(probe.bucket, &key, "timed").await.map_err(|e| probe.error("write an object", &e))?;
        *time = began.elapsed();
    }
    times.sort_unstable();
    Ok(times[TIMED_WRITES / 2])
}

/// Proxies limit the size of a request.
async fn large_object(probe: &Probe<'_>, bytes: usize) -> Result<(), ProbeFailed> {
    let check = "a snapshot's part";
    let key = probe.key("large");
    let body = Bytes::from(b"0123456789abcdef".repeat(bytes / 16));
    let written = create_resolved(probe.bucket, &key, body.clone(), &|found| found == &body[..]).await;
    let is_written = matches!(written.map_err(|e| probe.error(check, &e))?, Resolved::Mine(_));
    match probe.read(check, &key).await? {
        Some(object) if is_written && object.bytes == body => Ok(()),
        _ => Err(probe.unsuitable(check, "the object does not read back as it was written")),
    }
}

/// Unlike the startup probe's cleanup, it reports a failure, and leaves other probes' objects alone.
async fn remove_all(probe: &Probe<'_>) -> Result<(), BucketError> {
    let listed = probe.bucket.list(&probe.dir, None, super::STALE_OBJECTS_MAX).await?;
    let keys: Vec<String> = listed.into_iter().map(|object| object.key).collect();
    probe.bucket.delete_many(&keys).await
}

fn left_behind(probe: &Probe<'_>, mut error: BucketError) -> BucketError {
    error.reason = format!("{}. Delete what is left under {}", error.reason, probe.dir);
    error
}
