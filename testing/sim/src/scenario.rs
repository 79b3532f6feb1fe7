//! A run as data: nodes, settings, background faults ("weather"), scheduled faults and clients. Times are milliseconds.

use netsy_history::Request;
use netsy_protocol::config::Settings;
use netsy_protocol::delegation::Elections;
use netsy_runtime::simulation::Work;

/// The minimum number of operations in a generated run.
pub const OPS_MIN: u64 = 1_000;
/// The minimum number of faults with an effect in a generated run.
pub const FAULTS_MIN: u64 = 20;
/// A run is extended by at most this many milliseconds to reach those minimums.
pub const EXTENSION_MAX: u64 = 300_000;

/// What happens to the disk of a crashed node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFate {
    /// The disk is kept.
    Kept,
    /// The disk is kept, and a backup is made while the node is down.
    BackedUp,
    /// The disk is wiped.
    Wiped,
    /// The disk is replaced with an earlier backup.
    Old,
}

/// Whether the nodes have a wrapping key, and when they begin to encrypt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    Off,
    FromStart,
    /// The cluster is created without encryption, and processes that start later have the wrapping key.
    AfterRestarts,
}

/// What the bucket loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The whole prefix is deleted.
    All,
    /// A lifecycle rule expires the JSON objects.
    Control,
    /// The registrations are deleted.
    Registrations,
    /// The store returns without this many of its newest chunks.
    Newest(usize),
    /// This many of the oldest chunks, and as many segments and snapshot objects, expire.
    Oldest(usize),
    /// The bucket returns to the last [`Fault::CopyBucket`].
    Rollback,
    /// Only the registrations return to that copy, so the manifest gives no warning.
    RegistrationRollback,
    /// This node's registration is overwritten with garbage.
    DamagedRegistration(usize),
    /// The manifest is left empty, as by a store that lost power.
    CorruptManifest,
}

/// How an operator moves the cluster to another bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Move {
    pub is_old_store_dead: bool,
    /// A client claims and announces a bucket that no node ever gets, before the operator does and again afterwards.
    pub has_bad_target: bool,
    /// One node gets the new settings when the bucket is claimed, but the claim has not been announced.
    pub restarts_early: bool,
    /// The operator first claims a bucket that only one node ever gets.
    pub abandons_first_target: bool,
    /// The time before each restart.
    pub pause: u64,
}

