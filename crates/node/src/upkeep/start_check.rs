//! Checks what a starting node needs before it reads any data: the manifest, the registrations and the data keys.

use crate::error::ManifestStoreError;
use crate::upkeep::check::{BucketChecker, INTERVAL_MAX, INTERVAL_MIN};
use netsy_bucket::verify::unwrap_check::{Tried, UnwrapCheck};
use netsy_objects::{BucketError, ErrorKind, layout};
use netsy_runtime::hold;
use std::sync::Arc;
use tokio::time::Instant;

impl BucketChecker {
    /// Fails if the bucket does not respond.
    pub(super) async fn check_control_objects(&self) -> Result<(), BucketError> {
        let found = match self.find_control_fault().await {
            Ok(found) => found,
            Err(ManifestStoreError::Invalid(error)) => Some(error.to_string()),
            Err(ManifestStoreError::Store(error)) => return Err(error),
        };
        self.checks.results.lock().control = found;
        Ok(())
    }

    async fn find_control_fault(&self) -> Result<Option<String>, ManifestStoreError> {
        let store = &self.snapshotter.registry.store;
        // Before the read, because the manifest may change during it.
        let known = store.newest().map(|manifest| manifest.config_version);
        let Some(manifest) = store.read().await? else {
            return Ok(known.map(|_| format!("object {} is missing", layout::CLUSTER)));
        };
        if Some(manifest.config_version) < known {
            return Ok(Some(format!("object {} was replaced by an earlier version", layout::CLUSTER)));
        }
        // The last stop leaves no voter, and a new node then restores the cluster without any registration.
        let is_needed = !self.checks.results.lock().is_last_stop;
        for voter in &manifest.voters {
            if store.registration(&voter.node_id).await?.is_none() && is_needed {
                store.guard.suspected.notify_one();
                return Ok(Some(format!("object {} is missing", layout::node(&voter.node_id))));
            }
        }
        Ok(None)
    }

    /// Runs on every node, because each has its own key files and credentials.
    pub(crate) async fn check_keys_repeatedly(self: Arc<Self>) {
        let mut current = self.snapshotter.registry.store.keyring.watch_current();
        drop(current.wait_for(Option::is_some).await);
        let mut check = UnwrapCheck::default();
        let mut interval = INTERVAL_MIN;
        loop {
            self.check_keys(&mut check, Tried::Each).await;
            // The verdict should not outlast an outage of the key service by a minute.
            if self.checks.results.lock().keys.unusable.as_ref().is_some_and(BucketError::is_retryable) {
                interval = INTERVAL_MIN;
            }
            hold::round("key-check", tokio::time::sleep(interval)).await;
            interval = (interval * 2).min(INTERVAL_MAX);
        }
    }

    /// Tests whether the wrapping keys unwrap the stored data key, and records the result.
    /// Returns false if the bucket or a key service did not respond, so that a retry may have another result.
    /// True does not mean that a key works: a refusal is also a final result.
    pub(super) async fn check_keys(&self, check: &mut UnwrapCheck, tried: Tried) -> bool {
        let keyring = &self.snapshotter.registry.store.keyring;
        let Some(current) = keyring.current() else { return true };

        let began = Instant::now();
        let outcome = check.run(self.object_log.bucket(), keyring.settings(), current, tried).await;

        let mut results = self.checks.results.lock();
        let mut keys = match outcome {
            Ok(keys) => keys,
            Err(error) => {
                results.status.checks_failed += 1;
                tracing::warn!(event = "bucket_check_failed", %error, "the bucket could not be checked");
                return false;
            }
        };

        let is_final = keys.unusable.as_ref().is_none_or(|error| error.kind == ErrorKind::Refused);
        if results.keys_at > Some(began) {
            // A check that began later has overtaken this one.
            return is_final;
        }

        if tried == Tried::Any && keys.unusable.is_none() {
            if results.keys.unusable.take().is_some() {
                // One key works again. The next periodic check finds out about the others.
                results.keys.failing.clear();
            }
            keys.failing.clone_from(&results.keys.failing);
        }

        let usability_changed = keys.unusable.is_some() != results.keys.unusable.is_some();
        if usability_changed || keys.failing.len() != results.keys.failing.len() {
            let reason = keys.unusable.as_ref().map_or_else(|| keys.failing.join("; "), |error| error.reason.clone());
            if reason.is_empty() {
                tracing::info!(event = "wrapping_keys_work", "every wrapping key unwraps the data key again");
            } else {
                let any_works = keys.unusable.is_none();
                tracing::warn!(event = "wrapping_key_failed", %reason, any_works, "a stored data key was not unwrapped");
            }
        }

        results.keys = keys;
        results.keys_at = Some(began);
        is_final
    }
}
