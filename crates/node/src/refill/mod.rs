//! Decides what a mismatch of the bucket means and, on the Primary, writes again what the bucket has lost (R19, R27, R28).
//!
//! The manifest comes last, because it lets every node use the bucket again. Its reach (R14) keeps a new cluster from starting
//! before the Primary's check of the bucket has added a snapshot. The destination of a move is filled in the same way (R31).

pub(crate) mod bucket_move;
pub(crate) mod moves;
mod rules;

use crate::cluster::manifest::convert::{from_stored, to_stored};
use crate::cluster::manifest::fetched::Fetched;
use crate::cluster::manifest::guard::{ClaimState, KnownBucket, Mismatch, position};
use crate::cluster::manifest::store::{ManifestStore, Swapped};
use crate::cluster::members::list::MemberList;
use crate::cluster::members::registrations::{self, Claim};
use crate::config::REQUEST_TIMEOUT;
use crate::error::{StartError, TaskError};
use crate::handle::Node;
use crate::host::random::nonce;
use crate::object_log::gap::Remains;
use netsy_api::destination::Destination;
use netsy_api::ids::Nonce;
use netsy_bucket::control::claim::Claim as BucketClaim;
use netsy_bucket::control::elections;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_bucket::control::reach::LogReach;
use netsy_bucket::log::ObjectLog;
use netsy_objects::probe::AccessCheck;
use netsy_objects::{Buckets, layout};
use netsy_protocol::manifest::Manifest;
use netsy_runtime::hold;
use parking_lot::Mutex;
use std::time::Duration;

const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// More than the versions of the manifest that a Primary can have missed. Older releases order manifests by version alone.
const VERSION_GAP: u64 = 1_000;

pub(crate) struct Refiller {
    pub(crate) node: Node,
    /// Unlike the node's own handles, these bypass the gate that blocks requests during a mismatch.
    buckets: Buckets,
    access: AccessCheck,
    /// The claim in whose bucket this node has been seen to have every permission.
    reached_claim: Mutex<Option<Nonce>>,
}

impl Refiller {
    pub(crate) fn new(node: Node, buckets: Buckets) -> Self {
        Self { node, buckets, access: AccessCheck::default(), reached_claim: Mutex::default() }
    }

