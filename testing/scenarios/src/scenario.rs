//! A scenario: topology, workload and faults, as data (`scenarios/*.json`).

use anyhow::{Context, Result, ensure};
pub use netsy_harness::{Kind as ServerKind, StoreKind};
use serde::Deserialize;
use std::path::Path;

/// The contents of a scenario file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// A one-sentence description.
    pub about: String,
    /// The number of nodes.
    #[serde(default = "three")]
    pub nodes: usize,
    /// The scenario depends on its number of nodes, and is skipped with any other.
    #[serde(default)]
    pub nodes_fixed: bool,
    /// The nodes that start at the beginning. The others are configured, and a fault starts them.
    #[serde(default = "all")]
    pub starts: NodeSelector,
    /// The binary that the nodes start with.
    #[serde(default)]
    pub build: Build,
    /// The object store.
    #[serde(default)]
    pub store: StoreKind,
    /// Milliseconds added to each object store request.
    #[serde(default)]
    pub store_latency_ms: u64,
    /// Overrides for the cluster's configuration file.
    #[serde(default)]
    pub config: serde_json::Value,
    /// Whether the scenario is in the short set, `ci`.
    #[serde(default)]
    pub ci: bool,
    /// Whether nodes and clients use mutual TLS.
    #[serde(default)]
    pub tls: bool,
    /// Starts an etcd to migrate from. The workers use only that until the step `follow`, and then both until `repoint`.
    #[serde(default)]
    pub from_etcd: bool,
    /// One of these faults interrupts each step of the migration. `last` selects the Primary.
    #[serde(default)]
    pub interruptions: Vec<Fault>,
    /// Gives each node its own disk of this many MiB.
    pub disk_mib: Option<u64>,
    /// The minimum duration of the load, in seconds.
    pub seconds: f64,
    /// What the clients do.
    #[serde(default)]
    pub workload: Workload,
    /// The scripted faults, in time order.
    #[serde(default)]
    pub faults: Vec<Step>,
    /// How many times the scripted faults run.
    #[serde(default = "one")]
    pub rounds: u32,
    /// Seconds from the start of one round to the next.
    #[serde(default)]
    pub round_seconds: f64,
    /// Random faults, drawn from the seed.
    pub random: Option<Random>,
    /// Expectations beyond a correct history.
    #[serde(default)]
    pub expect: Expect,
    /// The servers that the scenario applies to. Empty means all.
    #[serde(default)]
    pub only: Vec<ServerKind>,
}

fn three() -> usize {
    3
}

fn one() -> u32 {
    1
}

fn all() -> NodeSelector {
    "all".into()
}

/// Which netsy binary a node runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Build {
    /// The one under test.
    #[default]
    Current,
    /// Version 0.6.0, at feature level 6. `scripts/build-released` builds it.
    #[serde(rename = "3f5bb890")]
    Commit3f5bb890,
}

/// Clients and what they do.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Workload {
    /// Workers, each of which sends one request at a time to a random node.
    pub clients: usize,
    /// The mean pause between a worker's requests, in milliseconds.
    pub pause_ms: u64,
    /// The number of keys that the workers share.
    pub keys: u64,
    /// A worker's request timeout, in milliseconds.
    pub timeout_ms: u64,
    /// Watchers that roam between nodes, in addition to one per node.
    pub watchers: usize,
    /// Multi-endpoint clients that send requests continuously and measure their latency.
    pub steady: usize,
    /// Whether workers grant, renew and revoke leases, and let them expire.
    pub leases: bool,
    /// Whether workers occasionally compact.
    pub compactions: bool,
    /// The largest value in bytes. Nearly all values are small.
    pub large_value: u64,
}

impl Default for Workload {
    fn default() -> Self {
        Self {
            clients: 6,
            pause_ms: 5,
            keys: 16,
            timeout_ms: 8_000,
            watchers: 2,
            steady: 2,
            leases: true,
            compactions: true,
            large_value: 20_000,
        }
    }
}

