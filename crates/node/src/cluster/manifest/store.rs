//! Reads and compare-and-swaps of `cluster.json` and the registrations (R1, R11).

use crate::cluster::manifest::authority::Authority;
use crate::cluster::manifest::fetched::{Fetched, with_key};
use crate::cluster::manifest::guard::{BucketGuard, KnownBucket, position};
use crate::error::{ManifestStoreError, StartError};
use crate::host::random::nonce;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use netsy_api::ids::{ClusterIdentity, NodeId, Session};
use netsy_bucket::control::encryption_state::EncryptionState;
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::identity::IdentityObject;
use netsy_bucket::control::manifest::{
    ClusterManifest, ElectorLock, Extra, JsonObject, ManifestError, Registration, SCHEMA_VERSION, Voter,
};
use netsy_bucket::control::process::bucket_location;
use netsy_bucket::control::reach::LogReach;
use netsy_bucket::encryption::{KeySettings, Keyring};
use netsy_mutants::{Mutant, is_mutant};
use netsy_objects::bucket::Tagged;
use netsy_objects::resolve::{Resolved, create_resolved, swap_resolved};
use netsy_objects::{Bucket, BucketError, Object, Version, layout};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

/// Registrations listed at a time.
const LIST_MAX: usize = 1000;
/// Registrations read at a time.
const READS_MAX: usize = 32;

/// The outcome of a compare-and-swap.
#[derive(Debug)]
pub(crate) enum Swapped {
    /// This write succeeded.
    Won(Version),
    /// Another write came first. The caller must read again.
    Lost,
}

/// What a read of the manifest is compared with (R19).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Expected {
    /// What an earlier process knew, if anything.
    Fixed(Option<KnownBucket>),
    /// What this process has learned.
    Newest,
}

/// The small control objects, which are written only by compare-and-swap.
pub(crate) struct ManifestStore {
    pub(crate) bucket: Arc<dyn Bucket>,
    /// The highest level that this node accepts.
    pub(crate) feature_level_max: FeatureLevel,
    /// The highest level of any manifest read or written, and at least [`FeatureLevel::MIN`].
    level_seen: AtomicU32,
    /// The level for the next manifest that this node writes.
    level_approved: AtomicU32,
    /// The process that registers through this store.
    pub(crate) session: Session,
    newest: Mutex<Option<ClusterManifest>>,
    pub(crate) expected: Expected,
    /// Learns of every read that is not as `expected`.
    pub(crate) guard: Arc<BucketGuard>,
    /// The last listing of the registrations that came from the expected bucket.
    listed: Mutex<Vec<Registration>>,
    /// The registrations of nodes that have stopped or were removed, each with its tag in the listing that led to the read.
    departed: Mutex<BTreeMap<NodeId, (String, Registration)>>,
    /// The nodes whose registrations could not be decoded at the last read.
    unreadable: Mutex<BTreeSet<NodeId>>,
    /// Once set, every manifest written carries this identity, and a manifest with another identity is an error.
    cluster_uid: OnceLock<ClusterIdentity>,
    /// The furthest reach in any manifest, lock or registration read.
    reach: Mutex<Option<LogReach>>,
    /// This process has seen a snapshot in a bucket whose manifest awaited its first.
    has_seen_first_snapshot: AtomicBool,
    /// The keyring's current key follows the newest manifest.
    pub(crate) keyring: Arc<Keyring>,
    /// Held while [`Self::propose_encryption`]'s result lives.
    pub(crate) encryption_change: tokio::sync::Mutex<()>,
    proposed_encryption: Mutex<Option<EncryptionChange>>,
    /// What each write of the manifest records about who sets `copies_min`. `None` leaves that as it is.
    proposed_copies_min_automatic: Mutex<Option<bool>>,
}

/// A change that each write of the manifest includes, until this is dropped.
pub(crate) struct ProposedChange<'a, T>(&'a Mutex<Option<T>>);

impl<'a, T> ProposedChange<'a, T> {
    fn new(slot: &'a Mutex<Option<T>>, change: T) -> Self {
        *slot.lock() = Some(change);
        Self(slot)
    }
}

