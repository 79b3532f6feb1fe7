//! A running node.

use crate::background;
use crate::chronicle::Chronicle;
use crate::compactions::Compactions;
use crate::config::NodeConfig;
use crate::driver::Driver;
use crate::error::{NodeError, Unavailable};
use crate::follower::Follower;
use crate::history::StoreHistory;
use crate::integrity::Integrity;
use crate::log_thread::{LogThread, LogWork};
use crate::manifest_store::ManifestStore;
use crate::membership::MemberState;
use crate::metrics::{Metrics, StoreMetrics};
use crate::net::Forwarded;
use crate::primary::Primary;
use crate::publisher::Room;
use crate::quota;
use crate::response_budget::{POOL_BYTES_MIN, Reservation, ResponseBudget};
use crate::shared::SharedStore;
use crate::snapshotter;
use crate::start::StartError;
use crate::watch::{WatchHub, WatchOptions};
use crate::write_time::WriteTime;
use crate::writer::{Answer, Change, Proposal, Written};
use netsy_api::ids::{Incarnation, LogIndex, NodeId, Revision, Session, Term};
use netsy_localdb as localdb;
use netsy_mvcc::auth::{AuthError, Caller};
use netsy_mvcc::{ResultEstimate, Store, WriteRequest};
use netsy_objects::Bucket;
use netsy_objects::manifest::Registration;
use netsy_objects::object_log::{LogPoint, ObjectLog};
use netsy_peer::Peers;
use netsy_protocol::engine::Engine;
use netsy_protocol::manifest::{Manifest, usual_member_id};
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex as AsyncMutex, Semaphore, watch};

/// How long a request may wait for its answer: etcd's 5 s plus twice its election timeout.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// Streams that want a leader (`hasleader`) end after this long without one: etcd's three election timeouts.
pub(crate) const LEADER_LOST_AFTER: Duration = Duration::from_secs(3);
/// A list of the nodes waits so long for object storage, and shows what is known otherwise.
const REGISTRATIONS_WAIT: Duration = Duration::from_millis(500);
/// After such a wait, or a reading that failed, lists show what is known for so long without trying again.
const REGISTRATIONS_PAUSE: Duration = Duration::from_secs(10);
/// Answers that may wait for a commit; past it writes are refused.
const WAITING_ANSWERS_MAX: usize = 100_000;
/// Bytes of clients' writes that may. In memory they may take twice that, as the cache of values has its own. Where another node
/// is Primary, as many may wait for that one to do them.
pub const WAITING_BYTES_MAX: usize = 256 << 20;

/// Who this node is.
#[derive(Debug)]
pub struct Identity {
    /// The cluster's name.
    pub cluster_name: String,
    /// etcd's numeric cluster id: FNV-1a of the name.
    pub cluster_id: u64,
    /// This node's name.
    pub node_id: NodeId,
    /// URLs for clients.
    pub client_urls: Vec<String>,
    /// URLs for other nodes.
    pub peer_urls: Vec<String>,
    /// Follows from the names until the manifest says otherwise.
    member_id: AtomicU64,
}

impl Identity {
    fn new(config: &NodeConfig) -> Self {
        Self {
            cluster_name: config.cluster_id.clone(),
            cluster_id: Self::etcd_cluster_id(&config.cluster_id),
            node_id: config.node_id.clone(),
            client_urls: config.advertise_client.clone(),
            peer_urls: config.advertise_peer.clone(),
            member_id: AtomicU64::new(usual_member_id(&config.cluster_id, &config.node_id)),
        }
    }

    /// The number that response headers carry for the cluster of this name.
    pub fn etcd_cluster_id(name: &str) -> u64 {
        fnv1a(name.as_bytes())
    }

    /// etcd's member id.
    pub fn member_id(&self) -> u64 {
        self.member_id.load(Ordering::Relaxed)
    }

    pub(crate) fn set_member_id(&self, id: u64) {
        self.member_id.store(id, Ordering::Relaxed);
    }
}

/// Why a node does not go on by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It was stopped.
    Stopped,
    /// R12: its log holds what an operator gave up: the database is set aside, and the node starts anew.
    Rebuild(String),
    /// Something that repeating will not mend.
    Failed(String),
}

