//! Reads the bucket, and turns what it holds into the facts of a start (R11, R13). Nothing here changes the cluster.

use super::database::ClusterBinding;
use super::owner::OwnerCheck;
use super::plan::{Bucket, Disk, Facts, Owner, Registered};
use crate::api::membership::name_of;
use crate::cluster::cache::ClusterCache;
use crate::cluster::guard::{Mismatch, position};
use crate::cluster::manifest_store::ManifestStore;
use crate::cluster::registrations::keeps_name;
use crate::error::StartError;
use crate::lifecycle::rules;
use crate::lifecycle::settings::NodeSettings;
use crate::log::term_starts::TermStart;
use crate::refusal::{Refusal, StartFailure};
use futures::StreamExt;
use netsy_api::ids::{ChunkSeq, ClusterUid};
use netsy_api::log::Entry;
use netsy_localdb::Identity;
use netsy_objects::manifest::{ClusterManifest, Registration};
use netsy_objects::object_log::ObjectLog;
use netsy_objects::probe;
use netsy_objects::read::ReadError;
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::Instant;

/// How long a running Primary gets to upload the entries of a superseded database (R30).
const UPLOAD_WAIT: Duration = Duration::from_secs(5);

/// The bucket's control objects.
pub(super) struct BucketView {
    pub(super) manifest: Option<ClusterManifest>,
    pub(super) uid: Option<ClusterUid>,
    pub(super) registrations: Vec<Registration>,
}

impl BucketView {
    pub(super) async fn read(store: &ManifestStore) -> Result<Self, StartError> {
        let head = async { Ok((store.read().await?, store.read_identity().await?)) };
        let ((manifest, uid), registrations) = futures::try_join!(head, store.registrations())?;
        Ok(Self { manifest, uid, registrations })
    }
}

/// The facts of a start, and the failure that explains why they are not all in its favour.
pub(super) struct Findings {
    pub(super) facts: Facts,
    obstacle: Option<StartFailure>,
}

impl Findings {
    pub(super) fn new(disk: Disk) -> Self {
        let facts = Facts { disk, bucket: Bucket::Usable, registered: Registered::Current, owner: Owner::Unknown };
        Self { facts, obstacle: None }
    }

    /// Turns the failure of a step on `store` into a fact. Returns one that is about neither the bucket nor a member.
    pub(super) fn record(&mut self, failure: StartFailure, store: &ManifestStore) -> Result<(), StartFailure> {
        let facts = &mut self.facts;
        match (&failure, store.guard.mismatch()) {
            (StartFailure::Refused(refusal), _) => match **refusal {
                Refusal::Removed(_) => facts.registered = Registered::Removed,
                _ if refusal.has_remote_owner() => facts.owner = Owner::Remote,
                Refusal::NameInUse { .. } => facts.owner = Owner::Connected,
                _ => facts.bucket = Bucket::Wrong,
            },
            (StartFailure::Error(StartError::Behind), _) => facts.registered = Registered::Superseded,
            (StartFailure::Error(error), _) if !error.storage_is_out() && !error.is_failed_request() => {
                return Err(failure);
            }
            (_, Some(restored @ Mismatch::Replaced)) => {
                return self.record(Refusal::ClusterRestored(restored.explain(&store.describe())).into(), store);
            }
            (_, Some(_)) => facts.bucket = Bucket::Changed,
            (_, None) if failure.storage_is_out() => facts.bucket = Bucket::Silent,
            (_, None) => facts.bucket = Bucket::Refusing,
        }
        self.obstacle = Some(failure);
        Ok(())
    }

    /// The newest failure. There is none while the only doubt is about the owner.
    pub(super) fn into_obstacle(self) -> StartFailure {
        let doubt = "this node has not run here before, and no registered node of its cluster responds";
        self.obstacle.unwrap_or_else(|| StartError::Local(doubt.to_owned()).into())
    }
}

/// One process, its database and its bucket.
pub(super) struct Inquiry<'a> {
    pub(super) settings: &'a NodeSettings,
    pub(super) store: &'a ManifestStore,
    pub(super) log: ObjectLog,
    /// The cache beside the database, whichever node ID wrote it.
    pub(super) cache: Option<&'a ClusterCache>,
    /// `None` if the database is damaged.
    pub(super) identity: Option<Identity>,
    pub(super) binding: ClusterBinding,
    pub(super) term_starts: Vec<TermStart>,
}

