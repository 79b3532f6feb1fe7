//! Whether a bucket fits a node's settings and its database (R13, R28). A start and its check both decide that here.

use super::database::ClusterBinding;
use crate::cluster::manifest::cache::ClusterCache;
use crate::cluster::manifest::guard::position;
use crate::cluster::manifest::store::ManifestStore;
use crate::error::StartError;
use crate::lifecycle::rules;
use crate::membership::name_of;
use crate::refusal::{Refusal, StartFailure};
use netsy_api::ids::{ChunkSeq, ClusterIdentity, Incarnation};
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_bucket::log::ObjectLog;
use std::path::Path;

/// The bucket's control objects.
pub(crate) struct BucketView {
    pub(crate) manifest: Option<ClusterManifest>,
    pub(crate) uid: Option<ClusterIdentity>,
    pub(crate) registrations: Vec<Registration>,
}

impl BucketView {
    pub(crate) async fn read(store: &ManifestStore) -> Result<Self, StartError> {
        // A refill or a move writes the manifest last (R28), so what is read after it is no older.
        let manifest = store.read().await?;
        let (uid, registrations) = futures::try_join!(store.read_identity(), store.registrations())?;
        Ok(Self { manifest, uid, registrations })
    }

    /// Whether `database` is a voter, holds the log that a recovery kept, or is registered, under any node's name.
    fn names_database(&self, database: Incarnation) -> bool {
        let mut voters = self.manifest.iter().flat_map(|manifest| manifest.voters.iter().chain(&manifest.kept));
        voters.any(|voter| voter.incarnation == database)
            || self.registrations.iter().any(|registration| registration.incarnation == database)
    }
}

/// Fails if the bucket holds a cluster with another name than `cluster_id`.
pub(crate) fn check_name(view: &BucketView, cluster_id: &str) -> Result<(), StartFailure> {
    match &view.manifest {
        Some(manifest) if manifest.cluster_id != cluster_id => {
            Err(Refusal::OtherClusterName { found: manifest.cluster_id.clone(), own: cluster_id.to_owned() }.into())
        }
        _ => Ok(()),
    }
}

/// Fails if the settings would hold a cluster below the level that this release needs. `level` is `None` for a new cluster.
pub(crate) fn check_hold(max: FeatureLevel, level: Option<FeatureLevel>) -> Result<(), StartFailure> {
    let can_run = max >= FeatureLevel::MIN || level >= Some(FeatureLevel::MIN);
    if can_run { Ok(()) } else { Err(Refusal::LevelTooLow(max).into()) }
}

pub(crate) fn check_not_removed(registration: &Registration) -> Result<(), StartFailure> {
    if registration.is_removed() { Err(Refusal::Removed(name_of(registration)).into()) } else { Ok(()) }
}

/// A database and a bucket. The checks only read.
pub(crate) struct Fit<'a> {
    pub(crate) data_dir: &'a Path,
    pub(crate) cluster_id: &'a str,
    /// False in etcd mode, where an operator adds each member.
    pub(crate) joins_by_itself: bool,
    pub(crate) store: &'a ManifestStore,
    pub(crate) log: &'a ObjectLog,
    /// The cache beside the database, whichever node ID wrote it.
    pub(crate) cache: Option<&'a ClusterCache>,
    /// `None` if the database is damaged or missing.
    pub(crate) database: Option<Incarnation>,
    pub(crate) binding: ClusterBinding,
}