impl<T> Drop for ProposedChange<'_, T> {
    fn drop(&mut self) {
        *self.0.lock() = None;
    }
}

/// The state to replace, and its replacement.
type EncryptionChange = (Option<EncryptionState>, EncryptionState);

impl ManifestStore {
    pub(crate) fn new(bucket: Arc<dyn Bucket>) -> Self {
        let min = || AtomicU32::new(FeatureLevel::MIN.0);
        Self {
            keyring: Keyring::new(KeySettings::default(), bucket.clone()),
            encryption_change: Default::default(),
            proposed_encryption: Mutex::default(),
            proposed_copies_min_automatic: Mutex::default(),
            bucket,
            feature_level_max: FeatureLevel::MAX,
            level_seen: min(),
            level_approved: min(),
            session: Session(0),
            newest: Mutex::default(),
            expected: Expected::Fixed(None),
            guard: Arc::default(),
            listed: Mutex::default(),
            departed: Mutex::default(),
            unreadable: Mutex::default(),
            cluster_uid: OnceLock::new(),
            reach: Mutex::default(),
            has_seen_first_snapshot: AtomicBool::new(false),
        }
    }

    /// For a node's process that keeps its cluster from rising above `level`.
    pub(crate) fn for_process(bucket: Arc<dyn Bucket>, session: Session, level: FeatureLevel) -> Self {
        Self { session, feature_level_max: level.max(FeatureLevel::MIN), ..Self::new(bucket) }
    }

    /// The cluster's level, which decides the format of everything that this node writes.
    pub(crate) fn feature_level(&self) -> FeatureLevel {
        FeatureLevel(self.level_seen.load(Ordering::Relaxed))
    }

    /// Every member accepts `level`: until the next call, a write of the manifest raises the cluster to it.
    pub(crate) fn approve_feature_level(&self, level: FeatureLevel) {
        self.level_approved.store(level.0, Ordering::Relaxed);
    }

    /// Uses `keyring` instead of a keyring without wrapping keys.
    pub(crate) fn with_keyring(self, keyring: Arc<Keyring>) -> Self {
        Self { keyring, ..self }
    }

    /// Reports to `guard` a bucket that lacks what is `known`.
    pub(crate) fn guarded(self, guard: Arc<BucketGuard>, known: Option<KnownBucket>) -> Self {
        Self { guard, expected: Expected::Fixed(known), ..self }
    }

    /// Who is in charge, according to the newest manifest and this node's delegation.
    pub(crate) fn authority(&self) -> Authority {
        let holds_delegation = self.guard.delegated().is_some();
        Authority::of(self.newest.lock().as_ref(), holds_delegation)
    }

    /// What the bucket is known to have held, against which a read of the manifest reveals a rollback (R19). `None` if no
    /// manifest is known, or if the bucket and not the voters' disks is the cluster's authority.
    pub(crate) fn known(&self) -> Option<KnownBucket> {
        match self.expected {
            Expected::Fixed(known) => known,
            Expected::Newest => {
                let delegated = self.guard.delegated();
                let newest = self.newest.lock();
                let known = KnownBucket::of(newest.as_ref()?, delegated)?;
                Some(KnownBucket { uid: self.cluster_uid(), ..known })
            }
        }
    }

    pub(crate) fn encryption(&self) -> Option<EncryptionState> {
        self.newest.lock().as_ref()?.encryption()
    }