/// A fault and its time.
#[derive(Clone, Debug, Deserialize)]
pub struct Step {
    /// Seconds after the round's start.
    pub at: f64,
    /// What happens.
    #[serde(flatten)]
    pub fault: Fault,
}

/// Random faults, each of which ends before the next.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Random {
    /// The number of faults.
    pub count: u32,
    /// The range of seconds between the end of a fault and the next one.
    pub gap: [f64; 2],
    /// The range of seconds that a fault lasts.
    pub lasts: [f64; 2],
    /// The faults to draw from.
    pub of: Vec<Fault>,
}

/// Selects nodes. Several selectors can be joined with `+`.
///
/// - `n1`, `n2`, …, `primary`, `elector`, `all`, `none`, `stopped`.
/// - `any`: one running node.
/// - `replica`, `replicas`: one or all of the running nodes that are not Primary.
/// - `last`: the nodes of the previous fault.
/// - `rest`: the nodes that the fault does not otherwise name.
/// - `store`, `clients`: only in a cut, and on their own.
pub type NodeSelector = String;

/// A subcommand of `netsy migrate`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MigrationStep {
    Follow,
    Cutover,
}

/// A fault, a repair or an assertion.
#[derive(Clone, Debug, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Fault {
    /// SIGKILL.
    Kill { node: NodeSelector },
    /// Sends SIGTERM and waits for the exit. With `undone`, the node may report an incomplete shutdown.
    Stop {
        node: NodeSelector,
        #[serde(default)]
        undone: bool,
    },
    /// Starts the nodes that are not running.
    Start { node: NodeSelector },
    /// One node at a time: stop it if it runs, start it on this build, and wait until it serves.
    Roll {
        node: NodeSelector,
        to: Build,
        /// `NETSY_FEATURE_LEVEL_MAX`, until the node's next roll.
        #[serde(default)]
        level_max: Option<u32>,
    },
    /// This release, started on a stopped node, logs this text and exits with an error.
    RollbackRefused { node: NodeSelector, to: Build, text: String },
    /// No fault: within so many seconds, the manifest has this feature level and a cluster identity.
    Upgraded { level: u32, within: f64 },
    /// Runs the step until it succeeds.
    Migrate { step: MigrationStep },
    /// No fault: the cutover fails with this text.
    CutoverRefused { text: String },
    /// The workers stop using etcd.
    Repoint,
    /// Sends SIGKILL to etcd's first members. netsy starts with the first.
    KillEtcd { members: usize },
    /// The same with SIGSTOP.
    PauseEtcd { members: usize },
    /// SIGSTOP.
    Pause { node: NodeSelector },
    /// SIGCONT.
    Resume { node: NodeSelector },
    /// Sends SIGKILL and deletes the node's data.
    Wipe { node: NodeSelector },
    /// Drops packets from `from` to `to`; with `both`, in both directions.
    Cut {
        from: NodeSelector,
        to: NodeSelector,
        #[serde(default)]
        both: bool,
    },
    /// Partitions nodes from the other nodes and the store; with `clients`, from the clients too.
    Isolate {
        node: NodeSelector,
        #[serde(default)]
        clients: bool,
    },
    /// Ends all partitions.
    Heal,
    /// Fills a node's disk (needs `disk_mib`).
    DiskFull { node: NodeSelector },
    /// Frees the space on all filled disks.
    DiskFree { node: NodeSelector },
    /// Adds this latency to a node's fsyncs.
    DiskSlow { node: NodeSelector, ms: u64 },
    /// Sets a node's wall clock this far ahead.
    Clock { node: NodeSelector, seconds: f64 },
    /// The object store refuses connections.
    StoreDown,
    /// The object store accepts requests but never responds.
    StoreHangs,
    /// Adds this latency to every object store request.
    StoreSlow { ms: u64 },
    /// This percentage of object store requests fails, half of them after taking effect.
    StoreFails { percent: u64 },
    /// The object store accepts one write a second per object, as Google Cloud Storage does.
    StoreThrottles,
    /// Ends all object store faults.
    StoreOk,
    /// Pauses the clients until `work`. A start without any disk compacts the history, so the watchers that record it need
    /// a rest before that.
    Rest,
    /// Resumes the clients.
    Work,
    /// Runs and confirms `netsy recover` on `node`, declaring the databases of `lost` lost (R12).
    Recover { node: NodeSelector, lost: NodeSelector },
    /// Runs `netsy cluster set --elections` on `node`.
    SetElections { node: NodeSelector, to: String },
    /// Transfers leadership with etcd's MoveLeader; with `apart`, only if the Primary is also the Elector.
    MovePrimary {
        #[serde(default)]
        apart: bool,
        /// The target, which may already be Primary. By default, any other node.
        #[serde(default)]
        to: Option<NodeSelector>,
    },
    /// Asserts that the manifest's voters are exactly these nodes within this many seconds.
    Voters { node: NodeSelector, within: f64 },
    /// Asserts that a write sent from now on is acknowledged within this many seconds.
    Serves { within: f64 },
    /// Asserts that no write sent from now on is acknowledged for this many seconds.
    Halted { seconds: f64 },
    /// Asserts that a node's log (`"in": "log"`) or a response from its health port (`"in": "/health"`) contains this
    /// text within this many seconds.
    Says {
        node: NodeSelector,
        #[serde(rename = "in")]
        place: String,
        text: String,
        within: f64,
    },
    /// Asserts that a node's log, or a response from its health port, does not contain this text.
    SaysNot {
        node: NodeSelector,
        #[serde(rename = "in")]
        place: String,
        text: String,
    },
    /// Replaces these nodes' certificates (needs `tls`). New connections must present them within this many seconds.
    Renew { node: NodeSelector, within: f64 },
    /// Ends all faults and starts every stopped node.
    Cure,
}

