//! The lock that lets one member at a time fill or replace the prefix. Its holder renews it, and another member takes it
//! once it has not changed for a while.

use super::error::{ImportError, Result};
use super::nonce;
use netsy_bucket::control::import::{Archive, DirectorySummary, ImportLock};
use netsy_bucket::control::manifest::JsonObject;
use netsy_objects::layout::MemberId;
use netsy_objects::resolve::{Resolved, swap_resolved};
use netsy_objects::retry::retried;
use netsy_objects::{Bucket, BucketError, Version, layout};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// A holder stops its work this long after it began its last successful renewal.
const HOLD_TIME: Duration = Duration::from_secs(20);
/// Leaves time for the requests of a holder that has stopped to complete.
const EXPIRY: Duration = Duration::from_secs(40);

/// Not etcd's member ID alone: etcdutl gives every restore without `--name` the same one.
pub fn holder_id(name: &str, directory: &DirectorySummary) -> MemberId {
    let mut hasher = DefaultHasher::new();
    (name, directory.member_id.0, directory.written_at.0).hash(&mut hasher);
    MemberId(hasher.finish())
}

pub enum Turn {
    Mine(HeldLock),
    /// Another member holds the lock.
    Busy,
    /// Nobody does.
    Free,
}

pub struct Contender {
    bucket: Arc<dyn Bucket>,
    member: MemberId,
    /// The lock's version, and when it was first read.
    seen: Option<(Version, Instant)>,
}

impl Contender {
    pub fn new(bucket: Arc<dyn Bucket>, member: MemberId) -> Self {
        Self { bucket, member, seen: None }
    }

    /// Reads the lock, and takes it if it is `wanted` and free, expired, or left by this member's previous process.
    pub async fn poll(&mut self, wanted: bool) -> Result<Turn> {
        let mut version = None;
        let mut archive = None;
        if let Some(found) = retried(&*self.bucket, || self.bucket.get(layout::IMPORT_LOCK)).await? {
            let lock = ImportLock::from_json(&found.bytes).map_err(|source| ImportError::DamagedLock {
                name: format!("{}/{}", self.bucket.describe(), layout::IMPORT_LOCK),
                source,
            })?;
            self.seen.take_if(|(seen, _)| *seen != found.version);
            let (_, since) = self.seen.get_or_insert_with(|| (found.version.clone(), Instant::now()));
            if lock.holder.is_some_and(|holder| holder != self.member) && since.elapsed() < EXPIRY {
                return Ok(Turn::Busy);
            }
            version = Some(found.version);
            archive = lock.archive;
        }
        if !wanted {
            return Ok(Turn::Free);
        }
        let bucket = self.bucket.clone();
        let taken_at = Instant::now();
        let lock = HeldLock { bucket, member: self.member, taken_at, state: Mutex::new(State { version, archive }) };
        Ok(if lock.write(Some(self.member), |_| ()).await? { Turn::Mine(lock) } else { Turn::Busy })
    }
}

pub struct HeldLock {
    bucket: Arc<dyn Bucket>,
    member: MemberId,
    taken_at: Instant,
    state: Mutex<State>,
}

struct State {
    version: Option<Version>,
    archive: Option<Archive>,
}

impl HeldLock {
    /// Runs `work` for as long as the lock can be renewed, and then releases the lock.
    pub async fn hold(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        let result = tokio::select! {
            biased; // A process that was paused notices that before it continues.
            error = self.renew() => return Err(error),
            result = work => result,
        };
        if let Err(error) = self.write(None, |_| ()).await {
            tracing::debug!(%error, "the import lock was not released, and will expire");
        }
        result
    }

    pub async fn archive(&self) -> Option<Archive> {
        self.state.lock().await.archive.clone()
    }

    /// Tells the next holder where to continue, should this one fail.
    pub async fn set_archive(&self, archive: Option<Archive>) -> Result<()> {
        if !self.write(Some(self.member), |state| *state = archive).await? {
            return Err(self.lost());
        }
        Ok(())
    }

    async fn renew(&self) -> ImportError {
        let mut renewed = self.taken_at;
        loop {
            tokio::time::sleep(RENEW_INTERVAL).await;
            let began = Instant::now();
            let deadline = renewed + HOLD_TIME;
            if began >= deadline {
                return self.lost();
            }
            match tokio::time::timeout_at(deadline, self.write(Some(self.member), |_| ())).await {
                Ok(Ok(true)) => renewed = began,
                Ok(Err(error)) => return error,
                Ok(Ok(false)) | Err(_) => return self.lost(),
            }
        }
    }

    /// Counts as an outage, so that the start is retried.
    fn lost(&self) -> ImportError {
        BucketError::unavailable("swap", layout::IMPORT_LOCK, "the lock could not be renewed in time").into()
    }

    /// Returns false if another member has written the lock.
    async fn write(&self, holder: Option<MemberId>, change: impl FnOnce(&mut Option<Archive>)) -> Result<bool> {
        let mut state = self.state.lock().await;
        change(&mut state.archive);
        let json = ImportLock::new(holder, nonce()?, state.archive.clone()).to_json()?;
        let is_mine = |found: &[u8]| found == json;
        let expected = state.version.as_ref();
        match swap_resolved(&*self.bucket, layout::IMPORT_LOCK, expected, json.clone().into(), &is_mine).await? {
            Resolved::Mine(version) => state.version = Some(version),
            Resolved::Theirs(_) | Resolved::Missing => return Ok(false),
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_abandoned_lock_passes_on_with_its_archive_and_fences_its_holder() {
        let folder = tempfile::tempdir().unwrap();
        let bucket = netsy_objects::open(&netsy_objects::BucketConfig::file(folder.path())).await.unwrap().data;
        let [mut first, mut second] = [1, 2].map(|id| Contender::new(bucket.clone(), MemberId(id)));
        let Turn::Mine(abandoned) = first.poll(true).await.unwrap() else { panic!("the lock is free") };
        let archive = Some(Archive { prefix: "replaced/a".into(), is_complete: false });
        abandoned.set_archive(archive.clone()).await.unwrap();
        assert!(matches!(second.poll(true).await, Ok(Turn::Busy)));
        second.seen.as_mut().unwrap().1 -= EXPIRY;
        let Turn::Mine(taken) = second.poll(true).await.unwrap() else { panic!("the lock has expired") };
        assert_eq!(taken.archive().await, archive);
        assert!(abandoned.set_archive(None).await.is_err());
        assert!(abandoned.hold(std::future::pending()).await.is_err());
        taken.hold(async { Ok(()) }).await.unwrap();
        assert!(matches!(first.poll(false).await, Ok(Turn::Free)));
    }
}