    /// While the result lives, a write of the manifest replaces the present encryption state with `wanted`. If the state has
    /// changed by then, the write leaves it as it is.
    pub(crate) fn propose_encryption(&self, wanted: EncryptionState) -> ProposedChange<'_, EncryptionChange> {
        ProposedChange::new(&self.proposed_encryption, (self.encryption(), wanted))
    }

    /// Whether `copies_min` follows the number of members, according to the newest manifest.
    pub(crate) fn is_copies_min_automatic(&self) -> bool {
        self.newest.lock().as_ref().is_some_and(ClusterManifest::is_copies_min_automatic)
    }

    /// While the result lives, a write of the manifest records whether `copies_min` follows the number of members.
    pub(crate) fn propose_copies_min_automatic(&self, is_automatic: bool) -> ProposedChange<'_, bool> {
        ProposedChange::new(&self.proposed_copies_min_automatic, is_automatic)
    }

    pub(crate) fn describe(&self) -> String {
        self.bucket.describe()
    }

    /// Like [`Self::describe`], with the endpoint. Two services can have buckets of the same name.
    pub(crate) fn location(&self) -> String {
        bucket_location(self.describe(), &self.bucket.endpoint())
    }

    /// The identity that this node's database is bound to.
    pub(crate) fn cluster_uid(&self) -> Option<ClusterIdentity> {
        self.cluster_uid.get().copied()
    }

    pub(crate) fn bind(&self, uid: ClusterIdentity) {
        self.cluster_uid.get_or_init(|| uid);
    }

    /// The identity of the cluster in the bucket, according to the last manifest read or else `identity.json`.
    pub(crate) async fn read_identity(&self) -> Result<Option<ClusterIdentity>, ManifestStoreError> {
        if let Some(uid) = self.newest().and_then(|manifest| manifest.cluster_uid()) {
            return Ok(Some(uid));
        }
        let stored = self.get::<IdentityObject>(layout::IDENTITY).await?;
        Ok(stored.map(|(identity, _)| identity.cluster_uid))
    }

    /// Creates `identity.json`, unless another node has.
    pub(crate) async fn propose_identity(&self, uid: ClusterIdentity) -> Result<Swapped, ManifestStoreError> {
        let is_mine = |stored: &IdentityObject| stored.cluster_uid == uid;
        self.put(layout::IDENTITY, None, &IdentityObject::new(uid), is_mine).await
    }

    /// How far the object log is known to have reached.
    pub(crate) fn reach(&self) -> Option<LogReach> {
        *self.reach.lock()
    }

    /// Raises [`Self::reach`] to the end of the object log that a control object records in its `fields`.
    fn observe_object_log_end(&self, fields: &Extra) {
        let mut known = self.reach.lock();
        *known = (*known).max(LogReach::of(fields));
    }

    /// Learns from a manifest that was read or written, and caches it unless the cached manifest is at least as new.
    pub(crate) fn observe(&self, manifest: &ClusterManifest) {
        self.observe_object_log_end(&manifest.extra);
        self.level_seen.fetch_max(manifest.feature_level().0, Ordering::Relaxed);

        let mut newest = self.newest.lock();
        let is_newer = newest.as_ref().is_none_or(|cached| position(cached) < position(manifest));
        if !is_newer {
            // A refill of a rolled-back bucket keeps the manifest's position.
            let is_as_new = newest.as_ref().is_some_and(|cached| position(cached) == position(manifest));
            drop(newest);
            if is_as_new && manifest.allows_plaintext() {
                self.expect_plaintext();
            }
            return;
        }

        let is_first_seen = newest.is_none();
        if let Some(state) = manifest.encryption() {
            self.keyring.set_current(state.key);
            self.keyring.expect(state);
        } else if is_first_seen {
            // This node may have chosen a key for a new cluster, which another node then created without encryption.
            self.keyring.abandon();
        }

        // Once encryption is on, no later manifest turns it off.
        let mut manifest = manifest.clone();
        if let Some(earlier) = newest.as_ref().and_then(ClusterManifest::encryption) {
            self.keep_encrypting(&mut manifest, earlier);
        }
        *newest = Some(manifest);
    }

    /// Records that the bucket may hold plaintext again, because it was rolled back to a time when it did.
    pub(crate) fn expect_plaintext(&self) {
        let mut newest = self.newest.lock();
        let Some(manifest) = newest.as_mut() else { return };
        let Some(earlier) = manifest.encryption() else { return };
        self.allow_plaintext(manifest, earlier);
    }

    /// Changes `manifest` and the keyring together, so that they agree on whether plaintext may be read.
    fn allow_plaintext(&self, manifest: &mut ClusterManifest, earlier: EncryptionState) {
        let state = EncryptionState { plaintext_remains: true, ..earlier };
        manifest.set_encryption(state);
        self.keyring.expect(state);
    }

    /// Applies what an earlier process knew of the encryption to the newest manifest.
    pub(crate) fn recall_encryption(&self, earlier: EncryptionState) {
        if let Some(manifest) = self.newest.lock().as_mut() {
            self.keep_encrypting(manifest, earlier);
        }
    }

    /// No manifest turns encryption off: a `manifest` without encryption gets the `earlier` key, which the next write of the
    /// manifest records again.
    fn keep_encrypting(&self, manifest: &mut ClusterManifest, earlier: EncryptionState) {
        if manifest.encryption().is_some() {
            return;
        }

        // Other nodes may have written plaintext meanwhile.
        self.allow_plaintext(manifest, earlier);
        self.keyring.set_current(earlier.key);
        tracing::warn!(
            event = "encryption_kept",
            key = %earlier.key,
            "cluster.json no longer turns encryption on; this node continues to encrypt"
        );
    }

    /// The newest manifest read or written.
    pub(crate) fn newest(&self) -> Option<ClusterManifest> {
        self.newest.lock().clone()
    }

    /// The number of the move that led to the [newest](Self::newest) manifest's bucket, or 0 (R31).
    pub(crate) fn moves(&self) -> u64 {
        self.newest.lock().as_ref().map_or(0, ClusterManifest::moves)
    }

    /// Whether the cluster has moved to this bucket, and its first snapshot may be yet to come (R31). Until then, the bucket
    /// lacks the log and has lost nothing.
    pub(crate) fn awaits_snapshot(&self) -> bool {
        let is_recorded = self.newest.lock().as_ref().is_some_and(ClusterManifest::awaits_snapshot);
        // A node may begin to use the new bucket before it has adopted that bucket's manifest.
        let is_unknown = self.guard.destination().is_some_and(|destination| destination.number > self.moves());
        (is_recorded || is_unknown) && !self.has_seen_first_snapshot.load(Ordering::Relaxed)
    }

    /// Ends [`Self::awaits_snapshot`]. The next write of the manifest records that.
    pub(crate) fn observe_first_snapshot(&self) {
        self.has_seen_first_snapshot.store(true, Ordering::Relaxed);
    }

    /// The voters of the [newest](Self::newest) manifest.
    pub(crate) fn voters(&self) -> Vec<Voter> {
        self.newest().map(|manifest| manifest.voters).unwrap_or_default()
    }

    /// Reads the manifest; `None` if the bucket has none.
    pub(crate) async fn read(&self) -> Result<Option<ClusterManifest>, ManifestStoreError> {
        Ok(self.read_versioned().await?.map(|(manifest, _)| manifest))
    }

    /// Reads the manifest with its version for a compare-and-swap. `None` if the bucket has no manifest.
    ///
    /// Fails if the manifest is another cluster's. Where the voters' disks are the authority, a bucket that was emptied,
    /// rolled back or replaced counts as unavailable (R19). So does one that the cluster has left or not filled yet (R31).
    pub(crate) async fn read_versioned(&self) -> Result<Option<(ClusterManifest, Version)>, ManifestStoreError> {
        self.fetch().await?.decoded()
    }

    /// Like [`Self::read_versioned`], for a caller to which a corrupt manifest is no error.
    pub(crate) async fn fetch(&self) -> Result<Fetched<ClusterManifest>, ManifestStoreError> {
        // Taken before the read: a newer manifest that is observed meanwhile would make the result look like a rollback.
        let known = self.known();
        let fetched = Fetched::read(&*self.bucket, layout::CLUSTER).await?;

        if let Some(mismatch) = self.guard.judge(known, &fetched) {
            let problem = mismatch.explain(&self.describe());

            // The first mismatch blocks further requests, and wakes the task that refills the bucket.
            if self.guard.mismatch().is_none() {
                self.guard.set_mismatch(Some(mismatch), &self.describe());
                self.guard.suspected.notify_one();
            }
            return Err(BucketError::unavailable("get", layout::CLUSTER, problem).into());
        }

        self.accept(&fetched)?;
        Ok(fetched)
    }

    /// Learns from a manifest that was read. Fails if it is another cluster's.
    pub(crate) fn accept(&self, fetched: &Fetched<ClusterManifest>) -> Result<(), ManifestStoreError> {
        let Some(manifest) = fetched.intact() else { return Ok(()) };
        if let Some(stored_identity) = manifest.cluster_uid()
            && let Some(own_identity) = self.cluster_uid()
            && stored_identity != own_identity
        {
            let why = format!(
                "it belongs to the cluster with identity {stored_identity}, and this node to the one with identity {own_identity}: \
                 put this cluster's objects back, or see \"When the bucket is gone\" in docs/disasters.md"
            );
            return Err(with_key(layout::CLUSTER, ManifestError::Invalid(why)).into());
        }

        self.observe(manifest);
        Ok(())
    }

    /// Reads a node's registration. R24: a registration that cannot be decoded counts as missing, so that no damaged object
    /// keeps a node from starting.
    pub(crate) async fn registration(
        &self,
        node: &NodeId,
    ) -> Result<Option<(Registration, Version)>, ManifestStoreError> {
        // A later listing must not return an earlier registration than this read.
        self.departed.lock().remove(node);

        match self.get::<Registration>(&layout::node(node)).await {
            Err(ManifestStoreError::Invalid(ManifestError::Invalid(error))) if skips_damaged_registration() => {
                let is_newly_unreadable = self.unreadable.lock().insert(node.clone());
                if is_newly_unreadable {
                    tracing::warn!(event = "registration_ignored", %error, "ignoring a registration; its node will write it again");
                }
                Ok(None)
            }
            result => {
                self.unreadable.lock().remove(node);
                let stored = result?;
                if let Some((registration, _)) = &stored {
                    self.observe_object_log_end(&registration.extra);
                }
                Ok(stored)
            }
        }
    }

    /// Writes `manifest` if the stored version is `expected`. With `None`, the write is create-only.
    pub(crate) async fn swap(
        &self,
        expected: Option<&Version>,
        manifest: &ClusterManifest,
    ) -> Result<Swapped, ManifestStoreError> {
        let approved = FeatureLevel(self.level_approved.load(Ordering::Relaxed));
        let mut manifest = manifest.clone();
        manifest.raise_feature_level(self.feature_level().max(approved));
        if let Some(uid) = self.cluster_uid() {
            manifest.set_cluster_uid(uid);
        }

        // The caller's copy may predate a change of the encryption, so the state comes from the newest manifest, which a
        // successful swap replaces. A proposed change applies only to the state for which it was proposed.
        let present = self.encryption();
        let encryption = match *self.proposed_encryption.lock() {
            Some((replaced, wanted)) if replaced == present => Some(wanted),
            _ => present,
        };
        if let Some(state) = encryption {
            manifest.set_encryption(state);
        }

        // The caller's copy may also predate a change of who sets `copies_min`.
        let proposed = *self.proposed_copies_min_automatic.lock();
        manifest.set_copies_min_automatic(proposed.unwrap_or_else(|| self.is_copies_min_automatic()));

        if self.has_seen_first_snapshot.load(Ordering::Relaxed) {
            manifest.set_awaits_snapshot(false);
        }

        // After a conflict or an unknown outcome, the stored manifest's nonce shows whether this write took effect.
        let is_this_write = |stored: &ClusterManifest| {
            let identities = stored.cluster_uid().zip(manifest.cluster_uid());
            let is_other_cluster =
                identities.is_some_and(|(stored_identity, own_identity)| stored_identity != own_identity);
            if !is_other_cluster {
                // An earlier attempt at this write may have carried a higher feature level, which this node must learn.
                self.observe(stored);
            }
            stored.nonce == manifest.nonce
        };
        let swapped = self.put(layout::CLUSTER, expected, &manifest, is_this_write).await?;
        if matches!(swapped, Swapped::Won(_)) {
            self.observe(&manifest);
        }
        Ok(swapped)
    }

    /// Writes `registration` if the stored version is `expected`. With `None`, the stored registration must be missing, or be
    /// undecodable, which counts as missing.
    pub(crate) async fn swap_registration(
        &self,
        expected: Option<&Version>,
        registration: &Registration,
    ) -> Result<Swapped, ManifestStoreError> {
        let key = layout::node(&registration.node_id);
        let registration = Registration { schema_version: SCHEMA_VERSION, ..registration.clone() };

        // A damaged object would make a create-only write fail, so the write expects that object's version instead.
        let is_damaged =
            |object: &Object| matches!(Registration::from_json(&object.bytes), Err(ManifestError::Invalid(_)));
        let may_be_damaged = expected.is_none() && self.unreadable.lock().contains(&registration.node_id);
        let damaged = if may_be_damaged { self.bucket.get(&key).await?.filter(is_damaged) } else { None };
        let expected = expected.or(damaged.as_ref().map(|object| &object.version));

        // Marking a registration as stopped keeps its nonce, so the nonce alone does not identify this write.
        let is_mine =
            |stored: &Registration| stored.nonce == registration.nonce && stored.stopped == registration.stopped;
        self.put(&key, expected, &registration, is_mine).await
    }

    pub(crate) async fn read_lock(&self) -> Result<Option<(ElectorLock, Version)>, ManifestStoreError> {
        let stored = self.get::<ElectorLock>(layout::ELECTOR).await?;
        if let Some((lock, _)) = &stored {
            self.observe_object_log_end(&lock.extra);
        }
        Ok(stored)
    }

    /// Writes the elector lock if the stored version is `expected`. With `None`, the write is create-only.
    pub(crate) async fn swap_lock(
        &self,
        expected: Option<&Version>,
        lock: &ElectorLock,
    ) -> Result<Swapped, ManifestStoreError> {
        let nonce = lock.nonce;
        self.put(layout::ELECTOR, expected, lock, move |stored: &ElectorLock| stored.nonce == nonce).await
    }

    /// Reads all registrations, skipping any that is deleted after the listing.
    pub(crate) async fn registrations(&self) -> Result<Vec<Registration>, ManifestStoreError> {
        let listing = self.list_registrations().await?;
        let is_unchanged = *self.listed.lock() == listing;
        if is_unchanged {
            return Ok(listing);
        }

        // A changed listing may come from a bucket that was rolled back or replaced, which only the manifest shows. Where a
        // running node compares the bucket with the newest manifest that it knows (R19), the read then fails.
        let compares_bucket = matches!(self.expected, Expected::Newest) && self.known().is_some();
        if compares_bucket {
            self.read().await?;
        }

        self.listed.lock().clone_from(&listing);
        Ok(listing)
    }

    /// Lists the registrations page by page and reads them. Skips those that have vanished or cannot be decoded.
    async fn list_registrations(&self) -> Result<Vec<Registration>, ManifestStoreError> {
        let mut registrations = Vec::new();
        let mut after: Option<String> = None;
        loop {
            let page = self.bucket.list_tagged(layout::NODES, after.as_deref(), LIST_MAX).await?;
            let node_and_tag = |(object, tag): &Tagged| Some((layout::parse_node(&object.key)?, tag.clone()));
            let nodes: Vec<_> = page.iter().filter_map(node_and_tag).collect();
            let reads = futures::stream::iter(nodes).map(|(node, tag)| self.listed_registration(node, tag));
            let read: Vec<_> = reads.buffered(READS_MAX).try_collect().await?;
            registrations.extend(read.into_iter().flatten());

            let may_have_more = page.len() >= LIST_MAX;
            match page.last() {
                Some((last, _)) if may_have_more => after = Some(last.key.clone()),
                _ => break,
            }
        }

        let listed: BTreeSet<_> = registrations.iter().map(|registration| &registration.node_id).collect();
        self.departed.lock().retain(|node, _| listed.contains(node));
        Ok(registrations)
    }

    /// The registration that a listing has shown with this `tag`. The bucket keeps those of recently departed nodes for R11, so they
    /// are read again only once their tag changes.
    async fn listed_registration(
        &self,
        node: NodeId,
        tag: Option<String>,
    ) -> Result<Option<Registration>, ManifestStoreError> {
        if let Some((known_tag, known)) = self.departed.lock().get(&node)
            && is_unchanged(known_tag, tag.as_deref())
        {
            return Ok(Some(known.clone()));
        }

        let Some((registration, _)) = self.registration(&node).await? else { return Ok(None) };
        let has_departed = registration.stopped || registration.is_removed();
        if has_departed && let Some(tag) = tag {
            self.departed.lock().insert(node, (tag, registration.clone()));
        }
        Ok(Some(registration))
    }

    /// Whether the last listing had exactly this registration, and its node has departed.
    pub(crate) fn lists_as_departed(&self, registration: &Registration) -> bool {
        self.departed.lock().get(&registration.node_id).is_some_and(|(_, listed)| listed == registration)
    }

    /// Applies `change` to a node's registration, and retries a lost compare-and-swap. Writes nothing if the registration is
    /// missing, or `change` leaves it as it is.
    pub(crate) async fn amend(&self, node: &NodeId, change: impl Fn(&mut Registration)) -> Result<(), StartError> {
        while let Some((stored, version)) = self.registration(node).await? {
            let mut changed = stored.clone();
            change(&mut changed);
            if changed == stored {
                break;
            }

            changed.nonce = nonce()?;
            if let Swapped::Won(_) = self.swap_registration(Some(&version), &changed).await? {
                break;
            }
        }
        Ok(())
    }

    pub(crate) async fn delete_registrations(&self, nodes: &[NodeId]) -> Result<(), ManifestStoreError> {
        let object_keys: Vec<_> = nodes.iter().map(layout::node).collect();
        Ok(self.bucket.delete_many(&object_keys).await?)
    }

    /// Reads and decodes an object. `None` if the object does not exist.
    async fn get<T: JsonObject>(&self, key: &str) -> Result<Option<(T, Version)>, ManifestStoreError> {
        Fetched::read(&*self.bucket, key).await?.decoded()
    }

    /// Writes `object` if the stored version is `expected`, or creates it if that is `None`. After a conflict or an unknown
    /// outcome, `is_this_write` decides from the stored object whether the write took effect.
    async fn put<T: JsonObject>(
        &self,
        key: &str,
        expected: Option<&Version>,
        object: &T,
        is_this_write: impl Fn(&T) -> bool + Send + Sync,
    ) -> Result<Swapped, ManifestStoreError> {
        let bytes = Bytes::from(object.to_json()?);
        let is_mine = |stored: &[u8]| T::from_json(stored).is_ok_and(|stored| is_this_write(&stored));
        let resolved = match expected {
            None => create_resolved(&*self.bucket, key, bytes, &is_mine).await?,
            Some(_) => swap_resolved(&*self.bucket, key, expected, bytes, &is_mine).await?,
        };

        Ok(match resolved {
            Resolved::Mine(version) => Swapped::Won(version),
            Resolved::Theirs(_) | Resolved::Missing => Swapped::Lost,
        })
    }
}