/// A handle on a running node; clones share it.
#[derive(Clone)]
pub struct Node(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    pub(crate) config: NodeConfig,
    pub(crate) identity: Identity,
    /// This process (R1).
    pub(crate) session: Session,
    /// This database (R11).
    pub(crate) incarnation: Incarnation,
    /// And which of its starts this is.
    pub(crate) boot: u64,
    pub(crate) bucket: Arc<dyn Bucket>,
    pub(crate) log: ObjectLog,
    pub(crate) manifest: Arc<ManifestStore>,
    pub(crate) store: SharedStore,
    pub(crate) readers: localdb::Readers,
    pub(crate) response_budget: Arc<ResponseBudget>,
    /// [`WAITING_BYTES_MAX`], but for those that wait.
    write_room: Arc<Semaphore>,
    pub(crate) thread: LogThread,
    pub(crate) follower: Arc<Follower>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) compacted: watch::Sender<Revision>,
    /// The compaction that readers see.
    pub(crate) compaction_shown: watch::Sender<Revision>,
    /// Index up to which the own database holds entries.
    pub(crate) held_locally: watch::Sender<LogIndex>,
    /// Index up to which readers see.
    pub(crate) shown: watch::Sender<LogIndex>,
    /// The end of the object log as known here.
    pub(crate) logged: watch::Sender<LogPoint>,
    /// Held while rows are read that must not be deleted meanwhile.
    pub(crate) rows_stay: AsyncMutex<()>,
    /// The same for a snapshot, which reads them as fast as the bucket takes it. Who takes both takes this one first, so that
    /// nobody who takes the other waits for the bucket.
    pub(crate) snapshot_rows_stay: AsyncMutex<()>,
    pub(crate) compactions: Compactions,
    /// Runs of terms of the own log.
    runs: Mutex<Vec<localdb::TermRun>>,
    /// Newest term known to have a Primary.
    term: AtomicU64,
    /// The last term whose Primary was seen to lead.
    led_term: AtomicU64,
    /// While it takes requests.
    leading: RwLock<Option<Arc<Primary>>>,
    /// Whether there is one: each write asks, more than once.
    leads: AtomicBool,
    /// From its seal on.
    acting: Mutex<Option<Arc<Primary>>>,
    upload_at_once: AtomicBool,
    pub(crate) leader: watch::Sender<Leadership>,
    pub(crate) driver: Driver,
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) peers: OnceLock<Peers>,
    pub(crate) forwarded: OnceLock<Arc<dyn Forwarded>>,
    /// The newest manifest seen.
    manifest_seen: Mutex<Option<Arc<Manifest>>>,
    registrations: Mutex<Registrations>,
    pub(crate) chronicle: Chronicle,
    pub(crate) integrity: Integrity,
    pub(crate) members: MemberState,
    hub: WatchHub,
    stop: watch::Sender<bool>,
    ended: watch::Sender<Option<Ended>>,
}

/// Registrations as they were read last.
#[derive(Default)]
struct Registrations {
    known: Arc<Vec<Registration>>,
    read: Option<Instant>,
    /// Object storage did not give them then, nor since.
    missed: Option<Instant>,
}

/// Who leads, as far as this node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leadership {
    /// The Primary; `None`: nobody is known to lead.
    pub(crate) primary: Option<NodeId>,
    /// Whether that is this process.
    pub(crate) here: bool,
}

impl Leadership {
    /// To the log: where requests go from here on. That it is this node says who takes over.
    fn say(&self, term: Term) {
        match &self.primary {
            Some(_) if self.here => {}
            Some(primary) => {
                tracing::info!(event = "primary_changed", term = term.0, %primary, "another node is Primary");
            }
            None => tracing::info!(event = "primary_unknown", term = term.0, "no Primary is known"),
        }
    }
}

