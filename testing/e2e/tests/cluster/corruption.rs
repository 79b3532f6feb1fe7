//! Seeded damage to databases, write-ahead logs and objects. Every successful read must match a model of the store.
//!
//! `NETSY_CORRUPTIONS` sets the number of cases. `NETSY_SEED` repeats their choices, though not their timing.

use crate::cluster::repair::files;
use bytes::Bytes;
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_api::etcdserverpb::{RangeRequest, WatchCreateRequest};
use netsy_api::mvccpb::KeyValue;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::random::Random;
use netsy_e2e::{Client, netsy_only, ops, retry};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::timeout;

const SETTINGS: &str = r#""snapshot": { "threshold_records": 10, "retention": "0s" },"#;
const DAMAGES: [Damage; 4] = [Damage::BitFlip, Damage::ZeroedPage, Damage::StalePage, Damage::Truncation];
const TARGETS: [Target; 3] = [Target::Database, Target::Wal, Target::Object];
const CLUSTERS_AT_ONCE: u64 = 4;
const PAGE: usize = 4096;
const COUNTER: &str = "counter";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
enum Damage {
    BitFlip,
    ZeroedPage,
    StalePage,
    Truncation,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Target {
    Database,
    Wal,
    Object,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Running,
    Killed,
    Stopped,
}

impl Damage {
    /// Damages the first `used` bytes of the file in place. `stale` is what it could have held before.
    fn apply(self, path: &Path, used: usize, stale: &[u8], random: &mut Random) {
        let mut file = File::options().read(true).write(true).open(path).expect("open");
        let mut bytes = Vec::new();
        file.by_ref().take(used as u64).read_to_end(&mut bytes).expect("read");
        let at = random.below(bytes.len().max(1) as u64) as usize;
        let page = |at: usize| at / PAGE * PAGE..(at / PAGE * PAGE + PAGE).min(bytes.len());
        let old = |at: usize| stale.get(at).copied().unwrap_or(0);
        let (start, content) = match self {
            Self::BitFlip => (at, vec![bytes.get(at).unwrap_or(&0) ^ 1 << random.below(8)]),
            Self::ZeroedPage => (page(at).start, vec![0; page(at).len()]),
            Self::StalePage => {
                let changed = (at..bytes.len()).chain(0..at).find(|&at| bytes[at] != old(at)).unwrap_or(at);
                (page(changed).start, page(changed).map(old).collect())
            }
            Self::Truncation => return file.set_len(at as u64).expect("truncate"),
        };
        file.write_all_at(&content, start as u64).expect("write");
    }
}

/// The bytes of a file that hold data. A WAL is preallocated; its frames in use carry the salt of its header.
fn content(path: &Path, target: Target) -> Vec<u8> {
    let mut bytes = fs::read(path).expect("read");
    if target == Target::Wal && bytes.len() > 32 {
        let (frames, _) = bytes[32..].as_chunks::<{ PAGE + 24 }>();
        let frames = frames.iter().take_while(|frame| frame[8..16] == bytes[16..24]).count();
        bytes.truncate(32 + frames * (PAGE + 24));
    }
    bytes
}

struct Cluster {
    nodes: Nodes,
    random: Random,
    /// The keys at each revision, from revision 1.
    model: Vec<BTreeMap<Bytes, KeyValue>>,
    compacted: usize,
}

impl Cluster {
    async fn start(seed: u64) -> Self {
        let (nodes, random) = (Nodes::new(3, SETTINGS), Random::new(seed));
        let mut cluster = Self { nodes, random, model: vec![BTreeMap::new()], compacted: 1 };
        cluster.nodes.start().await;
        cluster.write(40).await;
        // Closing checkpoints the WAL, so that the database files hold data.
        cluster.stop_all().await;
        cluster.recover().await;
        cluster
    }

    /// Each transaction increments a counter, so a retry after an unknown outcome applies it only once.
    async fn write(&mut self, transactions: usize) {
        for _ in 0..transactions {
            let (revision, mut keys) = (self.model.len() as i64 + 1, self.model[self.model.len() - 1].clone());
            let key = Bytes::from(format!("key/{}", self.random.below(24)));
            let length = [40, 700, 9_000][self.random.below(3) as usize];
            let value: Vec<u8> = (0..length).map(|_| self.random.number() as u8).collect();
            let mut changes = Vec::new();
            for (key, value) in [(COUNTER.into(), revision.to_string().into_bytes()), (key, value)] {
                if key != COUNTER && self.random.chance(15) {
                    changes.push(ops::op(ops::delete(key.clone())));
                    keys.remove(&key);
                    continue;
                }
                changes.push(ops::op(ops::put(key.clone(), value.clone())));
                let new = KeyValue { key: key.clone(), create_revision: revision, ..KeyValue::default() };
                let kv = keys.entry(key).or_insert(new);
                (kv.value, kv.mod_revision, kv.version) = (value.into(), revision, kv.version + 1);
            }
            let txn = ops::txn(vec![ops::version_is(COUNTER, revision - 2)], changes, vec![]);
            let response = self.retry(async |client| client.txn(txn.clone()).await.ok()).await;
            assert_eq!(response.header.expect("header").revision, revision);
            self.model.push(keys);
        }
    }