/// R24: a registration that cannot be decoded counts as missing.
fn skips_damaged_registration() -> bool {
    !is_mutant(Mutant::DamagedRegistrationStops)
}

/// R27: a departed node's registration is read again once a listing shows another tag, or none.
fn is_unchanged(known_tag: &str, listed_tag: Option<&str>) -> bool {
    listed_tag == Some(known_tag) || is_mutant(Mutant::DepartedNodeNeverReturns)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::registration;
    use netsy_objects::calls::{CallOutcome, ObjectKind};

    #[tokio::test]
    async fn a_departed_nodes_registration_is_read_again_only_after_it_has_changed() {
        let directory = tempfile::tempdir().expect("a directory");
        let buckets = crate::test_nodes::buckets(directory.path()).await;
        let [reader, writer] = [(); 2].map(|()| ManifestStore::new(buckets.control.clone()));
        let requests = || buckets.metrics.of(ObjectKind::Node).reads.count_of(CallOutcome::Success);
        let list = async || {
            let before = requests();
            let listing = reader.registrations().await.expect("listed");
            (listing.iter().map(|listed| listed.stopped).collect::<Vec<_>>(), requests() - before)
        };

        let departed = Registration { stopped: true, ..registration(1, 1) };
        writer.swap_registration(None, &departed).await.expect("written");
        assert_eq!(list().await, (vec![true], 2));
        assert_eq!(list().await, (vec![true], 1), "only the listing");

        writer.amend(&departed.node_id, |returned| returned.stopped = false).await.expect("written");
        assert_eq!(list().await, (vec![false], 2));
        assert_eq!(list().await, (vec![false], 2));
    }
}
