//! Finds out through the bucket whether an Elector is alive: a process rewrites its lock, and a live Elector renews that.

use crate::cluster::manifest::store::ManifestStore;
use crate::error::StartError;
use crate::host::random::nonce;
use netsy_bucket::control::manifest::{ElectorLock, Registration};
use netsy_objects::Version;
use std::time::Duration;
use tokio::time::Instant;

/// A steady Elector reads the lock this often if it is alone, and otherwise twice per `leader_timeout`.
const LOCK_READ_ALONE: Duration = Duration::from_secs(1);
/// Time for the Elector to renew the lock once it has read a challenge.
const RESPONSE_TIME: Duration = Duration::from_millis(1_500);

pub(super) struct Challenge {
    /// The lock as it was found.
    pub(super) lock: ElectorLock,
    /// When a live Elector will have responded.
    pub(super) deadline: Instant,
}

impl Challenge {
    /// Rewrites `lock`, which was read at `version`.
    pub(super) async fn send(
        store: &ManifestStore,
        lock: ElectorLock,
        version: &Version,
        registrations: &[Registration],
        leader_timeout: Duration,
    ) -> Result<Self, StartError> {
        // If the swap is lost, the holder has renewed the lock or another node has challenged it.
        store.swap_lock(Some(version), &ElectorLock { nonce: nonce()?, ..lock.clone() }).await?;

        let running = registrations.iter().filter(|registration| !registration.stopped).count();
        let elector_is_alone = running == 1 && store.voters().len() <= 1;
        let next_read = if elector_is_alone { LOCK_READ_ALONE } else { leader_timeout / 2 };
        Ok(Self { lock, deadline: Instant::now() + next_read + RESPONSE_TIME })
    }

    /// Whether an Elector has renewed the lock, which is now `current`.
    pub(super) fn is_answered_by(&self, current: &ElectorLock) -> bool {
        current.counter != self.lock.counter
    }

    pub(super) fn has_expired(&self) -> bool {
        Instant::now() >= self.deadline
    }
}