/// Expectations beyond a correct history.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Expect {
    /// Every node accepts writes within this many seconds after the faults end.
    pub serves_within: f64,
    /// The fewest acknowledged writes for the run to be meaningful.
    pub acknowledged: usize,
    /// At the end, a node started from the bucket alone has everything (netsy only).
    pub restore: bool,
    /// No request of a multi-endpoint client fails.
    pub no_failures: bool,
    /// The latency limit for multi-endpoint clients, in milliseconds. Needs an otherwise idle machine.
    pub waits_ms_max: Option<u64>,
    /// No node is down or disconnected in this run, so automatic compaction must not overtake a watch.
    pub watches_whole: bool,
    /// The cluster is expected to end without a quorum (R12). The history up to then is checked.
    pub halts: bool,
}

impl Default for Expect {
    fn default() -> Self {
        Self {
            serves_within: 30.0,
            acknowledged: 100,
            restore: true,
            no_failures: false,
            waits_ms_max: None,
            watches_whole: false,
            halts: false,
        }
    }
}

impl Scenario {
    /// A scenario with default settings and no faults or duration.
    pub fn plain(nodes: usize) -> Self {
        Self {
            about: String::new(),
            nodes,
            nodes_fixed: false,
            starts: all(),
            build: Build::Current,
            store: StoreKind::File,
            store_latency_ms: 0,
            config: serde_json::Value::Null,
            ci: false,
            tls: false,
            from_etcd: false,
            interruptions: Vec::new(),
            disk_mib: None,
            seconds: 0.0,
            workload: Workload::default(),
            faults: Vec::new(),
            rounds: 1,
            round_seconds: 0.0,
            random: None,
            expect: Expect::default(),
            only: Vec::new(),
        }
    }

