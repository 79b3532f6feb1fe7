//! Decides what a mismatch of the bucket means and, on the Primary, writes again what the bucket has lost (R19, R27, R28).
//!
//! The manifest comes last, because it lets every node use the bucket again. Its reach (R14) keeps a new cluster from starting
//! before the Primary's check of the bucket has added a snapshot.

use crate::api::Node;
use crate::archive::gap::Remains;
use crate::cluster::convert::{from_stored, to_stored};
use crate::cluster::guard::{Mismatch, position};
use crate::cluster::manifest_store::{ManifestStore, Swapped};
use crate::cluster::registrations::{self, Claim};
use crate::config::REQUEST_TIMEOUT;
use crate::error::{StartError, TaskError};
use crate::host::random::nonce;
use crate::lifecycle::rules;
use netsy_objects::manifest::{ClusterManifest, Registration};
use netsy_objects::member::UNSTARTED;
use netsy_objects::object_log::ObjectLog;
use netsy_objects::reach::LogReach;
use netsy_objects::{Buckets, Version, elections};
use netsy_protocol::manifest::Manifest;
use std::time::Duration;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// More than the versions of the manifest that a Primary can have missed. Older releases order manifests by version alone.
const VERSION_GAP: u64 = 1_000;

pub(crate) struct Refiller {
    pub(crate) node: Node,
    /// Unlike the node's own, these are not behind the gate.
    pub(crate) buckets: Buckets,
}