/// A fault or an operator's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL. The node restarts after `down`.
    Crash { node: usize, down: u64, disk: DiskFate },
    /// Like a crash, but connections get no reset and unsynced files are lost.
    PowerLoss { node: usize, down: u64 },
    /// Crashes the current Primary.
    CrashPrimary { down: u64, disk: DiskFate },
    /// Crashes the current Elector.
    CrashElector { down: u64 },
    /// SIGSTOP, then SIGCONT after `length`.
    Pause { node: usize, length: u64 },
    /// Pauses the current Primary.
    PausePrimary { length: u64 },
    /// Partitions a node from all its peers, in both directions.
    Isolate { node: usize, length: u64 },
    /// The weather changes. In scripts.
    Weather(Weather),
    /// Isolates the Primary.
    IsolatePrimary { length: u64 },
    /// A third of a node's threads often stall, for up to seconds.
    Starve { node: usize, length: u64 },
    /// For a moment, work of this kind takes `length`: every step of the apply thread, and a third of other work.
    Stall { node: usize, work: Work, length: u64 },
    /// Starves the Primary.
    StarvePrimary { length: u64 },
    /// Packets from one to another do not arrive meanwhile.
    Cut { from: usize, to: usize, length: u64 },
    /// Nobody can dial a node, and the connections that others have opened to it break. It can still dial them.
    ClosePeerPort { node: usize, length: u64 },
    /// New connections from and to a node are refused, while the old ones live, as after its certificate has expired.
    RefuseNewConnections { node: usize, length: u64 },
    /// Partitions a node from object storage.
    CutStore { node: usize, length: u64 },
    /// Partitions the current Primary from object storage.
    CutStoreOfPrimary { length: u64 },
    /// Object storage is unavailable to all nodes.
    StoreDown { length: u64 },
    /// Object storage refuses every write, as when it is over its quota, and with `reads` every other request too.
    StoreRefuses { length: u64, reads: bool },
    /// Every response of object storage takes `by` milliseconds longer.
    StoreSlow { length: u64, by: u64 },
    /// A disk's syncs become very slow.
    SlowDisk { node: usize, length: u64 },
    /// A disk's next sync takes `length`.
    StallSync { node: usize, length: u64 },
    /// Packets from and to a node take `by` milliseconds longer.
    SlowLink { node: usize, length: u64, by: u64 },
    /// Slows the links of the current Primary.
    SlowLinkOfPrimary { length: u64, by: u64 },
    /// A disk's writes fail for lack of space.
    FullDisk { node: usize, length: u64 },
    /// The next write fails with an I/O error.
    DiskError { node: usize },
    /// SIGTERM. The node restarts `down` after it exits.
    Stop { node: usize, down: u64 },
    /// Sends SIGTERM to all nodes at about the same time. Each restarts later.
    StopAll { down: u64 },
    /// An operator requests a leadership transfer.
    Move,
    /// An operator requests a leadership transfer to this node.
    MoveTo { node: usize },
    /// An operator removes a member. The request is rejected if the node is running.
    Remove { node: usize },
    /// An operator changes `quorum`.
    SetQuorum { quorum: i32 },
    /// An operator changes `copies_min`.
    SetCopies { copies: usize },
    /// An operator changes `elections`.
    SetElections { elections: Elections },
    /// An operator moves the cluster to another bucket, and restarts each node there.
    MoveBucket(Move),
    /// An operator rotates the data key.
    RotateKey,
    /// The key service is unreachable.
    KeyServiceDown { length: u64 },
    /// Backs up the disk of a running node.
    Backup { node: usize },
    /// The newest snapshot part disappears from the bucket. In scripts.
    LoseSnapshotPart,
    /// An operator runs a recovery (R12), declaring lost every voter that is down or has a different database.
    Recover,
    /// Wipes the disk of a node that is down.
    Wipe { node: usize },
    /// Advances the clocks of a node that is down.
    Clock { node: usize, by: u64 },
    /// The next chunk that a node writes within `length` is stored, but its responses are delayed by `by`. In scripts.
    LateAnswers { node: usize, length: u64, by: u64 },
    /// A node crashes and starts once on another store: another cluster's if it keeps its disk, or else an empty one.
    OtherStore { node: usize, disk: DiskFate },
    /// A process with an empty disk starts on this store under the name of a running node.
    ForeignNode { node: usize, reaches_peers: bool },
    /// A process with another cluster's database starts on this store under a node's name.
    ForeignDatabase { node: usize },
    /// A listed member crashes and restarts without the `--initial-*` flags.
    DropFlags { node: usize },
    /// The newest chunks are missing for a while, as in a copy that is not finished. In scripts.
    HideChunks { count: usize, length: u64 },
    /// The bucket loses objects, if every running node holds a delegation.
    LoseObjects(Loss),
    /// Copies the bucket for a [`Loss::Rollback`].
    CopyBucket,
    /// Another cluster's objects replace the bucket's. After `length`, an operator empties the prefix.
    UnrelatedCluster { length: u64 },
    /// A listed member is replaced with an empty disk, if all members vote.
    Replace { node: usize },
    /// A listed member is replaced with an empty disk, and starts once on a prefix that holds an earlier cluster.
    OldPrefix { node: usize },
    /// A process starts on a copy of a running node's data directory, under its name or another.
    CloneDisk { node: usize, renamed: bool },
    /// While the store refuses all requests for `length`, a node returns on a backup from before a start that the others know of.
    OlderDisk { node: usize, length: u64 },
    /// A node crashes and returns after `down` on its backup, which nothing exposes. Writes may be lost, so violations no longer
    /// end the run. In scripts.
    TrustedImage { node: usize, down: u64 },
    /// Two listed members crash, and one is first started with the other's data directory.
    SwappedDisks { node: usize },
    /// A member crashes and starts once with the endpoint of another store, which has an empty bucket of the same name.
    OtherEndpoint { node: usize },
    /// The machines whose bits are set crash, and run on empty directories for `length` before their volumes return.
    MountLate { machines: u8, length: u64 },
    /// Images of the machines whose bits are set run for `length` in an isolated network that reaches the bucket.
    Drill { machines: u8, length: u64 },
    /// All machines are reverted to images of this `age`, when the bucket has every write.
    RevertAll { age: u64 },
    /// All machines crash, and their backups run for `length` before the original disks return. Writes may be lost, so
    /// violations no longer end the run. In scripts.
    ImagesTakeOver { length: u64 },
    /// A node with a new name starts on this store, in a network that reaches no other node.
    SecondInstallation,
    /// An operator removes a listed member, which may be down, and adds it again once its start is refused. A learner is
    /// then promoted.
    Rejoin { node: usize, is_down: bool, as_learner: bool },
    /// An operator gives a listed member a new peer URL with MemberUpdate, and restarts it there.
    UpdateAddress { node: usize },
    /// The machines whose bits are set restart at new addresses, while object storage is down for `outage`.
    NewAddresses { machines: u8, outage: u64 },
    /// A node restarts on another cluster's data directory, which an operator moves away once the start is refused.
    ForeignDisk { node: usize },
    /// The bucket is emptied and all nodes crash. This one loses its disk, and restarts `lead` before the others, at a new
    /// address if it `moves`. In scripts.
    EmptyDiskFirst { node: usize, lead: u64, moves: bool },
    /// Processes that start from now on state `keep_vote_on_stop`, or else leave it to etcd mode's default. In scripts.
    KeepVotes { is_stated: bool },
    /// This node's settings state `quorum` from its next start. In scripts.
    StateQuorum { node: usize, quorum: i32 },
}