/// What a node is made of.
pub(crate) struct Parts {
    pub(crate) config: NodeConfig,
    pub(crate) session: Session,
    pub(crate) incarnation: Incarnation,
    pub(crate) boot: u64,
    pub(crate) bucket: Arc<dyn Bucket>,
    pub(crate) store_metrics: Arc<StoreMetrics>,
    pub(crate) manifest: Arc<ManifestStore>,
    pub(crate) db: localdb::Writer,
    pub(crate) readers: localdb::Readers,
    pub(crate) store: Store,
    /// The object log is known to go this far, and to be what the database holds up to there.
    pub(crate) point: LogPoint,
    pub(crate) engine: Engine,
}

impl Node {
    /// Starts the log thread, the watch hub and what runs beside any role.
    pub(crate) fn assemble(parts: Parts) -> Result<Self, StartError> {
        let Parts { config, session, incarnation, boot, bucket, manifest, db, readers, store, point, engine, .. } =
            parts;
        let (visible, revision) = (store.visible_index(), store.visible_revision());
        let compaction = store.compact_revision();
        let compactions = Compactions::new(visible, compaction);
        let store = SharedStore::new(store);
        let follower = Arc::new(Follower::default());
        let history = Arc::new(StoreHistory::new(store.clone(), readers.clone(), follower.clone()));
        let hub = WatchHub::start(
            history,
            revision,
            WatchOptions { progress_notify_interval: config.watch_progress_interval, ..WatchOptions::default() },
        )?;
        let (thread, queue) = LogThread::channel();
        let inner = Arc::new(Inner {
            identity: Identity::new(&config),
            session,
            incarnation,
            boot,
            log: ObjectLog::new(bucket.clone(), &config.cluster_id),
            bucket,
            manifest,
            store,
            readers,
            response_budget: Arc::new(ResponseBudget::new(config.value_cache_bytes_max.max(POOL_BYTES_MIN))),
            write_room: Arc::new(Semaphore::new(WAITING_BYTES_MAX)),
            thread,
            follower,
            metrics: Arc::new(Metrics::with(parts.store_metrics)),
            compacted: watch::Sender::new(Revision(-1)),
            compaction_shown: watch::Sender::new(compaction),
            held_locally: watch::Sender::new(db.end().index),
            shown: watch::Sender::new(visible),
            logged: watch::Sender::new(point),
            rows_stay: AsyncMutex::new(()),
            snapshot_rows_stay: AsyncMutex::new(()),
            compactions,
            runs: Mutex::default(),
            term: AtomicU64::new(db.end().term.0),
            led_term: AtomicU64::new(0),
            leading: RwLock::new(None),
            leads: AtomicBool::new(false),
            acting: Mutex::new(None),
            upload_at_once: AtomicBool::new(false),
            leader: watch::Sender::default(),
            driver: Driver::new(engine),
            runtime: tokio::runtime::Handle::current(),
            peers: OnceLock::new(),
            forwarded: OnceLock::new(),
            manifest_seen: Mutex::new(None),
            registrations: Mutex::default(),
            chronicle: Chronicle::new(),
            integrity: Integrity::default(),
            members: MemberState::default(),
            hub,
            stop: watch::Sender::new(false),
            ended: watch::Sender::new(None),
            config,
        });
        inner.follower.show_through(&inner, visible);
        let work = LogWork::new(inner.clone(), db);
        std::thread::Builder::new().name("netsy-log".into()).spawn(move || work.run(queue))?;
        let shower = inner.clone();
        std::thread::Builder::new().name("netsy-show".into()).spawn(move || shower.follower.run(&shower))?;
        inner.spawn("figures", background::figures(inner.clone()));
        inner.spawn("noting progress", background::quiet_progress(inner.clone()));
        inner.spawn("silence of object storage", background::storage_silence(inner.clone()));
        inner.spawn("automatic compaction", background::automatic_compaction(inner.clone()));
        inner.spawn("physical compaction", background::physical_compaction(inner.clone()));
        inner.spawn("snapshots", snapshotter::run(inner.clone()));
        inner.spawn("waiting for a leader", background::leaderless(inner.clone()));
        Ok(Self(inner))
    }

    /// Waits until the node does not go on by itself any more.
    pub async fn ended(&self) -> Ended {
        let mut ended = self.0.ended.subscribe();
        loop {
            if let Some(reason) = ended.borrow_and_update().clone() {
                return reason;
            }
            if ended.changed().await.is_err() {
                return Ended::Stopped;
            }
        }
    }