impl Refiller {
    pub(crate) async fn run(self) {
        let guard = &self.node.0.registry.store.guard;
        let mut reported = None;
        loop {
            if guard.mismatch().is_none() {
                guard.suspected.notified().await;
            }
            if let Err(error) = self.attempt(&mut reported).await {
                self.retry(&error);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// An added member waits for the copy of its record, so the Primary does not leave that to its next listing.
    fn retry(&self, error: &dyn std::fmt::Display) {
        tracing::debug!(%error, "could not compare or repair the bucket");
        let registry = &self.node.0.registry;
        let awaits_copy = |r: &Registration| r.incarnation == UNSTARTED && !r.is_removed();
        if self.node.is_primary() && registry.registrations().iter().any(awaits_copy) {
            registry.store.guard.suspected.notify_one();
        }
    }

    /// `reported` is the mismatch that was logged last, until it ends.
    async fn attempt(&self, reported: &mut Option<Mismatch>) -> Result<(), TaskError> {
        let node = &*self.node.0;
        let own = &node.registry.store;
        let bucket = ManifestStore::new(self.buckets.control.clone());
        let known = own.known();
        let found = bucket.read_versioned().await?;
        let mut mismatch = known.and_then(|known| known.compare(found.as_ref().map(|(manifest, _)| manifest)));
        if mismatch == Some(Mismatch::Emptied) {
            // A new cluster has its identity before its manifest.
            let other = bucket.read_identity().await?.filter(|uid| Some(*uid) != own.cluster_uid());
            mismatch = other.map(Mismatch::Unrelated).or(mismatch);
        }
        let before = std::mem::replace(reported, mismatch);
        if let Some(mismatch) = mismatch {
            own.guard.set_mismatch(Some(mismatch), &own.describe());
            node.bucket_checker.forget_checks();
            let problem = mismatch.explain(&own.describe());
            if before != Some(mismatch) {
                tracing::error!(event = "bucket_mismatch", %problem, "the bucket is not as this node left it");
            }
            if mismatch == Mismatch::Replaced {
                node.driver.halt(problem);
            }
            let has_lost = matches!(mismatch, Mismatch::Emptied | Mismatch::RolledBack);
            if !has_lost || !self.refill(&bucket, found.map(|(_, version)| version)).await? {
                return Ok(());
            }
        } else if let Some((found, _)) = found.filter(|_| node.registry.is_registered()) {
            let list = node.driver.member_list();
            // Where the bucket is the authority, nothing was compared, and an operator may have filled it again.
            let is_current = found.cluster_uid() == own.cluster_uid()
                && own.newest().is_some_and(|newest| position(&found) >= position(&newest));
            if known.is_some() || list.has_members() && is_current {
                own.observe(&found);
                // Before the gate opens: a registration from the past would seem to displace this node.
                let leads = self.node.is_primary() && before.is_none();
                let select = |r: &Registration| match list.get(&r.node_id) {
                    Some(_) if leads => Some(Claim::Record),
                    _ => (leads || node.registry.is_own(r)).then_some(Claim::Start),
                };
                registrations::repair(&node.registry, &bucket, select).await.unwrap_or_else(|error| self.retry(&error));
            }
        }
        own.guard.set_mismatch(None, &own.describe());
        if reported.take().or(before).is_some() {
            own.guard.damaged.notify_one();
        }
        Ok(())
    }

    /// `replaced` is the version of the manifest in `bucket`. Returns false if this node may not refill it, or lost a race.
    async fn refill(&self, bucket: &ManifestStore, replaced: Option<Version>) -> Result<bool, TaskError> {
        let node = &*self.node.0;
        let own = &node.registry.store;
        let driver = &node.driver;
        let Some(term) = driver.role().primary().map(|primary| primary.term) else { return Ok(false) };
        let (Some(_), Some(uid)) = (driver.manifest_for_refill(term), own.cluster_uid()) else { return Ok(false) };
        let log = ObjectLog::new(own.keyring.attach(self.buckets.data.clone()), &node.config.cluster_id);
        let term_at = |index| driver.term_at(index);
        let remains = Remains::read(&log, &node.local.readers, (term, node.registry.me.session), &term_at).await?;
        // The gate is closed, so only the voters can confirm. No successor can then have written what the bucket has lost.
        if rules::must_confirm_refill() {
            let confirmed = tokio::time::timeout(REQUEST_TIMEOUT, driver.begin_read()).await;
            confirmed.map_err(|_| TaskError::TimedOut(REQUEST_TIMEOUT))??;
        }
        let Some(leading) = driver.manifest_for_refill(term) else { return Ok(false) };
        if let Some(found) = remains.ahead {
            driver.bucket_is_ahead(term, &found);
            return Ok(false);
        }
        if matches!(bucket.propose_identity(uid).await?, Swapped::Lost) && replaced.is_none() {
            return Ok(false);
        }
        own.newest().iter().for_each(|newest| bucket.observe(newest));
        bucket.bind(uid);
        let Some(mut manifest) = bucket.newest().map(|newest| successor(newest, leading)).transpose()?.flatten() else {
            return Ok(false);
        };
        let uploaded = node.local.uploaded();
        own.reach().into_iter().chain([LogReach::from(&uploaded)]).for_each(|reach| reach.record(&mut manifest.extra));
        if let Some(key) = own.keyring.current_object() {
            // Create-only, because the bucket may have a newer wrapping.
            key.write(&*self.buckets.control, None).await?;
        }
        registrations::repair(&node.registry, bucket, |_| Some(Claim::Record)).await?;
        if matches!(bucket.swap(replaced.as_ref(), &manifest).await?, Swapped::Lost) {
            return Ok(false);
        }
        tracing::warn!(
            event = "bucket_refilled",
            revision = uploaded.revision.0,
            "wrote the cluster's manifest and registrations again; if the log was lost too, revisions up to this one cannot be \
             restored any more"
        );
        Ok(true)
    }
}

/// The manifest to write, given the `newest` one that is left and the one with which the Primary is `leading`. `None` if it
/// has been deposed.
fn successor(newest: ClusterManifest, leading: Manifest) -> Result<Option<ClusterManifest>, StartError> {
    let known = from_stored(&newest);
    if known.term >= leading.term {
        // Unchanged, so that a swap that is in flight can be repeated (R10).
        return Ok(((known.term, known.primary) == (leading.term, leading.primary)).then_some(newest));
    }
    let announced = Manifest {
        config_version: known.config_version.max(leading.config_version) + VERSION_GAP,
        nonce: nonce()?,
        previous: Some(known.primary),
        members: known.members,
        read_lease: known.read_lease,
        ..leading
    };
    let mut manifest = to_stored(&announced, newest.extra);
    manifest.raise_feature_level(elections::LEVEL);
    elections::record(true, &mut manifest.extra);
    Ok(Some(manifest))
}
