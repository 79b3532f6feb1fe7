//! Turns encryption on, rotates the data key, and records when the last plaintext has left the bucket.

use crate::cluster::encryption::load_everywhere;
use crate::error::ChangeError;
use crate::handle::Node;
use netsy_bucket::control::encryption_state::EncryptionState;
use netsy_bucket::encryption::manage::{self, Others};
use netsy_bucket::verify::usage;
use netsy_objects::layout;
use netsy_objects::layout::KeyId;
use std::error::Error;
use std::time::Duration;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CONVERSION_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Limits how long a rotation can wait behind the check's own change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// The bounds of the interval between checks of the bucket, which otherwise is `snapshot.retention`.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(300);

impl Node {
    /// How the cluster encrypts, according to the newest manifest that this node has read.
    pub fn encryption(&self) -> Option<EncryptionState> {
        self.components.registry.store.encryption()
    }

    /// Replaces the cluster's data key by another in the bucket, once every node has unwrapped that. Only the Primary can.
    pub async fn set_data_key(&self, key: KeyId) -> Result<(), ChangeError> {
        if self.encryption().is_none() {
            let reason = "the cluster has no data key to replace: restart every node with the same wrapping key";
            return Err(ChangeError::Declined(reason.to_owned()));
        }
        self.switch_to(key, |state| Some(EncryptionState { key, ..state? })).await
    }

    /// Makes every node read the wrappings of the current data key again, because a refill writes the ones that it knows.
    pub async fn reload_data_key(&self) -> Result<(), ChangeError> {
        let Some(state) = self.encryption() else { return Ok(()) };
        load_everywhere(&self.components.registry, &self.components.peers, state.key).await
    }

    /// Until the cluster encrypts, the Primary turns encryption on as soon as every member has a wrapping key.
    pub(crate) async fn convert_when_possible(self) {
        let registry = &self.components.registry;
        let mut stored_key = None;
        while self.encryption().is_none() {
            tokio::time::sleep(POLL_INTERVAL).await;
            if !registry.awaits_conversion() || registry.conversion_obstacle().is_some() || !self.is_primary() {
                continue;
            }

            let Err(error) = self.convert(&mut stored_key).await else { continue };
            if registry.awaits_conversion() {
                tracing::warn!(event = "encryption_not_enabled", %error, "the cluster still writes plaintext; retrying");
                *registry.conversion.failure.lock() = Some(error.to_string());
                tokio::time::sleep(CONVERSION_RETRY_PAUSE).await;
            }
        }
    }

    /// `stored_key` is the data key of an earlier attempt, so that retries leave no further keys in the bucket.
    async fn convert(&self, stored_key: &mut Option<KeyId>) -> Result<(), Box<dyn Error + Send + Sync>> {
        let registry = &self.components.registry;
        let began = Instant::now();
        self.components.driver.observe_registrations(began, registry.store.registrations().await?);
        if registry.conversion_obstacle().is_some() {
            return Ok(());
        }

        let bucket = self.components.object_log.bucket();
        let key = match *stored_key {
            // A bucket that was emptied since has lost it.
            Some(key) if bucket.get(&layout::data_key(key)).await?.is_some() => key,
            _ => manage::create(bucket.plain(), registry.store.keyring.settings(), None, Others::Keep).await?.id,
        };
        *stored_key = Some(key);

        // Another Primary may have come first.
        let first = |state: Option<EncryptionState>| {
            state.is_none().then_some(EncryptionState { key, plaintext_remains: true })
        };
        Ok(self.switch_to(key, first).await?)
    }

    /// Makes every node unwrap `key`, and then applies the `change` that makes it the current key.
    async fn switch_to(
        &self,
        key: KeyId,
        change: impl Fn(Option<EncryptionState>) -> Option<EncryptionState>,
    ) -> Result<(), ChangeError> {
        load_everywhere(&self.components.registry, &self.components.peers, key).await?;
        if !self.change_encryption(change).await? {
            return Ok(());
        }

        tracing::info!(event = "data_key_changed", %key, "new objects are encrypted with another data key");
        // Replicas report plaintext until they have read the manifest. One that misses this reads it before its next snapshot.
        drop(load_everywhere(&self.components.registry, &self.components.peers, key).await);

        // The snapshot under the new key needs an entry that the last one lacks, and must cover every earlier chunk.
        self.components.proposer.no_op().await?;
        self.components.driver.wait_uploaded(self.components.state.applied_index()).await?;
        Ok(())
    }

    /// Writes the manifest under R10 until it has the state that `change` makes of the current one. Returns false if
    /// `change` makes none.
    async fn change_encryption(
        &self,
        change: impl Fn(Option<EncryptionState>) -> Option<EncryptionState>,
    ) -> Result<bool, ChangeError> {
        let store = &self.components.registry.store;
        let _one_at_a_time = store.encryption_change.lock().await;
        let Some(wanted) = change(store.encryption()) else { return Ok(false) };
        let _proposal = store.propose_encryption(wanted);
        while store.encryption() != Some(wanted) {
            if !self.is_primary() {
                return Err(ChangeError::Deposed);
            }
            self.components.driver.request_manifest_rewrite();
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    /// While the manifest says that plaintext remains, the Primary looks for it.
    pub(crate) async fn check_plaintext_repeatedly(self) {
        let interval = self.components.config.snapshot_retention.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        drop(self.components.registry.store.keyring.watch_current().wait_for(Option::is_some).await);
        loop {
            tokio::time::sleep(interval).await;
            if self.encryption().is_some_and(|state| state.plaintext_remains)
                && self.is_primary()
                && let Err(error) = self.check_plaintext().await
            {
                tracing::debug!(%error, "could not check the bucket for plaintext; retrying");
            }
        }
    }

    /// The error is only logged.
    async fn check_plaintext(&self) -> Result<(), Box<dyn Error + Send + Sync>> {
        match usage::find_plaintext(&**self.components.object_log.bucket()).await? {
            // Only an operator removes it.
            Some(name) if name == layout::BOOTSTRAP => Ok(()),
            // Garbage collection keeps two snapshots, and an idle cluster would write no second one.
            Some(_) => Ok(self.components.proposer.no_op().await?),
            None => {
                let without =
                    |state: Option<EncryptionState>| Some(EncryptionState { plaintext_remains: false, ..state? });
                tokio::time::timeout(CHANGE_TIMEOUT, self.change_encryption(without)).await??;
                tracing::info!(event = "plaintext_gone", "the bucket holds no more plaintext");
                // Replicas refuse plaintext once they have read the manifest.
                if let Some(state) = self.encryption() {
                    drop(load_everywhere(&self.components.registry, &self.components.peers, state.key).await);
                }
                Ok(())
            }
        }
    }
}