    /// What an acknowledged write survives, in one line; `None`: not known yet.
    pub fn survives(&self) -> Option<String> {
        let manifest = self.0.manifest_seen()?;
        let bucket = self.0.bucket.describe();
        Some(match manifest.rule().commit {
            None => {
                format!(
                    "a write is acknowledged once it is in {bucket}: it survives the loss of this node and its disk"
                )
            }
            Some(1) => format!(
                "a write is acknowledged once it is synced to this node's disk, and is in {bucket} within {:?}: it \
                 survives a crash or power loss, but losing the disk loses the most recent writes",
                self.0.config.chunk_age
            ),
            Some(copies) => format!(
                "a write is acknowledged once {copies} of {} nodes have synced it to their disks, and is in {bucket} \
                 within {:?}",
                manifest.voters.len(),
                self.0.config.chunk_age
            ),
        })
    }

    /// Who it is.
    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }

    /// The newest term it knows to have a Primary.
    pub fn term(&self) -> Term {
        self.0.term()
    }

    /// The visible revision.
    pub fn revision(&self) -> Revision {
        self.0.revision()
    }

    /// The lowest readable revision.
    pub fn compact_revision(&self) -> Revision {
        self.0.compact_revision()
    }

    /// Where watchers are served from.
    pub fn watch_hub(&self) -> &WatchHub {
        self.0.hub()
    }

    /// The lowest revision that watches here still need: automatic compaction stays below it.
    pub fn oldest_watched(&self) -> Option<Revision> {
        self.0.oldest_watched()
    }

    /// Counters and gauges.
    pub fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// The settings it runs with.
    pub fn config(&self) -> &NodeConfig {
        &self.0.config
    }

    /// Has a write done; returns once it is committed. An `Unavailable` error other than `TooManyRequests` and
    /// `NotPrimary` leaves its outcome unknown.
    pub async fn write(&self, request: WriteRequest) -> Result<Written, NodeError> {
        self.write_reserved(request, &mut Reservation::default()).await
    }

    /// Like [`Self::write`]. `reservation` starts empty and covers the result afterwards.
    pub async fn write_reserved(
        &self,
        request: WriteRequest,
        reservation: &mut Reservation,
    ) -> Result<Written, NodeError> {
        self.propose(Caller::Node, Change::Write(request), reservation).await
    }

    /// Like [`Self::write_reserved`], if `caller` has permission when the write is evaluated. The inner error is a refusal.
    pub fn write_for(
        &self,
        caller: Caller,
        request: WriteRequest,
        reservation: &mut Reservation,
    ) -> impl Future<Output = Result<Result<Written, AuthError>, NodeError>> {
        futures::TryFutureExt::map_ok(self.propose(caller, Change::Write(request), reservation), Written::permitted)
    }

    pub(crate) async fn propose(
        &self,
        caller: Caller,
        change: Change,
        reservation: &mut Reservation,
    ) -> Result<Written, NodeError> {
        let primary = self.0.leading().ok_or(Unavailable::NotPrimary)?;
        if primary.publisher.waiting() > WAITING_ANSWERS_MAX {
            return Err(Unavailable::TooManyRequests.into());
        }
        // The largest one fits where nothing else waits.
        let bytes = change.bytes(quota::waiting_bytes).min(WAITING_BYTES_MAX as u64) as u32;
        let room = self.0.write_room.clone().try_acquire_many_owned(bytes);
        let room = room.map_err(|_| Unavailable::TooManyRequests)?;
        // The log thread builds the result and cannot wait for memory. Here the write can still be refused.
        if let Change::Write(request) = &change
            && let Some(estimate) = ResultEstimate::new(request, self.0.config.txn_ops_max)
        {
            let bytes = self.estimate_result(estimate).await;
            self.0.response_budget.resize(reservation, bytes).await?;
        }
        let proposal = self.0.metrics.proposal();
        let result = self.write_as(&primary, Proposal { caller, change }, room, reservation).await;
        proposal.ended(result.as_ref().err());
        result
    }

    async fn write_as(
        &self,
        primary: &Arc<Primary>,
        request: Proposal,
        room: Room,
        reservation: &mut Reservation,
    ) -> Result<Written, NodeError> {
        let time = WriteTime::begin(&self.0);
        let result = self.0.hand_in(primary, request, Some(room), reservation).await;
        time.ended(&result);
        let proven = match &result {
            Ok(written) => written.made,
            Err(error) => !matches!(error, NodeError::Mvcc(_)),
        };
        if !proven {
            // Seldom: not part of every write's future.
            Box::pin(self.0.prove(primary)).await?;
        }
        result
    }
}