    /// Compares and repairs the bucket whenever a loss is suspected, and repeatedly for as long as a mismatch or an error
    /// lasts.
    pub(crate) async fn run(self) {
        let guard = &self.node.components.registry.store.guard;
        let mut reported = None;
        loop {
            let loss_suspected = async {
                if guard.mismatch().is_none() {
                    guard.suspected.notified().await;
                }
            };
            hold::round("refill", loss_suspected).await;

            let outcome = self.attempt(&mut reported).await;
            self.node.components.refill_error.record(&outcome);
            if outcome.is_err() {
                guard.suspected.notify_one();
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Compares the bucket's manifest with what this node knows, and repairs what it may. During a mismatch, the guard
    /// blocks the node's other requests to the bucket (R19).
    ///
    /// `reported` holds the mismatch that was logged last, until that mismatch ends.
    async fn attempt(&self, reported: &mut Option<Mismatch>) -> Result<(), TaskError> {
        let node = &*self.node.components;
        let store = &node.registry.store;
        let bucket = ManifestStore::new(self.buckets.control.clone());

        // Nothing is expected where the bucket is the authority, instead of the voters' disks.
        let expected = store.known();
        let fetched = Fetched::read(&*bucket.bucket, layout::CLUSTER).await;
        node.driver.found_claim(fetched.as_ref().ok().and_then(moves::claim_of));
        let fetched = fetched?;
        bucket.accept(&fetched)?;
        let mismatch = self.find_mismatch(expected, &bucket, &fetched).await?;

        let mut repaired = Ok(());
        let previous_mismatch = std::mem::replace(reported, mismatch.clone());
        if let Some(mismatch) = &mismatch {
            // This also halts the node if a restored cluster has replaced its own.
            self.stop_using_bucket(mismatch, previous_mismatch.as_ref());
            let is_refilled = self.resolve(mismatch, &bucket, &fetched).await?;
            if !is_refilled {
                return Ok(());
            }
        } else if let Some((manifest, _)) = fetched.decoded()?
            && node.registry.is_registered()
        {
            let list = node.driver.adopt_member_list();

            // Without an expectation nothing was compared, and an operator may have put other objects into the bucket.
            // Registrations are then repaired only from a member list, and only under this cluster's current manifest.
            let is_current = manifest.cluster_uid() == store.cluster_uid()
                && store.newest().is_some_and(|newest| position(&manifest) >= position(&newest));
            let can_repair_from_list = list.has_members() && is_current;
            if expected.is_some() || can_repair_from_list {
                store.observe(&manifest);
                // This precedes unblocking the bucket, or an outdated registration would seem to displace this node.
                repaired = self.repair_registrations(&bucket, &list, previous_mismatch.is_some()).await;
            }
        }

        store.guard.set_mismatch(None, &store.describe());
        *reported = None;

        // The object log may have lost chunks too, so the Primary must check it.
        let mismatch_has_ended = mismatch.is_some() || previous_mismatch.is_some();
        if mismatch_has_ended {
            store.guard.damaged.notify_one();
        }
        Ok(repaired?)
    }

    /// How the manifest that was `fetched` from `bucket` contradicts what this node `expected`, or the cluster's moves.
    async fn find_mismatch(
        &self,
        expected: Option<KnownBucket>,
        bucket: &ManifestStore,
        fetched: &Fetched<ClusterManifest>,
    ) -> Result<Option<Mismatch>, TaskError> {
        let store = &self.node.components.registry.store;
        let Some(mismatch) = store.guard.judge(expected, fetched) else { return Ok(None) };

        // A bucket without a manifest may belong to a new cluster, which writes its identity first.
        if matches!(mismatch, Mismatch::Emptied | Mismatch::Corrupt)
            && let Some(bucket_identity) = bucket.read_identity().await?
            && Some(bucket_identity) != store.cluster_uid()
        {
            return Ok(Some(Mismatch::Unrelated(bucket_identity)));
        }

        // A bucket that the cluster has left stays as it is, whatever it loses.
        if mismatch.is_loss()
            && let Some(destination) = moves::left_for(store)
        {
            return Ok(Some(Mismatch::left_for(&destination)));
        }
        Ok(Some(mismatch))
    }

    /// Does what this node can about `mismatch`. Returns whether it has refilled the bucket, which is then usable again.
    async fn resolve(
        &self,
        mismatch: &Mismatch,
        bucket: &ManifestStore,
        fetched: &Fetched<ClusterManifest>,
    ) -> Result<bool, TaskError> {
        let node = &*self.node.components;
        match mismatch {
            Mismatch::Claimed(state) => {
                if let (ClaimState::Pending, Fetched::Claimed(claim, _)) = (state, fetched) {
                    self.request_move(claim).await?;
                }
                match moves::destination_to_fill(node, fetched) {
                    Some(destination) => self.refill(bucket, fetched, Some(&destination)).await,
                    None => Ok(false),
                }
            }
            Mismatch::Moved { is_marked: false, .. } => {
                moves::mark_old_bucket(node, bucket, fetched).await?;
                Ok(false)
            }
            _ if mismatch.is_loss() && self.has_registered_here() => self.refill(bucket, fetched, None).await,
            _ => Ok(false),
        }
    }

    /// R31: the cluster leaves its bucket only for a claim of its own, in a bucket that this node can use.
    async fn request_move(&self, claim: &BucketClaim) -> Result<(), TaskError> {
        let store = &self.node.components.registry.store;
        if Some(claim.cluster_uid) != store.cluster_uid() {
            return Ok(());
        }

        if *self.reached_claim.lock() != Some(claim.claim) {
            self.access.run(&*self.buckets.control).await?;
            *self.reached_claim.lock() = Some(claim.claim);
        }
        let requested = self.node.request_move(claim.destination(store.location())).await;
        requested.map_err(TaskError::Move)
    }

    /// R28: only the location in which a node last registered is refilled.
    fn has_registered_here(&self) -> bool {
        let node = &*self.node.components;
        node.registry.is_registered()
            || node.cache.current().is_some_and(|file| file.cache.is_from(&*self.buckets.control))
    }

    /// Blocks the node's requests to the bucket, and logs `mismatch` once. Halts the node if an operator has replaced
    /// its cluster with a restored cluster (R19).
    fn stop_using_bucket(&self, mismatch: &Mismatch, already_logged: Option<&Mismatch>) {
        let node = &*self.node.components;
        let store = &node.registry.store;
        store.guard.set_mismatch(Some(mismatch.clone()), &store.describe());
        node.bucket_checker.forget_checks();

        let problem = mismatch.explain(&store.describe());
        let is_logged = already_logged.is_some_and(|logged| logged.explain(&store.describe()) == problem);
        match mismatch {
            _ if is_logged => {}
            _ if mismatch.is_move() => tracing::warn!(event = "bucket_moved", %problem, "this node uses no bucket"),
            _ => tracing::error!(event = "bucket_mismatch", %problem, "the bucket is not as this node left it"),
        }

        if *mismatch == Mismatch::Replaced {
            node.driver.halt(problem);
        }
    }

    /// R27: each node writes its own registration again if the bucket has lost it. The Primary does so for all nodes,
    /// except in the attempt that directly follows a mismatch.
    async fn repair_registrations(
        &self,
        bucket: &ManifestStore,
        list: &MemberList,
        follows_mismatch: bool,
    ) -> Result<(), StartError> {
        let registry = &self.node.components.registry;
        let repairs_all = self.node.is_primary() && !follows_mismatch;
        let claim_for = |registration: &Registration| {
            let is_in_member_list = list.get(&registration.node_id).is_some();
            if !is_in_member_list && registry.store.lists_as_departed(registration) {
                // If the bucket has lost it since, the next listing shows that.
                None
            } else if repairs_all && is_in_member_list {
                // This claim also corrects a stored role or URL that differs from the list.
                Some(Claim::Record)
            } else if repairs_all || registry.is_own(registration) {
                Some(Claim::Start)
            } else {
                None
            }
        };

        registrations::repair(registry, bucket, claim_for).await
    }

    /// Writes the identity, the data key, the registrations and then the manifest to a bucket that has lost them. Only
    /// a Primary whose term the voters confirm may do so, and only if the bucket has no entry that it lacks (R28).
    ///
    /// `replaced` is what `bucket` has in place of the current manifest, and `moved_here` the move that has claimed it.
    /// Returns false if this node may not refill the bucket, or lost a race.
    async fn refill(
        &self,
        bucket: &ManifestStore,
        replaced: &Fetched<ClusterManifest>,
        moved_here: Option<&Destination>,
    ) -> Result<bool, TaskError> {
        let node = &*self.node.components;
        let store = &node.registry.store;
        let driver = &node.driver;

        let Some(term) = driver.role().primary().map(|primary| primary.term) else { return Ok(false) };
        let may_refill_in_term = driver.manifest_for_refill(term).is_some();
        if !may_refill_in_term {
            return Ok(false);
        }
        let Some(uid) = store.cluster_uid() else { return Ok(false) };

        if replaced.intact().is_some_and(ClusterManifest::allows_plaintext) {
            store.expect_plaintext();
        }
        let log = ObjectLog::new(store.keyring.attach(self.buckets.data.clone()), &node.config.cluster_id);
        let term_at = |index| driver.term_at(index);
        let remains = Remains::read(&log, &node.local.readers, (term, node.registry.me.session), &term_at).await?;

        // The mismatch blocks reads of the manifest, so only the voters can confirm leadership. No successor can then
        // have written what the bucket has lost.
        if rules::must_confirm_refill() {
            let confirmed = tokio::time::timeout(REQUEST_TIMEOUT, driver.begin_read()).await;
            confirmed.map_err(|_| TaskError::TimedOut(REQUEST_TIMEOUT))??;
        }

        // This node may have been deposed while it waited.
        let Some(leading) = driver.manifest_for_refill(term) else { return Ok(false) };
        if let Some(object_ahead) = remains.ahead {
            // The Primary steps down.
            driver.bucket_is_ahead(term, &object_ahead);
            return Ok(false);
        }

        // Without a manifest, another identity means that a new cluster has claimed the bucket.
        let has_other_identity = matches!(bucket.propose_identity(uid).await?, Swapped::Lost);
        if has_other_identity && replaced.intact().is_none() {
            return Ok(false);
        }

        // The new manifest follows the newer of this node's manifest and the bucket's.
        if let Some(newest) = store.newest() {
            bucket.observe(&newest);
        }
        bucket.bind(uid);
        let Some(newest) = bucket.newest() else { return Ok(false) };
        // There is no successor if that manifest shows that this Primary has been deposed.
        let Some(mut manifest) = successor(newest, leading)? else { return Ok(false) };
        if let Some(destination) = moved_here {
            manifest.set_moved_here(destination);
        }

        // R14: the manifest's record of how far the object log has reached never falls.
        let uploaded = node.local.uploaded();
        if let Some(reach) = store.reach() {
            reach.record(&mut manifest.extra);
        }
        LogReach::from(&uploaded).record(&mut manifest.extra);

        // Only a snapshot can stand in for the entries that stay in the old bucket.
        let has_entries = LogReach::of(&manifest.extra).is_some_and(|reach| reach.last_index.0 > 0);
        if moved_here.is_some() {
            manifest.set_awaits_snapshot(has_entries);
        }

        if let Some(data_key) = store.keyring.current_object() {
            // The write is create-only, because the bucket may have a newer wrapping of the key.
            data_key.write(&*self.buckets.control, None).await?;
        }
        if moved_here.is_some() {
            registrations::copy_all(&node.registry, bucket).await?;
        } else {
            registrations::repair(&node.registry, bucket, |_| Some(Claim::Record)).await?;
        }
        if matches!(bucket.swap(replaced.version(), &manifest).await?, Swapped::Lost) {
            return Ok(false);
        }

        if moved_here.is_some() {
            tracing::info!(event = "new_bucket_begun", "wrote the manifest to the new bucket; a snapshot follows");
            return Ok(true);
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

/// The manifest that a refill writes, given the `newest` manifest that the bucket is known to have held, and the
/// manifest with which this Primary is `leading`. `None` if the Primary has been deposed.
fn successor(newest: ClusterManifest, leading: Manifest) -> Result<Option<ClusterManifest>, StartError> {
    let known = from_stored(&newest);
    if known.term >= leading.term {
        // The manifest stays unchanged, so that a compare-and-swap that is in flight can be repeated (R10).
        let names_this_primary = known.term == leading.term && known.primary == leading.primary;
        return Ok(names_this_primary.then_some(newest));
    }

    // The voters elected this Primary, and no stored manifest has announced its term yet.
    let announced = Manifest {
        config_version: known.config_version.max(leading.config_version) + VERSION_GAP,
        nonce: nonce()?,
        previous: Some(known.primary),
        members: known.members,
        read_lease: known.read_lease,
        ..leading
    };

    let mut manifest = to_stored(&announced, newest.extra);
    manifest.raise_feature_level(FeatureLevel::MIN);
    elections::record(true, &mut manifest.extra);
    Ok(Some(manifest))
}
