//! Tests that a new process could unwrap the data keys that a restore needs. It uses no key in memory.

use crate::encryption::{KeyObject, KeySettings, KeyedBucket, key_id_of};
use futures::future::BoxFuture;
use netsy_objects::bucket::{Bucket, BucketError, ErrorKind, Result};
use netsy_objects::layout::{self, KeyId, SnapshotKey};
use netsy_objects::retry::{list_all, retried};
use std::time::Duration;

/// The pauses before the retries of a transient failure, such as a throttled request.
const RETRY_PAUSES: [Duration; 3] = [Duration::from_millis(250), Duration::from_secs(1), Duration::from_secs(2)];

/// Which wrapping keys to try on the current data key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tried {
    /// Every one, to find a spare key that no longer works.
    Each,
    /// All at once until one works, so that an outage of another delays nothing.
    Any,
}

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub struct KeyFaults {
    /// Why a data key that a restore needs cannot be obtained.
    pub unusable: Option<BucketError>,
    /// A sentence for each wrapping key that does not unwrap the current data key. Empty after [`Tried::Any`].
    pub failing: Vec<String>,
}

/// Checks one bucket repeatedly.
#[derive(Debug, Default)]
pub struct UnwrapCheck {
    /// A restore was seen to need this key alone, which saves the listings until the next rotation.
    sole_key: Option<KeyId>,
}

impl UnwrapCheck {
    /// Fails only if the bucket does not respond, which says nothing about the keys.
    pub fn run<'a>(
        &'a mut self,
        bucket: &'a KeyedBucket,
        settings: &'a KeySettings,
        current: KeyId,
        tried: Tried,
    ) -> BoxFuture<'a, Result<KeyFaults>> {
        Box::pin(async move {
            let mut faults = KeyFaults::default();
            let needed = match self.needed(&**bucket, current).await {
                Ok(needed) => needed,
                Err(error) if error.kind == ErrorKind::Refused => {
                    faults.unusable = Some(error);
                    return Ok(faults);
                }
                Err(error) => return Err(error),
            };
            for object in &needed {
                // A periodic rehearsal reads no bucket, so it relies on this copy.
                if let Some(keyring) = bucket.keyring() {
                    keyring.refresh(object);
                }

                let unwrapped = match tried {
                    Tried::Each if object.id == current => try_each_key(settings, object, &mut faults.failing).await,
                    Tried::Each => try_unwrap(settings, object, RETRY_PAUSES.len()).await,
                    // A stop has little time, and repeats the whole check.
                    Tried::Any => try_unwrap(settings, object, 1).await,
                };
                if let Err(error) = unwrapped {
                    faults.unusable = Some(error);
                    break;
                }
            }
            Ok(faults)
        })
    }

    /// The current key first. Until a snapshot has it, also the key of the newest snapshot and those in between.
    async fn needed(&mut self, bucket: &dyn Bucket, current: KeyId) -> Result<Vec<KeyObject>> {
        let mut needed = vec![KeyObject::read(bucket, current).await?.0];
        if self.sole_key == Some(current) {
            return Ok(needed);
        }

        let snapshot_key = newest_snapshot_key(bucket).await?;
        if snapshot_key != Some(current) {
            // A rotation that the nodes refused leaves a later key, which nothing uses.
            let mut since = None;
            let until = needed[0].created_at;
            if let Some(snapshot_key) = snapshot_key {
                let (object, _) = KeyObject::read(bucket, snapshot_key).await?;
                since = Some(object.created_at);
                needed.push(object);
            }

            for id in KeyObject::list(bucket).await? {
                if id != current && Some(id) != snapshot_key {
                    let (object, _) = KeyObject::read(bucket, id).await?;
                    if Some(object.created_at) >= since && object.created_at <= until {
                        needed.push(object);
                    }
                }
            }
        }

        self.sole_key = (needed.len() == 1).then_some(current);
        Ok(needed)
    }
}

/// Tries each wrapping key alone, and adds a sentence to `failing` for each that fails. If all do, one more attempt with all
/// of them gives the result.
async fn try_each_key(settings: &KeySettings, object: &KeyObject, failing: &mut Vec<String>) -> Result<()> {
    let mut is_unwrapped = false;
    for (key, alone) in settings.wrapping_keys.iter().zip(settings.each()) {
        match try_unwrap(&alone, object, RETRY_PAUSES.len()).await {
            Ok(()) => is_unwrapped = true,
            Err(error) => failing.push(format!("wrapping key {} fails: {}", key.name(), error.reason)),
        }
    }
    if is_unwrapped { Ok(()) } else { try_unwrap(settings, object, 0).await }
}

async fn try_unwrap(settings: &KeySettings, object: &KeyObject, retries: usize) -> Result<()> {
    let mut done = 0;
    loop {
        let outcome = settings.unwrap(object).await.map(drop);
        let is_transient = outcome.as_ref().is_err_and(|error| error.kind != ErrorKind::Refused);
        if !is_transient || done == retries {
            return outcome;
        }
        tokio::time::sleep(RETRY_PAUSES[done]).await;
        done += 1;
    }
}

/// `None` if there is no snapshot, or it is not encrypted.
async fn newest_snapshot_key(bucket: &dyn Bucket) -> Result<Option<KeyId>> {
    let listed = list_all(bucket, layout::SNAPSHOTS, None).await?;
    let is_manifest = |name: &String| matches!(layout::parse_snapshot(name), Some(SnapshotKey::Manifest(_)));
    // The index in a name has a fixed width.
    let Some(name) = listed.into_iter().map(|object| object.key).filter(is_manifest).max() else { return Ok(None) };
    match retried(bucket, || bucket.get(&name)).await? {
        Some(object) => Ok(key_id_of(&object.bytes)),
        None => Err(BucketError::unavailable("get", name.as_str(), "it was deleted after the listing")),
    }
}
