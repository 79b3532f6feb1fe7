//! This node's view of the cluster: the manifest, the members and the peer connections.

pub(crate) mod announced_move;
pub(crate) mod conversion;
pub(crate) mod durability;
pub(crate) mod encryption;
pub(crate) mod founding;
pub(crate) mod identity;
pub(crate) mod manifest;
pub(crate) mod members;
pub(crate) mod peers;
pub(crate) mod recovery_token;
pub(crate) mod resumption;

use crate::cluster::identity::Identity;
use crate::cluster::manifest::store::ManifestStore;
use crate::cluster::members::Members;
use crate::cluster::members::list::MemberList;
use crate::config::NodeConfig;
use netsy_api::ids::{NodeId, Term};
use netsy_bucket::control::complete_until::CompleteUntil;
use netsy_bucket::control::durability::Durability;
use netsy_bucket::control::durability::StatedDurability;
use netsy_bucket::control::manifest::Registration;
use netsy_protocol::delegation::Elections;
use netsy_protocol::manifest::{Manifest, ProcessId, default_member_id};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// After a slow or failed read, the cached registrations are used for this long without another attempt.
const READ_RETRY_PAUSE: Duration = Duration::from_secs(10);
/// How many of the nodes that have left keep their registrations, and so can return with their disks.
pub(crate) const DEPARTED_NODES_KEPT: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits for the cluster to meet `condition`, and returns whether it did in time.
pub(crate) async fn wait_until(timeout: Duration, condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !condition() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    condition()
}

/// Identifies this process, and caches the newest manifest and registrations that it has read.
pub(crate) struct Registry {
    /// A term belongs to this process's session (R1), and a vote to its database's incarnation (R11).
    pub(crate) me: ProcessId,
    /// How often this database has been started.
    pub(crate) boot: AtomicU64,
    pub(crate) identity: Identity,
    pub(crate) store: ManifestStore,
    pub(crate) conversion: conversion::Conversion,
    pub(crate) moves: announced_move::Announcements,
    /// What the next write of the elector lock records.
    pub(crate) complete_until: Mutex<Option<CompleteUntil>>,
    /// The version of the manifest from which this node may resume a stopped cluster without the bucket (R21).
    pub(crate) resumes_from: Mutex<Option<u64>>,
    /// The manifest, a registration or a connection has changed, so the member list may lack a start.
    pub(crate) changed: Notify,
    /// More than [`DEPARTED_NODES_KEPT`] nodes have left.
    pub(crate) has_many_departed: Notify,
    /// What this node's own settings state.
    stated_durability: StatedDurability,
    /// The settings that the manifest must change to, while it is weaker than a member has stated.
    required_durability: watch::Sender<Option<Durability>>,
    /// The last term whose Primary has read the registrations because this node found the cluster too weak.
    pub(crate) durability_announced_in: Mutex<Option<Term>>,
    manifest: Mutex<Option<Arc<Manifest>>>,
    registrations: Mutex<Registrations>,
    /// Turns true when MemberRemove has removed this node.
    removed: watch::Sender<bool>,
}

#[derive(Default)]
struct Registrations {
    /// The last listing and the registrations that the bucket has lost, corrected by `list`.
    known: Arc<Vec<Registration>>,
    list: Arc<MemberList>,
    /// Built from `list` and `known` whenever either changes.
    members: Arc<Members>,
    /// The last registration of this node's database. It is kept even while the bucket and `known` lack it.
    own: Option<Registration>,
    read_at: Option<Instant>,
    failed_at: Option<Instant>,
}

impl Registry {
    pub(crate) fn new(
        config: &NodeConfig,
        stated_durability: StatedDurability,
        me: ProcessId,
        boot: u64,
        store: ManifestStore,
    ) -> Self {
        Self {
            me,
            boot: AtomicU64::new(boot),
            identity: Identity::new(config),
            store,
            conversion: Default::default(),
            moves: Default::default(),
            complete_until: Mutex::default(),
            resumes_from: Mutex::default(),
            changed: Notify::new(),
            has_many_departed: Notify::new(),
            stated_durability,
            required_durability: watch::Sender::default(),
            durability_announced_in: Mutex::default(),
            manifest: Mutex::default(),
            registrations: Mutex::default(),
            removed: watch::Sender::default(),
        }
    }

    pub(crate) fn boot(&self) -> u64 {
        self.boot.load(Ordering::Acquire)
    }