impl Inner {
    /// Has a write of the node's own done.
    pub(crate) async fn submit(&self, request: WriteRequest) -> Result<Written, NodeError> {
        let primary = self.leading().ok_or(Unavailable::NotPrimary)?;
        let proposal = self.metrics.proposal();
        let request = Proposal { caller: Caller::Node, change: Change::Write(request) };
        let result = self.hand_in(&primary, request, None, &mut Reservation::default()).await;
        proposal.ended(result.as_ref().err());
        result
    }

    async fn hand_in(
        &self,
        primary: &Primary,
        request: Proposal,
        room: Option<Room>,
        reservation: &mut Reservation,
    ) -> Result<Written, NodeError> {
        let Answer { mut written, epoch } = self.thread.write(request, room, || self.over(primary)).await?;
        // The write is committed, so the error must not say that it was refused.
        self.response_budget
            .adopt(reservation, written.outcome.own_bytes())
            .await
            .map_err(|_| Unavailable::TimedOut)?;
        if let Some(epoch) = epoch {
            // Seldom: not part of every write's future.
            Box::pin(self.fill_outcome(&mut written.outcome, epoch, reservation)).await?;
        }
        Ok(written)
    }

    /// Resolves once the term of `primary` has ended: what to say to those whose requests it did not do.
    async fn over(&self, primary: &Primary) -> Unavailable {
        primary.ended().await;
        // A node that ends as Primary has nobody to pass it on to.
        let ends = self.is_stopping() && self.leading().is_some();
        if ends { Unavailable::Stopped } else { Unavailable::NotPrimary }
    }

    /// R9: what `primary` evaluated without making an entry is a read: it counts if this process is found to be still
    /// Primary of that term by something that began after it. If it is not, nothing was done: `NotPrimary`, so that the
    /// Primary is asked instead.
    pub(crate) async fn prove(self: &Arc<Self>, primary: &Arc<Primary>) -> Result<(), NodeError> {
        for _ in 0..crate::reads::TRIES_MAX {
            if !self.leading().is_some_and(|now| Arc::ptr_eq(&now, primary)) {
                return Err(Unavailable::NotPrimary.into());
            }
            let proof = tokio::select! {
                biased;
                proof = self.read_proof() => proof?,
                // Else it would wait, as on any replica, until this node shows what the next Primary has done.
                why = self.over(primary) => return Err(why.into()),
            };
            let holds = proof.holds();
            // Still leading in the same term: the proof was this Primary's, not that of one after it.
            if holds && self.leading().is_some_and(|now| Arc::ptr_eq(&now, primary)) {
                return Ok(());
            }
        }
        Err(Unavailable::TimedOut.into())
    }

    /// R8: waits until everything up to `index`, which `primary` evaluated, is committed.
    pub(crate) async fn wait_committed(&self, primary: &Primary, index: LogIndex) -> Result<(), NodeError> {
        tokio::select! {
            biased;
            shown = self.wait_shown(index) => shown,
            () = primary.ended() => Err(Unavailable::NotPrimary.into()),
        }
    }

    /// What makes this node Primary, while it is.
    pub(crate) fn leading(&self) -> Option<Arc<Primary>> {
        self.leading.read().clone()
    }

    /// Whether this node is Primary and takes requests.
    pub(crate) fn leads(&self) -> bool {
        self.leads.load(Ordering::Acquire)
    }

    pub(crate) fn term(&self) -> Term {
        Term(self.term.load(Ordering::Relaxed))
    }

    /// A term is known to have a Primary.
    pub(crate) fn saw_term(&self, term: Term) {
        self.term.fetch_max(term.0, Ordering::Relaxed);
    }