/// Background latencies and failure rates of the network, threads, object storage and disks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Weather {
    /// Of 10,000 packets, those that are delayed by up to seconds.
    pub late_packets: u64,
    /// Of 10,000 packets, those that reset their connection.
    pub resets: u64,
    /// Per mille of connections that buffer only a few bytes.
    pub narrow_connections: u64,
    /// Per mille of preemptions that stall a thread for milliseconds or seconds.
    pub stalls: u64,
    /// Per mille of lock acquisitions that find another thread at work.
    pub contention: u64,
    /// Per mille of store requests that time out: without effect (`store_lost`), although they took effect
    /// (`store_unanswered`), or to take effect long afterwards (`store_late`).
    pub store_lost: u64,
    pub store_unanswered: u64,
    pub store_late: u64,
    /// Milliseconds that a store request takes.
    pub store_ms: (u64, u64),
    /// Minimum milliseconds between two writes of the lock, or of the manifest. Earlier ones are throttled and retried.
    pub write_interval_ms: u64,
    /// Milliseconds that a sync takes.
    pub sync_ms: (u64, u64),
    /// Milliseconds that a sync takes during [`Fault::SlowDisk`].
    pub slow_sync_ms: (u64, u64),
    /// Milliseconds that the apply thread takes for one step.
    pub apply_ms: (u64, u64),
    /// Milliseconds that building the index from a snapshot takes.
    pub load_ms: (u64, u64),
}

impl Weather {
    /// No background faults.
    pub const FAIR: Weather = Weather {
        late_packets: 0,
        resets: 0,
        narrow_connections: 0,
        stalls: 0,
        contention: 0,
        store_lost: 0,
        store_unanswered: 0,
        store_late: 0,
        store_ms: (5, 40),
        write_interval_ms: 0,
        sync_ms: (1, 6),
        slow_sync_ms: (100, 1_500),
        apply_ms: (0, 0),
        load_ms: (0, 0),
    };
}

/// How often nodes upload, write snapshots and compact. Times are in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Upkeep {
    pub chunk_age: u64,
    pub snapshot_records: u64,
    pub snapshot_retention: u64,
    pub compaction_interval: u64,
    pub compaction_retention: u64,
    /// Shrinks buffers, caches and batches, so that the workload overflows them.
    pub small_limits: bool,
}