    /// False while this process runs from its disk alone, and has not checked its database against the bucket (R11).
    pub(crate) fn is_registered(&self) -> bool {
        self.store.guard.is_admitted()
    }

    /// The newest manifest observed.
    pub(crate) fn manifest(&self) -> Option<Arc<Manifest>> {
        self.manifest.lock().clone()
    }

    /// `replication.elections`, as the newest manifest has it. Decisions use [`ManifestStore::authority`].
    pub(crate) fn elections(&self) -> Elections {
        self.store.newest().as_ref().map_or(Elections::Bucket, manifest::convert::elections_of)
    }

    /// Caches `manifest`, unless the cached manifest is at least as new. Responses can arrive out of order.
    pub(crate) fn observe_manifest(&self, manifest: &Manifest) {
        let position = |manifest: &Manifest| (manifest.term, manifest.config_version);
        let mut newest = self.manifest.lock();
        let is_newer = newest.as_ref().is_none_or(|cached| position(cached) < position(manifest));
        if !is_newer {
            return;
        }

        if let Some(id) = manifest.members.get(&self.me.node_id) {
            self.identity.set_member_id(*id);
        }
        *newest = Some(Arc::new(manifest.clone()));
        drop(newest);
        self.on_change();
    }

    /// Call this after a change of the manifest or of the registrations, without holding the lock of either.
    fn on_change(&self) {
        // The result is computed under the channel's lock, so that an older result never replaces a newer one.
        self.required_durability.send_if_modified(|required| {
            let statements = self.stated_durabilities().into_iter().map(|(_, stated)| stated);
            let next = self.manifest().and_then(|manifest| durability::required(&manifest, statements));
            std::mem::replace(required, next) != next
        });
        self.changed.notify_one();
    }

    /// What the settings of each member state. A node that has left the cluster has no say.
    pub(crate) fn stated_durabilities(&self) -> Vec<(NodeId, StatedDurability)> {
        let registrations = self.known_registrations();
        let is_other_member = |node: &&Registration| {
            node.node_id != self.me.node_id && !node.stopped && !node.is_removed() && !node.is_lost()
        };

        let mut statements = vec![(self.me.node_id.clone(), self.stated_durability)];
        for member in registrations.iter().filter(is_other_member) {
            statements.push((member.node_id.clone(), member.stated_durability()));
        }
        statements
    }

    /// Holds the settings that the manifest must change to, while it is weaker than a member has stated.
    pub(crate) fn required_durability(&self) -> &watch::Sender<Option<Durability>> {
        &self.required_durability
    }

    /// Whether the manifest is weaker than a member has stated.
    pub(crate) fn lacks_durability(&self) -> bool {
        self.required_durability.borrow().is_some()
    }

    /// The newest version of the manifest under which this node may take part in a term that the bucket does not show.
    ///
    /// Such a term arises when the voters elect under a delegation (R17), or resume a stopped cluster from their disks
    /// (R21). `None` if this node can do neither.
    pub(crate) fn leads_under(&self) -> Option<u64> {
        let delegated = self.store.guard.delegated().map(|(_, version)| version);
        delegated.max(*self.resumes_from.lock())
    }

    /// A node's member id: the id in the manifest, or else the id that the node will be assigned.
    pub(crate) fn member_id(&self, node_id: &NodeId) -> u64 {
        let known = self.manifest().and_then(|manifest| manifest.members.get(node_id).copied());
        known.unwrap_or_else(|| default_member_id(&self.identity.cluster_name, node_id))
    }

    /// The applied member list.
    pub(crate) fn member_list(&self) -> Arc<MemberList> {
        self.registrations.lock().list.clone()
    }

    pub(crate) fn set_member_list(&self, list: MemberList) {
        let cached = &mut *self.registrations.lock();
        cached.list = Arc::new(list);
        cached.members = Arc::new(Members::new(&cached.list, &cached.known));
    }

    /// The members, according to the applied member list and the registrations last read. The engine reads the
    /// registrations at least every five minutes.
    pub(crate) fn members(&self) -> Arc<Members> {
        self.registrations.lock().members.clone()
    }

    /// One of the [`Self::known_registrations`].
    pub(crate) fn known_registration(&self, node: &NodeId) -> Option<Registration> {
        let registrations = self.known_registrations();
        registrations.iter().find(|known| known.node_id == *node).cloned()
    }