    pub(crate) fn revision(&self) -> Revision {
        self.store.read().visible_revision()
    }

    pub(crate) fn compact_revision(&self) -> Revision {
        self.store.read().compact_revision()
    }

    pub(crate) fn hub(&self) -> &WatchHub {
        &self.hub
    }

    /// Index up to which readers see.
    pub(crate) fn shown_index(&self) -> LogIndex {
        *self.shown.borrow()
    }

    /// The end of the object log as known here.
    pub(crate) fn tail(&self) -> LogPoint {
        *self.logged.borrow()
    }

    /// The object log is known to reach `point`; it never goes back.
    pub(crate) fn saw_tail(&self, point: LogPoint) {
        self.logged.send_if_modified(|known| {
            let newer = point.seq > known.seq;
            if newer {
                *known = point;
            }
            newer
        });
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.stop.borrow()
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.ended.borrow().is_some()
    }

    /// Why this node cannot go on, if it ended for that.
    pub(crate) fn failure(&self) -> Option<String> {
        match &*self.ended.borrow() {
            Some(Ended::Failed(why)) => Some(why.clone()),
            _ => None,
        }
    }

    /// Resolves once the node stops or has ended.
    pub(crate) async fn stopping(&self) {
        let mut stop = self.stop.subscribe();
        // The sender lives as long as self.
        let _ = stop.wait_for(|stop| *stop).await;
    }

    pub(crate) fn begin_stop(&self) {
        self.stop.send_replace(true);
    }

    /// Resolves once the node has ended.
    pub(crate) async fn wait_ended(&self) {
        let mut ended = self.ended.subscribe();
        // The sender lives as long as self.
        let _ = ended.wait_for(Option::is_some).await;
    }

    /// From its seal on, this process as Primary.
    pub(crate) fn acting(&self) -> Option<Arc<Primary>> {
        self.acting.lock().clone()
    }

    pub(crate) fn set_acting(&self, primary: Option<Arc<Primary>>) {
        *self.acting.lock() = primary;
    }

    pub(crate) fn upload_at_once(&self) -> bool {
        self.upload_at_once.load(Ordering::Acquire)
    }

    /// Returns what it was.
    pub(crate) fn set_upload_at_once(&self, at_once: bool) -> bool {
        self.upload_at_once.swap(at_once, Ordering::AcqRel)
    }

    /// Whether anybody was known to lead since this process started.
    pub(crate) fn has_met_a_leader(&self) -> bool {
        self.led_term.load(Ordering::Relaxed) != 0
    }

    /// The newest manifest seen.
    pub(crate) fn manifest_seen(&self) -> Option<Arc<Manifest>> {
        self.manifest_seen.lock().clone()
    }

    pub(crate) fn saw_manifest(&self, manifest: &Manifest) {
        let mut seen = self.manifest_seen.lock();
        if seen.as_ref().is_none_or(|known| known.config_version < manifest.config_version) {
            if let Some(id) = manifest.members.get(&self.config.node_id) {
                self.identity.set_member_id(*id);
            }
            *seen = Some(Arc::new(manifest.clone()));
        }
    }

    /// A node's member id: the manifest's, or the one it will have.
    pub(crate) fn member_id_of(&self, node_id: &NodeId) -> u64 {
        let known = self.manifest_seen().and_then(|m| m.members.get(node_id).copied());
        known.unwrap_or_else(|| usual_member_id(&self.config.cluster_id, node_id))
    }

    pub(crate) fn saw_registrations(self: &Arc<Self>, found: Vec<Registration>) {
        self.apply_memberships(&found);
        *self.registrations.lock() = Registrations { known: Arc::new(found), read: Some(Instant::now()), missed: None };
    }

    /// Registrations as they were read last: the engine has that done every half minute at the least.
    pub(crate) fn registrations_known(&self) -> Arc<Vec<Registration>> {
        self.registrations.lock().known.clone()
    }