    async fn compact(&mut self) {
        self.compacted = self.model.len() - 10;
        let revision = self.compacted as i64;
        let done = |result: Result<_, tonic::Status>| result.err().is_none_or(|e| e.code() == tonic::Code::OutOfRange);
        self.retry(async |client| done(client.compact(revision, false).await).then_some(())).await;
    }

    async fn retry<T>(&mut self, request: impl AsyncFn(Client) -> Option<T>) -> T {
        retry(RECOVERY_TIMEOUT.as_secs(), async || {
            for number in 1..=3 {
                if let Ok(client) = Client::try_connect(&self.nodes.node(number).url()).await
                    && let Ok(Some(response)) = timeout(REQUEST_TIMEOUT, request(client)).await
                {
                    return Ok(response);
                }
            }
            Err("no node serves requests".to_owned())
        })
        .await
    }

    /// Reads current values, old revisions and the watch history from a node. `None` if it refuses any of them.
    async fn verify(&mut self, number: usize) -> Option<()> {
        let client = Client::try_connect(&self.nodes.node(number).url()).await.ok()?;
        let (first, last) = (self.compacted, self.model.len());
        for revision in [0, first, first + self.random.below((last - first) as u64) as usize] {
            let request = RangeRequest { revision: revision as i64, ..ops::range(ops::OPEN, ops::OPEN) };
            let found = timeout(REQUEST_TIMEOUT, client.range(request)).await.ok()?.ok()?.kvs;
            let expected = self.model[revision.checked_sub(1).unwrap_or(last - 1)].values();
            assert!(found.iter().eq(expected), "n{number} served wrong keys at revision {revision}");
        }
        let mut watch = client.watch_with(Default::default());
        let create = WatchCreateRequest { start_revision: first as i64 + 1, ..ops::watch_all() };
        watch.try_send(RequestUnion::CreateRequest(create)).await?;
        let (mut keys, mut revision) = (self.model[first - 1].clone(), first);
        while revision < last {
            let response = timeout(REQUEST_TIMEOUT, watch.try_next()).await.ok()?.ok()??;
            let events: Vec<_> = response.events.into_iter().map(|event| event.kv.expect("key")).collect();
            for changes in events.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
                for kv in changes {
                    keys.insert(kv.key.clone(), kv.clone());
                }
                keys.retain(|_, kv| kv.version > 0);
                revision += 1;
                assert!(keys == self.model[revision - 1], "n{number} sent wrong events for revision {revision}");
            }
        }
        Some(())
    }

    /// Starts the nodes that are down, as a supervisor would, until all serve everything and vote.
    async fn recover(&mut self) {
        for number in 1..=3 {
            retry(RECOVERY_TIMEOUT.as_secs(), async || {
                if self.verify(number).await.is_some() {
                    return Ok(());
                }

                for number in 1..=3 {
                    self.nodes.node(number).wait_for_exit(Duration::ZERO).await;
                }
                self.nodes.spawn();
                Err(format!("n{number} did not recover"))
            })
            .await;
        }
        self.nodes.await_voters(3).await;
        self.set_quorum("-1").await;
    }

    async fn set_quorum(&self, quorum: &str) {
        retry(RECOVERY_TIMEOUT.as_secs(), async || self.nodes.command(1, &["cluster", "set", "--quorum", quorum]))
            .await;
    }

    /// Returns the Primary, which stops last.
    async fn stop_all(&mut self) -> usize {
        // A start without the disks then keeps the history, which the model checks.
        self.set_quorum("0").await;
        let primary = self.nodes.primary().await;
        for offset in 0..3 {
            self.nodes.node((primary + offset) % 3 + 1).stop().await;
        }
        primary
    }

    /// Shows that nothing wrong was archived.
    async fn restore_from_bucket(&mut self) {
        self.stop_all().await;
        (1..=3).for_each(|number| self.nodes.node(number).wipe_local_database());
        self.recover().await;
    }

