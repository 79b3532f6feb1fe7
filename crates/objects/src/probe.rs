//! The startup probe, which checks that a store can safely hold a cluster's log.
//!
//! S3-compatible stores differ in their conditional writes. Some ignore the condition, and some check it
//! non-atomically, so that two concurrent writers both succeed. The probe tests each condition, first sequentially and
//! then in races. A store that fails is rejected with the name of the failed check. The probe costs about ten round
//! trips.

mod access;
mod conditions;
pub mod live;

pub use access::{AccessCheck, NoAccess};
pub use conditions::{ConditionCheck, probe_conditions, probe_for_restart};

use crate::layout::PROBE_PREFIX;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};

use crate::bucket::{Bucket, BucketError, ErrorKind, Object, SwapOutcome, Version};
use crate::provider::is_not_implemented;
use crate::resolve::{Backoff, Resolved, create_resolved, swap_probing};

/// Races run concurrently, one per object. They are independent, so many take little longer than one.
const RACES: usize = 16;
/// Writers per race. SeaweedFS queues contending writers, for seconds if there are many.
const WRITERS: usize = 2;
/// Age at which a probe's objects count as abandoned and are deleted. Far above any clock skew, because a running probe
/// that lost its objects would reject the store.
const STALE_SECONDS: u64 = 24 * 3_600;
const STALE_OBJECTS_MAX: usize = 500;

/// Why the probe rejected a store.
#[derive(Debug, Clone, thiserror::Error)]
#[error("object storage {store} failed the start-up check \"{check}\": {found}. {remedy}")]
pub struct ProbeFailed {
    pub store: String,
    pub check: &'static str,
    pub found: String,
    pub remedy: String,
    /// Whether the store was unavailable, so that a retry may succeed. Otherwise it is unsuitable.
    pub unavailable: bool,
}

/// Tests every operation that netsy relies on, and deletes what it wrote.
pub async fn probe(bucket: &dyn Bucket) -> Result<(), ProbeFailed> {
    probe_with(bucket, Scope::Everything).await
}

/// Which checks run. Each includes the write conditions, one request at a time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Everything,
    WithoutRaces,
    OnlyConditions,
}

fn probe_with(bucket: &dyn Bucket, scope: Scope) -> BoxFuture<'_, Result<(), ProbeFailed>> {
    Box::pin(async move {
        if !bucket.needs_probe() {
            return Ok(());
        }
        let now = netsy_runtime::unix_time().as_secs();
        let dir =
            unique_dir(now).map_err(|why| fail(bucket, "random numbers", why.to_string(), String::new(), true))?;
        let probe = Probe { bucket, dir, is_versioned: AtomicBool::new(false) };
        let outcome = probe.run(scope).await;
        probe.delete_leftovers(now).await;
        outcome
    })
}

/// Starts with the time in seconds, by which a later probe recognizes abandoned objects.
fn unique_dir(now: u64) -> Result<String, getrandom::Error> {
    let mut raw = [0u8; 8];
    netsy_runtime::fill_random(&mut raw)?;
    Ok(format!("{PROBE_PREFIX}{now:012}-{:016x}/", u64::from_le_bytes(raw)))
}

fn fail(bucket: &dyn Bucket, check: &'static str, found: String, remedy: String, unavailable: bool) -> ProbeFailed {
    ProbeFailed { store: bucket.describe(), check, found, remedy, unavailable }
}

const UNSUITABLE: &str = "Two primaries could both believe that they wrote: use a store with atomic conditional writes (Amazon S3, \
                     Google Cloud Storage, Azure Blob Storage, Cloudflare R2, SeaweedFS 4.48 or newer; not Backblaze B2, \
                     Garage, s3s-fs or rclone serve s3), or storage.provider \"file\" on one machine. See \
                     docs/object-stores.md";

const VERSIONED: &str = "The bucket has versioning, which disables write conditions on Ceph RGW and Hetzner Object Storage: \
                         move the cluster to a bucket without versioning or Object Lock";

fn unfit_remedy(is_versioned: bool) -> String {
    if is_versioned { format!("{VERSIONED}. {UNSUITABLE}") } else { UNSUITABLE.into() }
}