    /// All registrations for a list, read anew where they are older than `age_max` and object storage answers soon.
    pub(crate) async fn registrations(self: &Arc<Self>, age_max: Duration) -> Arc<Vec<Registration>> {
        let began = Instant::now();
        {
            let seen = self.registrations.lock();
            let fresh = seen.read.is_some_and(|at| at.elapsed() < age_max);
            if fresh || seen.missed.is_some_and(|at| at.elapsed() < REGISTRATIONS_PAUSE) {
                return seen.known.clone();
            }
        }
        let node = self.clone();
        // Goes on where it takes longer: what it finds is for the next list.
        let reading = self.runtime.spawn(async move { node.registrations_now().await });
        if tokio::time::timeout(REGISTRATIONS_WAIT, reading).await.is_err() {
            let mut seen = self.registrations.lock();
            if seen.read.is_none_or(|at| at < began) {
                seen.missed = Some(Instant::now());
            }
        }
        self.registrations_known()
    }

    /// All registrations as they are now; those known where they cannot be read.
    pub(crate) async fn registrations_now(self: &Arc<Self>) -> Arc<Vec<Registration>> {
        match self.manifest.registrations().await {
            Ok(found) => self.saw_registrations(found),
            Err(error) => {
                tracing::warn!(
                    event = "registrations_unreadable",
                    %error,
                    "could not read node registrations; using the cached list"
                );
                self.registrations.lock().missed = Some(Instant::now());
            }
        }
        self.registrations_known()
    }

    /// The own log's runs of terms, as of the last change of the database.
    pub(crate) fn note_runs(&self, runs: &[localdb::TermRun]) {
        let mut known = self.runs.lock();
        // Runs end or begin seldom: entries of the same term change nothing.
        if known.len() != runs.len() || known.last() != runs.last() {
            *known = runs.to_vec();
        }
    }

    /// Runs of terms up to `covers`, a point of the object log that the local database reaches.
    pub(crate) fn runs_through(&self, covers: &LogPoint) -> Vec<netsy_objects::manifest::TermRun> {
        snapshotter::runs_through(&self.runs.lock(), covers)
    }

    /// Puts another state in the place of the one there is: the local database was replaced.
    pub(crate) fn replace_state(&self, store: Store) {
        let (visible, revision, compacted) =
            (store.visible_index(), store.visible_revision(), store.compact_revision());
        // Freed outside the lock: it may be large.
        let old = {
            let mut guard = self.store.write();
            self.compactions.begin(visible, compacted);
            guard.replace(store)
        };
        // In this order: see `oldest_watched`.
        self.hub.skip_to(revision);
        self.tell_shown(visible, compacted);
        drop(old);
    }

    /// The lowest revision that watches here need from the database. While the state is built from a snapshot, that is also
    /// what those will need that are up to date with the one before.
    pub(crate) fn oldest_watched(&self) -> Option<Revision> {
        // The hub knows of a new state before that counts as shown: no watch is missed in between.
        if self.shown_index() < self.follower.snapshot() {
            self.hub.oldest_needed_before_skip()
        } else {
            self.hub.oldest_needed()
        }
    }

    /// Readers see entries up to `index` from now on, and the compaction at `compacted`.
    pub(crate) fn tell_shown(&self, index: LogIndex, compacted: Revision) {
        self.shown.send_replace(index);
        // By itself: who removes what compactions let go would be woken by every write otherwise.
        let changed = self.compaction_shown.send_if_modified(|known| std::mem::replace(known, compacted) != compacted);
        // Only a revision bump compacts beyond the last event.
        if changed && compacted > self.hub().published() {
            self.hub().skip_to(compacted);
        }
    }

    /// Requests are let in, unless the term is over already.
    pub(crate) fn set_leading(&self, primary: &Arc<Primary>) {
        let mut leading = self.leading.write();
        // Under the lock: who ends the term takes it after that is noted.
        if !primary.is_retired() {
            self.saw_term(primary.term);
            *leading = Some(primary.clone());
            self.leads.store(true, Ordering::Release);
        }
    }

    /// The term is over.
    pub(crate) fn unset_leading(&self, primary: &Arc<Primary>) {
        let mut leading = self.leading.write();
        if leading.as_ref().is_some_and(|known| Arc::ptr_eq(known, primary)) {
            *leading = None;
            self.leads.store(false, Ordering::Release);
        }
    }