impl Fit<'_> {
    /// Fails if the bucket is another cluster's, or an incomplete copy. `registration` is stored under this node's name.
    pub(crate) async fn check(
        &self,
        view: &BucketView,
        registration: Option<&Registration>,
    ) -> Result<(), StartFailure> {
        self.check_identity(view, registration)?;
        self.check_complete(view).await
    }

    pub(super) fn last_registered_in_this_bucket(&self) -> bool {
        self.cache.is_some_and(|cache| cache.is_from(&*self.store.bucket))
    }

    /// R31: whether the cluster has moved to this bucket since this node last read a manifest.
    pub(super) fn has_moved_here(&self, view: &BucketView) -> bool {
        let manifests = view.manifest.as_ref().zip(self.cache);
        manifests.is_some_and(|(stored, cache)| stored.moves() > cache.manifest.moves())
    }

    /// R13: refuses a database that has seen the log of another cluster than the bucket's. Passes if either side has no
    /// cluster identity yet.
    pub(super) fn check_same_cluster(&self, bucket_identity: Option<ClusterIdentity>) -> Result<(), StartFailure> {
        let (Some(database_identity), Some(bucket_identity)) = (self.binding.uid, bucket_identity) else {
            return Ok(());
        };
        if database_identity == bucket_identity || rules::fits_any_cluster(self.binding.is_unused) {
            return Ok(());
        }

        let refusal = Refusal::OtherCluster {
            data_dir: self.data_dir.to_owned(),
            store: self.store.location(),
            name: self.cluster_id.to_owned(),
            own: database_identity,
            found: bucket_identity,
        };
        Err(refusal.into())
    }

    /// Refuses a database with entries that the bucket does not know (R13). The bucket may hold another cluster's
    /// entries with the same indexes and terms, and log matching would confuse the two. `registration` is stored under
    /// this node's name.
    fn check_identity(&self, view: &BucketView, registration: Option<&Registration>) -> Result<(), StartFailure> {
        self.check_same_cluster(view.uid)?;

        // Neither a damaged database, which has no identity, nor an empty log can be confused with another cluster's.
        let Some(database) = self.database else { return Ok(()) };
        if !self.binding.has_entries {
            return Ok(());
        }

        // A stopped cluster has no Primary to write a lost registration again. But its log in the bucket is complete,
        // and no vote depends on this database, so the node's own record of having registered there is enough.
        // The manifest shows the stop, because the registrations that `rules::is_cluster_stopped` needs may be lost.
        let has_no_voters = view.manifest.as_ref().is_some_and(|manifest| manifest.voters.is_empty());
        let is_member_of_stopped_cluster = has_no_voters && self.last_registered_in_this_bucket();
        // The destination of a move has only the registrations that the Primary knew of. Those include every member that an
        // operator has added, so a member of etcd mode that is missing there was removed.
        let is_member_of_moved_cluster = self.joins_by_itself && rules::is_own_destination(self.has_moved_here(view));
        let is_member = registration.is_some() || is_member_of_stopped_cluster || is_member_of_moved_cluster;

        // `check_same_cluster` has refused cluster identities that differ.
        let is_same_cluster = self.binding.uid.is_some() && view.uid.is_some();
        if is_same_cluster && is_member {
            return Ok(());
        }

        // The node may have had another name, or only its registration is gone.
        if view.names_database(database) {
            return Ok(());
        }

        let data_dir = self.data_dir.to_owned();
        let name = self.cluster_id.to_owned();
        Err(Refusal::UnknownDatabase { data_dir, store: self.store.location(), name }.into())
    }

    /// Refuses a bucket that is an incomplete or outdated copy. Only a database that has seen a log has anything to
    /// compare.
    async fn check_complete(&self, view: &BucketView) -> Result<(), StartFailure> {
        if self.binding.is_unused {
            self.check_not_partial_copy(view).await
        } else {
            self.check_not_moved_to_old_copy(view).await
        }
    }

    /// Refuses a bucket that has held a log, but has neither a manifest nor an elector lock. A bucket that still has
    /// the lock has merely lost its manifest.
    async fn check_not_partial_copy(&self, view: &BucketView) -> Result<(), StartFailure> {
        if view.manifest.is_some() {
            return Ok(());
        }

        // The lock is read last, because a cluster that is being created writes its lock before its log.
        let has_held_log = self.store.reach().is_some() || self.has_chunk(ChunkSeq(1)).await?;
        if has_held_log && self.store.read_lock().await?.is_none() {
            return Err(Refusal::IncompleteCopy { store: self.store.location() }.into());
        }
        Ok(())
    }

    /// Only the bucket in which the node last registered is refilled after a loss (R28). So a bucket at any other
    /// location must have the newest manifest and the last chunk that the database knows.
    async fn check_not_moved_to_old_copy(&self, view: &BucketView) -> Result<(), StartFailure> {
        if self.last_registered_in_this_bucket() {
            return Ok(());
        }

        // Without a record of the earlier location, nothing shows that the location has changed.
        let Some(cache) = self.cache else { return Ok(()) };

        // R31: the destination of a move begins without chunks.
        if self.has_moved_here(view) {
            return Ok(());
        }

        let Some(before) = cache.own().and_then(Registration::probed_location) else { return Ok(()) };

        let has_current_manifest =
            view.manifest.as_ref().is_some_and(|stored| position(stored) >= position(&cache.manifest));
        if has_current_manifest && self.has_chunk(self.binding.uploaded).await? {
            return Ok(());
        }
        Err(Refusal::MovedToOldCopy { store: self.store.location(), before }.into())
    }

    /// Whether the object log extends to this chunk. Chunks count from 1, so every log extends to 0.
    pub(super) async fn has_chunk(&self, seq: ChunkSeq) -> Result<bool, StartError> {
        Ok(seq.0 == 0 || self.log.anything_after(ChunkSeq(seq.0 - 1)).await?)
    }
}