struct Probe<'a> {
    bucket: &'a dyn Bucket,
    dir: String,
    /// Set by the first write.
    is_versioned: AtomicBool,
}

impl Probe<'_> {
    async fn run(&self, scope: Scope) -> Result<(), ProbeFailed> {
        let (key, first) = self.create().await?;
        if scope != Scope::OnlyConditions {
            self.version()?;
        }
        let second = self.swap(&key, &first).await?;
        self.stale_swap(&key, &first).await?;
        self.swap_of_missing_object(&second).await?;
        if scope != Scope::Everything {
            return Ok(());
        }
        self.create_races().await?;
        self.swap_races().await?;
        self.read_range().await?;
        self.list_and_delete().await
    }

    fn key(&self, name: impl std::fmt::Display) -> String {
        format!("{}{name}", self.dir)
    }

    fn unsuitable(&self, check: &'static str, found: impl Into<String>) -> ProbeFailed {
        fail(self.bucket, check, found.into(), unfit_remedy(self.is_versioned.load(Ordering::Relaxed)), false)
    }

    fn error(&self, check: &'static str, e: &BucketError) -> ProbeFailed {
        let remedy = match e.kind {
            ErrorKind::Refused if is_not_implemented(e) => UNSUITABLE,
            ErrorKind::Refused => {
                "Correct storage.* or the bucket's permissions: objects are read, written, listed and deleted"
            }
            _ => "Is storage.endpoint right, and can this machine reach it?",
        };
        fail(self.bucket, check, e.reason.clone(), remedy.into(), e.is_retryable())
    }

    async fn read(&self, check: &'static str, key: &str) -> Result<Option<Object>, ProbeFailed> {
        self.bucket.get(key).await.map_err(|e| self.error(check, &e))
    }

    /// Checks that a create succeeds, and that a second one leaves the first in place.
    async fn create(&self) -> Result<(String, Version), ProbeFailed> {
        let check = "create an object";
        let key = self.key("object");
        let version = match resolved_create(self.bucket, &key, "first").await {
            Ok(Resolved::Mine(version)) => version,
            Ok(_) => return Err(self.unsuitable(check, "a new object cannot be found after it was written")),
            Err(e) => return Err(self.error(check, &e)),
        };
        self.is_versioned.store(version.in_versioned_bucket, Ordering::Relaxed);
        match self.read(check, &key).await? {
            Some(object) if object.bytes[..] == *b"first" => {}
            _ => return Err(self.unsuitable(check, "the object does not read back as it was written")),
        }
        let check = "create-only write (If-None-Match: *) of an existing object";
        match resolved_create(self.bucket, &key, "second").await {
            Ok(Resolved::Theirs(theirs)) if theirs.object.bytes[..] == *b"first" => Ok((key, version)),
            Ok(_) => Err(self.unsuitable(check, "the store ignored the condition and replaced the object")),
            Err(e) => Err(self.error(check, &e)),
        }
    }

    /// Some defects show too rarely for the races to find them. Only a response reveals the version.
    fn version(&self) -> Result<(), ProbeFailed> {
        let Some(defect) = self.bucket.known_defect() else { return Ok(()) };
        let remedy = "Upgrade the store, or use another. To get a cluster or a backup out of it, pass it to `netsy restore \
                      --from`. See docs/object-stores.md";
        Err(fail(self.bucket, "the store's version", defect, remedy.into(), false))
    }

    /// Checks that a swap succeeds both from a version that a write returned and from one that a read returned.
    async fn swap(&self, key: &str, written: &Version) -> Result<Version, ProbeFailed> {
        let check = "compare-and-swap (If-Match) from the current version";
        match self.swap_from(check, key, written, "swapped once").await {
            // Some Ceph versions match only unquoted ETags. All later checks then run with that form.
            Err(quoted) if !quoted.unavailable && self.bucket.use_unquoted_etags() => {
                let unquoted = self.swap_from(check, key, written, "swapped once").await;
                unquoted.map_err(|failed| if failed.unavailable { failed } else { quoted })?
            }
            outcome => outcome?,
        };
        let Some(read) = self.read(check, key).await? else {
            return Err(self.unsuitable(check, "the object is gone"));
        };
        self.swap_from(check, key, &read.version, "swapped twice").await
    }

    async fn swap_from(
        &self,
        check: &'static str,
        key: &str,
        from: &Version,
        body: &'static str,
    ) -> Result<Version, ProbeFailed> {
        match resolved_swap(self.bucket, key, from, body).await {
            Ok(Resolved::Mine(version)) => Ok(version),
            Ok(_) => Err(self.unsuitable(check, "the store refused a swap from the version that it had just returned")),
            Err(e) => Err(self.error(check, &e)),
        }
    }

    async fn stale_swap(&self, key: &str, stale: &Version) -> Result<(), ProbeFailed> {
        let check = "compare-and-swap (If-Match) from a stale version";
        match resolved_swap(self.bucket, key, stale, "stale").await {
            Ok(Resolved::Theirs(theirs)) if theirs.object.bytes[..] == *b"swapped twice" => Ok(()),
            Ok(_) => Err(self.unsuitable(check, "the store ignored the condition and replaced a newer object")),
            Err(e) => Err(self.error(check, &e)),
        }
    }

    async fn swap_of_missing_object(&self, version: &Version) -> Result<(), ProbeFailed> {
        let check = "compare-and-swap (If-Match) of an object that does not exist";
        let key = self.key("nothing");
        match resolved_swap(self.bucket, &key, version, "x").await {
            Ok(Resolved::Missing) => Ok(()),
            Ok(_) => {
                let failed = self.unsuitable(check, "the store ignored the condition and created an object");
                let minio = "If this is MinIO, upgrade it: releases before 2025-09-06 have this defect";
                Err(ProbeFailed { remedy: format!("{minio}. {}", failed.remedy), ..failed })
            }
            Err(e) => Err(self.error(check, &e)),
        }
    }

    /// Races creates of one object. At most one may succeed.
    async fn create_races(&self) -> Result<(), ProbeFailed> {
        let check = "race of create-only writes";
        let races = (0..RACES).map(|n| async move {
            let key = self.key(format_args!("created-{n:02}"));
            self.race(check, &key, None).await
        });
        self.require_winner(check, join_all(races).await)
    }

    /// Races swaps from one version. At most one may succeed.
    async fn swap_races(&self) -> Result<(), ProbeFailed> {
        let check = "race of compare-and-swaps";
        let races = (0..RACES).map(|n| async move {
            let key = self.key(format_args!("swapped-{n:02}"));
            let version = match resolved_create(self.bucket, &key, "before the race").await {
                Ok(Resolved::Mine(version)) => version,
                Ok(_) => return Err(self.unsuitable(check, "a new object cannot be found after it was written")),
                Err(e) => return Err(self.error(check, &e)),
            };
            self.race(check, &key, Some(&version)).await
        });
        self.require_winner(check, join_all(races).await)
    }

    /// Returns whether the race had a known winner. A round in which writers were throttled and none won is repeated.
    async fn race(&self, check: &'static str, key: &str, from: Option<&Version>) -> Result<bool, ProbeFailed> {
        let mut tries = Backoff::new(self.bucket.retry_policy());
        loop {
            let writes = (0..WRITERS).map(|writer| self.bucket.swap(key, from, format!("writer {writer}").into()));
            let outcomes = join_all(writes).await;
            let won: Vec<usize> =
                (0..WRITERS).filter(|&writer| matches!(outcomes[writer], Ok(SwapOutcome::Swapped(_)))).collect();
            if !won.is_empty() {
                return self.check_race(check, key, won).await.map(|()| true);
            }
            // Only conflicts: the response to the winning write was lost in an earlier round.
            let Some(error) = outcomes.into_iter().find_map(Result::err) else { return Ok(false) };
            if !error.is_retryable() || !tries.pause().await {
                return Err(self.error(check, &error));
            }
        }
    }

    /// Races without a known winner test nothing.
    fn require_winner(&self, check: &'static str, races: Vec<Result<bool, ProbeFailed>>) -> Result<(), ProbeFailed> {
        if races.into_iter().collect::<Result<Vec<_>, _>>()?.contains(&true) {
            return Ok(());
        }
        let found = format!("none of {RACES} races had a successful write");
        Err(fail(self.bucket, check, found, "Check the store's health and the network path to it".into(), true))
    }

    async fn check_race(&self, check: &'static str, key: &str, won: Vec<usize>) -> Result<(), ProbeFailed> {
        match won[..] {
            [writer] => match self.read(check, key).await? {
                Some(object) if object.bytes == format!("writer {writer}") => Ok(()),
                _ => Err(self.unsuitable(check, "the stored object is not from the writer whose write succeeded")),
            },
            _ => Err(self.unsuitable(check, format!("{} concurrent writers all succeeded", won.len()))),
        }
    }

    async fn read_range(&self) -> Result<(), ProbeFailed> {
        let check = "read a part of an object (Range)";
        match self.bucket.get_range(&self.key("object"), 2..5).await {
            Ok(Some(bytes)) if bytes[..] == b"swapped twice"[2..5] => Ok(()),
            Ok(_) => Err(self.unsuitable(check, "the store returned bytes other than those requested")),
            Err(e) => Err(self.error(check, &e)),
        }
    }

    /// Checks that a listing returns new objects in order from a start key, and omits a deleted one.
    async fn list_and_delete(&self) -> Result<(), ProbeFailed> {
        let check = "list objects from a start key";
        let expected: Vec<String> = (0..RACES).map(|n| self.key(format_args!("swapped-{n:02}"))).collect();
        let listed = async |after: &str, limit| -> Result<Vec<String>, ProbeFailed> {
            let listed = self.bucket.list(&self.dir, Some(after), limit).await.map_err(|e| self.error(check, &e))?;
            Ok(listed.into_iter().map(|l| l.key).collect())
        };
        if listed(&self.key("swapped"), RACES * 2).await? != expected
            || listed(&expected[3], 2).await? != expected[4..6]
        {
            return Err(
                self.unsuitable(check, "the listing lacks objects that were just written, or is not in key order")
            );
        }
        let check = "delete an object";
        let last = &expected[RACES - 1];
        self.bucket.delete(last).await.map_err(|e| self.error(check, &e))?;
        if self.read(check, last).await?.is_some() || !listed(&expected[RACES - 2], 2).await?.is_empty() {
            return Err(self.unsuitable(check, "a deleted object is still there"));
        }
        Ok(())
    }

    /// Removes this probe's objects, and those of probes that were killed.
    async fn delete_leftovers(&self, now: u64) {
        let mut keys: Vec<String> = match self.bucket.list(&self.dir, None, STALE_OBJECTS_MAX).await {
            Ok(listed) => listed.into_iter().map(|l| l.key).collect(),
            Err(e) => return tracing::debug!(error = %e, "objects of the start-up check not removed"),
        };
        let until = format!("{PROBE_PREFIX}{:012}", now.saturating_sub(STALE_SECONDS));
        match self.bucket.list(PROBE_PREFIX, None, STALE_OBJECTS_MAX).await {
            Ok(listed) => keys.extend(listed.into_iter().map(|l| l.key).take_while(|key| *key < until)),
            Err(e) => tracing::debug!(error = %e, "objects of earlier start-up checks not removed"),
        }
        if let Err(e) = self.bucket.delete_many(&keys).await {
            tracing::debug!(error = %e, "objects of the start-up check not removed");
        }
    }
}

async fn resolved_create(bucket: &dyn Bucket, key: &str, body: &'static str) -> Result<Resolved, BucketError> {
    create_resolved(bucket, key, Bytes::from_static(body.as_bytes()), &|found| found == body.as_bytes()).await
}

async fn resolved_swap(
    bucket: &dyn Bucket,
    key: &str,
    from: &Version,
    body: &'static str,
) -> Result<Resolved, BucketError> {
    swap_probing(bucket, key, from, Bytes::from_static(body.as_bytes()), &|found| found == body.as_bytes()).await
}