impl Inquiry<'_> {
    /// Fills in `facts`, and fails at the first obstacle. The store is probed only once it is known to be the right one.
    pub(super) async fn gather(&self, view: &BucketView, facts: &mut Facts) -> Result<(), StartFailure> {
        let own = view.registrations.iter().find(|r| r.node_id == self.settings.config.node_id);
        self.check_identity(view, own)?;
        self.check_complete(view).await?;
        facts.registered = self.judge(own, view.manifest.as_ref())?;
        if facts.registered == Registered::Superseded {
            self.check_not_older().await?;
            let deadline = Instant::now() + UPLOAD_WAIT;
            while let Err(failure) = self.check_same_history(view).await {
                if !matches!(failure.refusal(), Some(Refusal::OnlyCopy { .. })) || Instant::now() >= deadline {
                    return Err(failure);
                }
                tokio::time::sleep(UPLOAD_WAIT / 10).await;
            }
        }
        let data = &**self.log.bucket();
        if self.cache.is_some_and(|cache| cache.is_from(&*self.store.bucket)) {
            probe::probe_conditions(data).await?
        } else {
            drop(probe::probe(data).await?)
        }
        if facts.owner == Owner::Unknown {
            facts.owner = OwnerCheck::of(self, view).ask(&view.registrations).await?;
        }
        // Voters that were declared lost must not elect among themselves while they wait for a challenge (R12).
        if facts.owner != Owner::Absent && self.binding.holds_delegation && self.was_declared_lost(view) {
            return Err(Refusal::DeclaredLost { store: self.store.location() }.into());
        }
        Ok(())
    }

    fn was_declared_lost(&self, view: &BucketView) -> bool {
        let recovered = |manifest: &ClusterManifest| manifest.recovered.map(|recovered| recovered.term);
        let known = self.cache.and_then(|cache| recovered(&cache.manifest));
        view.manifest.as_ref().and_then(recovered) > known && !self.holds_vote(view.manifest.as_ref())
    }

    /// R11: what the node's registration says about the database, given the voters in `manifest`.
    ///
    /// The boot counter is raised in the database first, so a database that is ahead of its registration only had an
    /// interrupted start. Another database's registration carries the counters of those that it replaced.
    pub(super) fn judge(
        &self,
        own: Option<&Registration>,
        manifest: Option<&ClusterManifest>,
    ) -> Result<Registered, StartFailure> {
        match (own, &self.identity) {
            (Some(own), _) if own.is_removed() => Err(Refusal::Removed(name_of(own)).into()),
            (Some(own), Some(identity)) if !identity.created => {
                let is_predecessor = self.cache.and_then(ClusterCache::own).is_some_and(|r| r.has_replaced(own));
                let is_backup = rules::is_backup(identity.incarnation, identity.boot_counter, own)
                    || own.may_hide(identity.incarnation) && !is_predecessor;
                let is_member = own.incarnation == identity.incarnation || self.holds_vote(manifest);
                Ok(if is_member && !is_backup { Registered::Current } else { Registered::Superseded })
            }
            _ => Ok(Registered::Current),
        }
    }

    /// Whether the database keeps its name against any other.
    pub(super) fn holds_vote(&self, manifest: Option<&ClusterManifest>) -> bool {
        let node = &self.settings.config.node_id;
        manifest.zip(self.identity.as_ref()).is_some_and(|(manifest, own)| keeps_name(manifest, node, own.incarnation))
    }

    /// R13: whether the database may run on the cluster with identity `found`.
    pub(super) fn check_uid(&self, found: Option<ClusterUid>) -> Result<(), StartFailure> {
        let config = &self.settings.config;
        match self.binding.uid.zip(found) {
            Some((own, found)) if own != found && !rules::fits_any_cluster(self.binding.is_unused) => {
                let data_dir = config.data_dir.clone();
                let name = config.cluster_id.clone();
                Err(Refusal::OtherCluster { data_dir, store: self.store.location(), name, own, found }.into())
            }
            _ => Ok(()),
        }
    }

    /// A database has entries only once it was registered. If the bucket does not know it, the entries of another cluster there
    /// may have the same indexes and terms, and each would take the other's for its own (R7).
    fn check_identity(&self, view: &BucketView, own: Option<&Registration>) -> Result<(), StartFailure> {
        self.check_uid(view.uid)?;
        let is_identified = self.binding.uid.is_some() && view.uid.is_some();
        let Some(identity) = &self.identity else { return Ok(()) };
        // The node may have had another name, or only its registration is gone.
        let voters = view.manifest.iter().flat_map(|manifest| manifest.voters.iter().chain(&manifest.kept));
        let mut named = voters.map(|voter| voter.incarnation).chain(view.registrations.iter().map(|r| r.incarnation));
        // Where no Primary is left to write it again, the bucket's log is complete, and no vote depends on this database.
        let is_stopped = view.manifest.as_ref().is_some_and(|manifest| manifest.voters.is_empty());
        let is_member =
            own.is_some() || is_stopped && self.cache.is_some_and(|cache| cache.is_from(&*self.store.bucket));
        if !self.binding.has_entries || is_identified && is_member || named.any(|one| one == identity.incarnation) {
            return Ok(());
        }
        let config = &self.settings.config;
        let data_dir = config.data_dir.clone();
        let name = config.cluster_id.clone();
        Err(Refusal::UnknownDatabase { data_dir, store: self.store.location(), name }.into())
    }

    async fn check_complete(&self, view: &BucketView) -> Result<(), StartFailure> {
        let store = self.store;
        if self.binding.is_unused {
            // A bucket without a manifest is unused or has lost only that object, unless the lock is missing too. The lock is
            // read last, because a cluster that is being created has its lock before its log.
            let is_partial = view.manifest.is_none()
                && (store.reach().is_some() || self.has_chunk(ChunkSeq(1)).await?)
                && store.read_lock().await?.is_none();
            return if is_partial { Err(Refusal::IncompleteCopy { store: store.location() }.into()) } else { Ok(()) };
        }
        // R28: only the bucket at the database's own location is refilled. Any other must have all that it knows of.
        let Some(cache) = self.cache.filter(|cache| !cache.is_from(&*store.bucket)) else { return Ok(()) };
        let Some(before) = cache.own().and_then(Registration::probed_location) else { return Ok(()) };
        let has_manifest = view.manifest.as_ref().is_some_and(|found| position(found) >= position(&cache.manifest));
        if has_manifest && self.has_chunk(self.binding.uploaded).await? {
            return Ok(());
        }
        Err(Refusal::MovedToOldCopy { store: store.location(), before }.into())
    }

    /// An old copy of the bucket has old registrations too, and must not make a current database look like a backup.
    async fn check_not_older(&self) -> Result<(), StartFailure> {
        let data_dir = self.settings.config.data_dir.clone();
        let uploaded = self.binding.uploaded;
        if self.has_chunk(uploaded).await? {
            Ok(())
        } else {
            Err(Refusal::OldCopy { data_dir, store: self.store.location(), uploaded }.into())
        }
    }

    /// R30: a database is quarantined only once the object log has the entries that it knows to be committed.
    async fn check_same_history(&self, view: &BucketView) -> Result<(), StartFailure> {
        let recovered = view.manifest.as_ref().and_then(|manifest| manifest.recovered).map(|recovered| recovered.term);
        let Some((committed, term)) = self.binding.not_uploaded.filter(|(_, term)| rules::must_keep(*term, recovered))
        else {
            return Ok(());
        };
        let after = self.binding.uploaded;
        // Garbage collection leaves nothing to compare an old backup with.
        let Ok(sources) = self.log.list(after).await?.plan(after, &HashSet::new()) else { return Ok(()) };
        // Terms never fall. The copies may also have elected the same terms as their originals (R22).
        let differs = |entry: &Entry| {
            let begins_otherwise = |own: &TermStart| own.index == entry.index && *own != TermStart::of(entry);
            entry.term > term
                || entry.index == committed && entry.term < term
                || self.term_starts.iter().any(begins_otherwise)
        };
        let data_dir = self.settings.config.data_dir.clone();
        let store = self.store.location();
        let mut pieces = self.log.read(sources);
        while let Some(piece) = pieces.next().await {
            let piece = match piece {
                Ok(piece) => piece,
                Err(ReadError::Store(error)) => return Err(error.into()),
                Err(_) => return Ok(()),
            };
            if let Some(other) = piece.entries.iter().find(|entry| entry.index <= committed && differs(entry)) {
                return Err(Refusal::OtherHistory { data_dir, store, committed, differs: other.index }.into());
            }
            if piece.entries.last().is_some_and(|entry| entry.index >= committed) {
                return Ok(());
            }
        }
        Err(Refusal::OnlyCopy { data_dir, store, committed }.into())
    }

    /// Whether the object log extends to this chunk.
    async fn has_chunk(&self, seq: ChunkSeq) -> Result<bool, StartError> {
        Ok(seq.0 == 0 || self.log.anything_after(ChunkSeq(seq.0 - 1)).await?)
    }
}