/// Everything that defines a run.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub seed: u64,
    pub nodes: usize,
    /// How many nodes start at the beginning. A [`Fault::Crash`] starts each of the others after its `down`.
    pub started: usize,
    /// The nodes are the members of one `--initial-cluster`.
    pub listed: bool,
    /// An operator adds, updates and removes members throughout the run. Needs `listed`.
    pub member_calls: bool,
    /// `NETSY_PEERS` has a stable URL for each node.
    pub names_peers: bool,
    /// A second mistake may begin before the first has ended, and objects may be lost meanwhile.
    pub overlaps_mistakes: bool,
    /// A node that loses its disk returns on another machine, so it must find out whether its earlier process is gone.
    pub new_machines: bool,
    /// So must a node after a [`Fault::PowerLoss`], because its machine has a new boot ID.
    pub reboots: bool,
    /// All but `stream_bytes_max`, which follows `upkeep.small_limits`.
    pub settings: Settings,
    /// Who elects when the cluster is created.
    pub elections: Elections,
    pub keep_vote_on_stop: bool,
    /// The bucket stays like this for a while after the other faults have ended, and the cluster must serve meanwhile.
    pub last_store_fault: Option<Fault>,
    pub encryption: Encryption,
    pub upkeep: Upkeep,
    /// Authentication is enabled during the run.
    pub auth: bool,
    /// Every second process starts with this `read_lease`, as during a rolling change of the setting.
    pub other_lease: Option<u64>,
    pub weather: Weather,
    /// Faults with their times, in ascending order.
    pub faults: Vec<(u64, Fault)>,
    /// The oracle of the status runs one round under each of these groups.
    pub lasting_faults: Vec<Vec<Fault>>,
    /// The nodes rehearse their restart even without `lasting_faults`.
    pub checks_restart: bool,
    pub clients: usize,
    /// When the clients start.
    pub clients_from: u64,
    /// Scripted requests, as (time, node, request).
    pub requests: Vec<(u64, usize, Request)>,
    /// A scripted plan, as (time, node, number of keys that it creates).
    pub plan: Option<(u64, usize, usize)>,
    pub watchers: usize,
    /// The longest pause between a client's operations.
    pub think_time_max: u64,
    pub keys: u64,
    /// Clock rates differ by up to this many parts per million.
    pub drift_ppm: u64,
    /// When faults stop, provided that `minimums` has been reached.
    pub calm_at: u64,
    /// The minimum numbers of operations and of faults.
    pub minimums: (u64, u64),
    pub client_compactions: bool,
    /// No node ever loses contact with its Primary, so automatic compaction must not overtake a watch.
    pub always_connected: bool,
    /// During the faults, these nodes get only serializable reads, so that clients keep the other nodes busy.
    pub lagging_nodes: Vec<usize>,
}

impl Scenario {
    /// What the settings must state, so that the nodes follow `keep_vote_on_stop`. In etcd mode, it is the default.
    pub(crate) fn stated_keep_vote(&self) -> Option<bool> {
        let is_default = self.listed && self.keep_vote_on_stop;
        (!is_default).then_some(self.keep_vote_on_stop)
    }

    /// Whether the voters elect at any time.
    pub(crate) fn may_delegate(&self) -> bool {
        self.elections == Elections::Voters
            || self.faults.iter().any(|(_, fault)| matches!(fault, Fault::SetElections { .. }))
    }

    /// Whether the bucket may lose objects, so that its log is not contiguous.
    pub(crate) fn loses_objects(&self) -> bool {
        self.faults.iter().any(|(_, fault)| {
            matches!(
                fault,
                Fault::LoseObjects(_)
                    | Fault::UnrelatedCluster { .. }
                    | Fault::EmptyDiskFirst { .. }
                    | Fault::MoveBucket(_)
            )
        })
    }

    /// Whether an operator replaces or moves running members.
    pub(crate) fn changes_members(&self) -> bool {
        self.faults.iter().any(|(_, fault)| {
            matches!(
                fault,
                Fault::Rejoin { .. }
                    | Fault::UpdateAddress { .. }
                    | Fault::NewAddresses { .. }
                    | Fault::ForeignDisk { .. }
            )
        })
    }

    /// A scenario with only the given faults, in fair weather.
    pub fn scripted(seed: u64, nodes: usize, quorum: i32, calm_at: u64, faults: &[(u64, Fault)]) -> Self {
        let settings = Settings { quorum, leader_timeout: 5_000, drain_timeout: 8_000, ..Settings::default() };
        Self {
            seed,
            nodes,
            started: nodes,
            listed: false,
            member_calls: false,
            names_peers: false,
            overlaps_mistakes: false,
            new_machines: false,
            reboots: false,
            settings,
            elections: Elections::Bucket,
            keep_vote_on_stop: false,
            last_store_fault: None,
            encryption: Encryption::Off,
            upkeep: Upkeep {
                chunk_age: 1_000,
                snapshot_records: 10_000,
                snapshot_retention: 0,
                compaction_interval: 5_000,
                compaction_retention: 2_000,
                small_limits: false,
            },
            auth: false,
            other_lease: None,
            weather: Weather::FAIR,
            faults: faults.to_vec(),
            lasting_faults: vec![],
            checks_restart: false,
            clients: 4,
            clients_from: 0,
            requests: vec![],
            plan: None,
            watchers: 1,
            think_time_max: 60,
            keys: 8,
            drift_ppm: 0,
            calm_at,
            minimums: (0, 0),
            client_compactions: false,
            always_connected: false,
            lagging_nodes: vec![],
        }
    }
}
