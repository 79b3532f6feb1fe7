//! Decides whether a member whose cluster elects without the bucket may start from its disk when the bucket fails it (R11).

use super::identity::Binding;
use super::register::{Boot, boot_state};
use super::settings::NodeSettings;
use crate::cluster::cache::ClusterCache;
use crate::cluster::guard::{Known, Mismatch};
use crate::cluster::manifest_store::ManifestStore;
use crate::error::StartError;
use crate::write::worker::DELEGATION_NOTE;
use netsy_api::ids::ClusterUid;
use netsy_localdb as localdb;
use netsy_objects::calls::StoreMetrics;
use netsy_objects::manifest::Registration;
use netsy_objects::{Buckets, StoreError, keys};
use netsy_peer::message_wire::decode_record;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How much longer a start may wait for the bucket and the key service. Work on the local database does not count.
pub(super) struct BucketWait(pub(super) Option<(Duration, Arc<StoreMetrics>)>);

impl BucketWait {
    pub(super) const UNLIMITED: Self = Self(None);

    /// Runs `step`, and fails as in an outage if the time runs out or the store keeps failing.
    pub(super) async fn limit<T>(
        &mut self,
        step: impl Future<Output = Result<T, StartError>>,
    ) -> Result<T, StartError> {
        let Some((left, store)) = &mut self.0 else { return step.await };
        let began = Instant::now();
        let result = store.outage.limit(*left, step).await;
        *left = left.saturating_sub(began.elapsed());
        let late = || {
            StoreError::unavailable("check", keys::CLUSTER, "the store is failing, or too slow for startup's checks")
        };
        result.unwrap_or_else(|| Err(late().into()))
    }
}

/// What the bucket says about this node. It is read beside the ordinary checks, which a slow store, or one that takes no
/// writes, stops before they get this far.
#[derive(Default)]
pub(super) struct Evidence {
    uid: Option<ClusterUid>,
    registration: Option<Registration>,
    pub(super) mismatch: Option<Mismatch>,
}

impl Evidence {
    /// Leaves out whatever cannot be read in time.
    pub(super) async fn read(settings: &NodeSettings, buckets: &Buckets, known: Option<Known>) -> Self {
        let (store, wait) = (ManifestStore::new(buckets.control.clone()), settings.bucket_wait);
        let guarded = ManifestStore::new(buckets.control.clone()).guarded(Default::default(), known);
        let outage = &buckets.metrics.outage;
        let (_, uid, registration) = tokio::join!(
            outage.limit_reads(wait, guarded.read()),
            outage.limit_reads(wait, store.read_identity()),
            outage.limit_reads(wait, store.registration(&settings.config.node_id))
        );
        Self {
            uid: uid.and_then(Result::ok).flatten(),
            registration: registration.and_then(Result::ok).flatten().map(|(found, _)| found),
            mismatch: guarded.guard.mismatch(),
        }
    }

    /// Whether the database is another cluster's, a backup, or a removed member's.
    pub(super) fn contradicts(&self, cache: &ClusterCache, binding: Binding, identity: &localdb::Identity) -> bool {
        // R19: a bucket that is not this cluster's current one can still show that this very database has run since.
        let is_about_it = |found: &&Registration| self.mismatch.is_none() || found.incarnation == identity.incarnation;
        let registration =
            self.registration.as_ref().filter(is_about_it).filter(|found| !cache.outdates(found, identity.incarnation));
        self.mismatch == Some(Mismatch::Replaced)
            || self.mismatch.is_none() && binding.uid.zip(self.uid).is_some_and(|(own, found)| own != found)
            || registration.is_some_and(Registration::is_removed)
            || boot_state(registration, identity) == Boot::Behind
    }
}

/// Whether the database's newest record lets it vote without the bucket (R15).
pub(super) fn holds_delegation(db: &localdb::Writer) -> Result<bool, StartError> {
    let note = db.note(DELEGATION_NOTE)?.unwrap_or_default();
    Ok(decode_record(&note).is_ok_and(|record| record.delegation.is_some()))
}