    pub(crate) fn set_leader(&self, primary: Option<NodeId>, here: bool) {
        if primary.is_some() {
            let term = self.term();
            if self.led_term.swap(term.0, Ordering::Relaxed) != term.0 {
                self.metrics.leader_changes.fetch_add(1, Ordering::Relaxed);
            }
        }
        let new = Leadership { primary, here };
        self.leader.send_if_modified(|known| {
            let changed = *known != new;
            if changed {
                // Said under the lock, so that lines are in the order of what they say.
                new.say(self.term());
                known.clone_from(&new);
            }
            changed
        });
    }

    /// Resolves once nobody was known to lead for [`LEADER_LOST_AFTER`].
    pub(crate) async fn leader_lost(&self) {
        let mut leader = self.leader.subscribe();
        loop {
            // The sender lives as long as self.
            let _ = leader.wait_for(|leader| leader.primary.is_none()).await;
            let found = leader.wait_for(|leader| leader.primary.is_some());
            if tokio::time::timeout(LEADER_LOST_AFTER, found).await.is_err() {
                return;
            }
        }
    }

    /// The node cannot go on, or stops.
    pub(crate) fn end(&self, reason: Unavailable, ended: Ended) {
        self.stop.send_replace(true);
        if let Some(primary) = self.acting() {
            primary.end(reason);
        }
        self.hub.stop();
        self.follower.stop();
        self.ended.send_if_modified(|now| {
            let first = now.is_none();
            if first {
                *now = Some(ended);
            }
            first
        });
        self.driver.reads.end();
    }
}

/// FNV-1a, 64 bit.
pub(crate) fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, b| (hash ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::alone;
    use futures::FutureExt;
    use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest};

    #[test]
    fn fnv_of_known_texts() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
    }

    #[tokio::test]
    async fn a_write_wakes_no_work_beside_requests() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |_| ()).await;
        let compaction = node.0.compaction_shown.subscribe();
        let told = || compaction.has_changed().expect("the node is there");
        let put = || WriteRequest::Put(PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() });
        node.write(put()).await.expect("a write");
        let revision = node.write(put()).await.expect("a write").revision;
        assert_eq!(node.0.shown.receiver_count(), 0, "nobody waits for an entry");
        assert!(!told());
        node.write(WriteRequest::Compact { revision }).await.expect("compacted");
        assert!(told());
        node.compact_wait(revision).await.expect("its rows are gone");
        node.finish().await;
    }

    #[tokio::test]
    async fn writes_that_wait_for_their_commit_are_bounded_in_bytes() {
        let folder = tempfile::tempdir().expect("folder");
        let node = alone(folder.path(), |config| config.copies_min = 1).await;
        let put = |bytes| {
            WriteRequest::Put(PutRequest { key: "k".into(), value: vec![0; bytes].into(), ..PutRequest::default() })
        };
        let room = node.0.write_room.clone();
        // What is committed is not shown, nor answered.
        let held = node.0.hold_commands().await;
        let (writer, large, before) = (node.clone(), put(1 << 20), node.0.shown_index());
        let written = tokio::spawn(async move { writer.write(large).await });
        while node.0.ask_engine(|engine, _| engine.committed()) == before {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        written.abort();
        assert!(written.await.is_err(), "the client gave up");
        let left = room.available_permits();
        assert!(left <= WAITING_BYTES_MAX - (1 << 20), "its write is there all the same");
        let others = room.clone().try_acquire_many_owned(left as u32 - 1_000).expect("what was left");
        assert_eq!(node.write(put(1_000)).await, Err(Unavailable::TooManyRequests.into()));
        let delete = DeleteRangeRequest { key: vec![b'k'; 1_000].into(), ..DeleteRangeRequest::default() };
        let refused = node.write(WriteRequest::DeleteRange(delete)).now_or_never();
        assert_eq!(refused, Some(Err(Unavailable::TooManyRequests.into())), "a delete, too");
        drop((held, others));
        node.write(put(1_000)).await.expect("there is room again");
        assert_eq!(room.available_permits(), WAITING_BYTES_MAX);
        node.finish().await;
    }
}