    /// Returns whether the node quarantined its database.
    async fn damage_node(&mut self, number: usize, target: Target, state: State, damage: Damage) -> bool {
        let directory = self.nodes.node(number).data_dir().join("node");
        let path = directory.join(if target == Target::Wal { "db.sqlite3-wal" } else { "db.sqlite3" });
        let (stale, reports) = (content(&path, target), files(&directory, ".txt").len());
        self.write(8).await;
        match state {
            State::Running => {}
            State::Killed => self.nodes.node(number).kill(),
            State::Stopped => self.nodes.node(number).stop().await,
        }
        damage.apply(&path, content(&path, target).len(), &stale, &mut self.random);
        if state == State::Running {
            self.write(4).await;
            self.verify(number).await;
            // Caches may still hide the damage.
            self.nodes.node(number).kill();
        }
        self.recover().await;
        files(&directory, ".txt").len() > reports
    }

    async fn damage_object(&mut self, state: State, damage: Damage) {
        self.write(12).await;
        let stopped_last = if state == State::Running { None } else { Some(self.stop_all().await) };
        // Garbage collection must not delete the object between the listing and the damage.
        self.signal_all(state, libc::SIGSTOP);
        let objects = ["log", "segments", "snapshots"].map(|name| files(&self.nodes.store().join(name), "")).concat();
        let mut pick = || &objects[self.random.below(objects.len() as u64) as usize];
        // Objects never change, so a stale page is another object's.
        let (path, stale) = (pick(), content(pick(), Target::Object));
        damage.apply(path, usize::MAX, &stale, &mut self.random);
        self.signal_all(state, libc::SIGCONT);
        if let Some(stopped_last) = stopped_last {
            // A node with only the damaged bucket must serve the right data or none.
            let number = stopped_last % 3 + 1;
            let alone = self.nodes.node(number);
            alone.wipe_local_database();
            alone.spawn();
            if alone.try_await_ready(Duration::from_secs(1)).await.is_ok() {
                self.verify(number).await;
            }
            // Only this node is sure to need no object.
            self.nodes.node(stopped_last).start_again().await;
            self.recover().await;
        }
        self.restore_from_bucket().await;
    }

    fn signal_all(&mut self, state: State, signal: i32) {
        if state == State::Running {
            (1..=3).for_each(|number| self.nodes.node(number).signal(signal));
        }
    }
}

/// Runs one case of each damage on a new cluster. Returns the number of quarantined databases.
async fn run_cases(seed: u64, target: Target) -> u64 {
    let mut cluster = Cluster::start(seed).await;
    let mut quarantined = 0;
    for damage in DAMAGES {
        let state = [State::Running, State::Running, State::Killed, State::Stopped][cluster.random.below(4) as usize];
        let on_primary = cluster.random.chance(50);
        println!("seed {seed}: {damage:?} in {target:?}, {state:?}, on the Primary: {on_primary}");
        if cluster.random.chance(30) {
            cluster.compact().await;
        }
        if target == Target::Object {
            cluster.damage_object(state, damage).await;
        } else {
            let primary = cluster.nodes.primary().await;
            let number = if on_primary { primary } else { primary % 3 + 1 };
            quarantined += u64::from(cluster.damage_node(number, target, state, damage).await);
        }
    }
    if target != Target::Object {
        cluster.restore_from_bucket().await;
    }
    quarantined
}

#[test]
fn no_wrong_value_is_served_or_archived() {
    netsy_only!();
    let cases = std::env::var("NETSY_CORRUPTIONS").map_or(12, |text| text.parse::<u64>().expect("NETSY_CORRUPTIONS"));
    let (clusters, first_seed) = (cases.div_ceil(DAMAGES.len() as u64), Random::seed_of_run());
    println!("NETSY_SEED={first_seed}");
    let (next, quarantined) = (AtomicU64::new(0), AtomicU64::new(0));
    let work = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
        for cluster in std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed)).take_while(|n| *n < clusters) {
            let seed = first_seed.wrapping_add(cluster);
            let target = TARGETS[(seed % TARGETS.len() as u64) as usize];
            quarantined.fetch_add(runtime.block_on(run_cases(seed, target)), Ordering::Relaxed);
        }
    };
    std::thread::scope(|scope| (0..CLUSTERS_AT_ONCE).for_each(|_| drop(scope.spawn(work))));
    let quarantined = quarantined.into_inner();
    println!("{cases} corruptions, {quarantined} databases quarantined");
    assert!(quarantined > 0 || cases < 12, "no damage reached live data");
}