    /// Reads and validates a scenario file.
    pub fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        let scenario: Self = serde_json::from_str(&text).with_context(|| format!("read {}", path.display()))?;
        scenario.check().with_context(|| format!("{}", path.display()))?;
        Ok(scenario)
    }

    fn check(&self) -> Result<()> {
        ensure!((1..=9).contains(&self.nodes), "nodes: 1 to 9");
        ensure!((0.0..=600.0).contains(&self.seconds), "seconds: up to 600");
        ensure!((1..=64).contains(&self.workload.clients), "workload.clients: 1 to 64");
        ensure!((1..=100).contains(&self.rounds), "rounds: 1 to 100");
        ensure!(self.rounds == 1 || self.round_seconds > 0.0, "round_seconds: more than 0, as there are rounds");
        let in_order = self.faults.windows(2).all(|two| two[0].at <= two[1].at);
        ensure!(in_order, "faults: in the order of their times");
        let needs_disk = |fault: &Fault| matches!(fault, Fault::DiskFull { .. });
        ensure!(
            self.disk_mib.is_some() || !self.all_faults().any(needs_disk),
            "disk_mib: a disk that is to be full must have a size"
        );
        let renews = self.all_faults().any(|fault| matches!(fault, Fault::Renew { .. }));
        ensure!(self.tls || !renews, "tls: certificates that are to be renewed must be there");
        Ok(())
    }

    /// Whether the server compacts automatically.
    pub fn auto_compacts(&self) -> bool {
        self.config.get("compaction_interval").and_then(|every| every.as_str()).is_some_and(|every| every != "0s")
    }

    /// Whether any node runs an earlier release of netsy at some time.
    pub fn runs_a_release(&self) -> bool {
        let rolls_back = |fault: &Fault| matches!(fault, Fault::Roll { to, .. } if *to != Build::Current);
        self.build != Build::Current || self.all_faults().any(rolls_back)
    }

    /// Every fault that may happen.
    pub fn all_faults(&self) -> impl Iterator<Item = &Fault> {
        self.faults
            .iter()
            .map(|step| &step.fault)
            .chain(self.random.iter().flat_map(|random| &random.of))
            .chain(&self.interruptions)
    }
}

impl Fault {
    /// Whether the fault needs network namespaces.
    pub fn cuts(&self) -> bool {
        matches!(self, Self::Cut { .. } | Self::Isolate { .. })
    }

    /// Whether the fault needs a library preloaded into the node.
    pub fn needs_shim(&self) -> bool {
        matches!(self, Self::DiskSlow { .. } | Self::Clock { .. })
    }

    /// Whether the fault needs an object store that is reached over the network.
    pub fn needs_store(&self) -> bool {
        matches!(
            self,
            Self::StoreDown
                | Self::StoreHangs
                | Self::StoreThrottles
                | Self::StoreSlow { .. }
                | Self::StoreFails { .. }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_scenarios_are_valid_and_the_short_set_has_some() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
        let mut short = 0;
        for entry in std::fs::read_dir(directory).unwrap() {
            let scenario = Scenario::read(&entry.unwrap().path()).unwrap();
            short += usize::from(scenario.ci);
        }
        assert!(short >= 5);
    }

    #[test]
    fn invalid_scenarios_are_rejected() {
        let refused = |text: &str| {
            let scenario: Result<Scenario, _> = serde_json::from_str(text);
            scenario.is_err() || scenario.is_ok_and(|scenario| scenario.check().is_err())
        };
        assert!(!refused(r#"{"about": "", "seconds": 1}"#));
        assert!(refused(r#"{"about": "", "seconds": 1, "secnods": 1}"#));
        assert!(refused(r#"{"about": "", "seconds": 1, "faults": [{"at": 1, "do": "disk_full", "node": "n1"}]}"#));
        assert!(refused(r#"{"about": "", "seconds": 1, "faults": [{"at": 1, "do": "explode"}]}"#));
        assert!(refused(
            r#"{"about": "", "seconds": 1, "faults": [{"at": 2, "do": "heal"}, {"at": 1, "do": "heal"}]}"#
        ));
        assert!(refused(r#"{"about": "", "seconds": 1, "rounds": 2}"#));
        assert!(refused(
            r#"{"about": "", "seconds": 1, "faults": [{"at": 1, "do": "renew", "node": "n1", "within": 9}]}"#
        ));
    }
}