    /// The stored form of [`Self::members`], with tombstones and unlisted nodes. It is for callers that write a
    /// registration or a record, or that compare one with the bucket's.
    pub(crate) fn known_registrations(&self) -> Arc<Vec<Registration>> {
        self.registrations.lock().known.clone()
    }

    /// Whether `registration` names this node and its present database, from any start of that database.
    pub(crate) fn is_own(&self, registration: &Registration) -> bool {
        registration.node_id == self.me.node_id && registration.incarnation == self.me.incarnation
    }

    /// Whether `registration` is from the present start of this node's database. Each start raises the boot counter.
    pub(crate) fn is_this_start(&self, registration: &Registration) -> bool {
        self.is_own(registration) && registration.boot == self.boot()
    }

    pub(crate) fn own_registration(&self) -> Option<Registration> {
        self.registrations.lock().own.clone()
    }

    /// Whether this node runs in etcd mode.
    pub(crate) fn is_etcd_mode(&self) -> bool {
        self.members().is_etcd_member(&self.me.node_id)
    }

    /// Caches `registrations`, corrected by the member list. `is_listing` is true if they were just read from the bucket,
    /// and false if only the member list has changed.
    fn set_registrations(&self, mut registrations: Vec<Registration>, is_listing: bool) {
        let mut cached = self.registrations.lock();
        cached.list.correct(&mut registrations);

        // If the bucket has lost this database's registration, the earlier copy stays, so that it can be written again.
        if let Some(own_registration) = registrations.iter().find(|known| self.is_own(known)) {
            cached.own = Some(own_registration.clone());
        }

        let is_this_node_removed =
            registrations.iter().any(|known| known.node_id == self.me.node_id && known.is_removed());
        if is_this_node_removed {
            self.set_removed();
        }

        cached.known = Arc::new(registrations);
        cached.members = Arc::new(Members::new(&cached.list, &cached.known));
        if cached.members.left().count() > DEPARTED_NODES_KEPT {
            self.has_many_departed.notify_one();
        }
        if is_listing {
            cached.read_at = Some(Instant::now());
            cached.failed_at = None;
        }
        drop(cached);
        self.on_change();
    }

    pub(crate) fn set_removed(&self) {
        self.removed.send_replace(true);
    }

    /// Caches the registration of a known node's new process at once. The bucket may lose that registration before the
    /// next listing, and only a cached registration can be written again (R27).
    pub(crate) fn observe_start(&self, mut started: Registration) {
        let mut cached = self.registrations.lock();
        let Registrations { known, list, members, own, .. } = &mut *cached;

        // The committed member list overrides the role that a process claims.
        if let Some(record) = list.get(&started.node_id) {
            members::list::impose(record, &mut started);
        }
        if self.is_own(&started) {
            *own = Some(started.clone());
        }

        // Boot counters order only the starts of one database. Another database is superseded whatever its counter.
        let is_superseded = |cached: &Registration| {
            let is_other_database = cached.incarnation != started.incarnation;
            let is_earlier_start = cached.boot < started.boot;
            cached.node_id == started.node_id && (is_other_database || is_earlier_start)
        };
        if let Some(index) = known.iter().position(is_superseded) {
            Arc::make_mut(known)[index] = started;
            *members = Arc::new(Members::new(list, known));
            drop(cached);
            self.on_change();
        }
    }

    /// Whether the registrations are older than `age_max`, and no read has failed recently.
    pub(crate) fn should_read_registrations(&self, age_max: Duration) -> bool {
        let Registrations { read_at, failed_at, .. } = *self.registrations.lock();
        let is_stale = read_at.is_none_or(|at| at.elapsed() >= age_max);
        let has_failed_recently = failed_at.is_some_and(|at| at.elapsed() < READ_RETRY_PAUSE);
        is_stale && !has_failed_recently
    }

    /// Records that the read which started at `began` failed or timed out, unless another read has succeeded since.
    pub(crate) fn registrations_unavailable(&self, began: Instant) {
        let mut cached = self.registrations.lock();
        let has_succeeded_since = cached.read_at.is_some_and(|at| at >= began);
        if !has_succeeded_since {
            cached.failed_at = Some(Instant::now());
        }
    }

    /// Resolves once MemberRemove has removed this node.
    pub(crate) async fn removed(&self) {
        // The sender lives as long as `self`.
        let _ = self.removed.subscribe().wait_for(|removed| *removed).await;
    }
}
