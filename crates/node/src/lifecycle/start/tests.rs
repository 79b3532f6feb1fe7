//! Starts on real databases and a file store.

use super::database::Database;
use super::*;
use crate::cluster::manifest::cache::ClusterCache;
use crate::driver::control::mark_stopped;
use crate::handle::Node;
use crate::lifecycle::peers::handler::{self, PeerEndpoint};
use crate::refusal::Refusal;
use crate::test_nodes::{alone, buckets, eventually, wait_for};
use netsy_api::etcdserverpb::PutRequest;
use netsy_api::ids::{Incarnation, NodeId};
use netsy_mvcc::WriteRequest;
use netsy_objects::fault::{BucketFault, BucketOp, FaultBucket};
use netsy_objects::layout;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;

/// A node's data directory and its store.
struct Machine {
    directory: TempDir,
    settings: NodeSettings,
    buckets: Buckets,
}

impl Machine {
    async fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut settings = NodeSettings::new(crate::config::tests::config(&directory.path().join("node")));
        settings.config.copies_min = 1;
        Self { settings, buckets: buckets(directory.path()).await, directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn store(&self) -> ManifestStore {
        ManifestStore::new(self.buckets.control.clone())
    }

    /// Registers, and closes the database again. Returns its incarnation and boot counter.
    async fn register(&self) -> Result<(Incarnation, u64), StartFailure> {
        let identity = Opened::attempt(&self.settings, self.buckets.clone()).await?.local.database.identity;
        Ok((identity.incarnation, identity.boot_counter))
    }

    /// Runs the node until it holds the only vote and an uploaded entry, and then ends it as a crash would.
    async fn run(&self) -> Incarnation {
        self.run_until(|node| node.components.local.uploaded().last_index >= node.components.state.applied_index())
            .await
    }

    async fn run_until(&self, is_done: impl Fn(&Node) -> bool) -> Incarnation {
        let opened = Opened::attempt(&self.settings, self.buckets.clone()).await.expect("opens");
        let node = Node::start_on(opened, None).expect("starts");
        node.serving().await.expect("serves");
        node.write(WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() })).await.expect("a write");
        let is_cached =
            || ClusterCache::read(&self.settings.config.data_dir).is_some_and(|c| c.manifest.voters.len() == 1);
        eventually("the cache", || is_cached() && is_done(&node)).await;
        node.finish().await;
        node.release();
        node.components.registry.me.incarnation
    }

    /// Replaces the data directory with a copy of `from`, or with none.
    fn mount(&self, from: Option<&str>) {
        std::fs::remove_dir_all(self.path("node")).expect("removed");
        if let Some(from) = from {
            copy_files(&self.path(from), &self.path("node"));
        }
    }

    fn has_quarantined(&self) -> bool {
        let mut files = std::fs::read_dir(self.path("node")).expect("the data directory");
        files.any(|file| file.expect("a file").file_name().to_string_lossy().starts_with("set-aside"))
    }
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for file in std::fs::read_dir(from).expect("a directory") {
        let file = file.expect("file");
        std::fs::copy(file.path(), to.join(file.file_name())).expect("copy");
    }
}

#[tokio::test]
async fn a_voters_disk_returns_after_empty_starts_but_its_backup_does_not() {
    for empty_starts in [0, 1, 20] {
        let mut machine = Machine::new().await;
        // Otherwise the voter starts from its disk, and registers later.
        machine.settings.elections = Some(crate::Elections::Bucket);
        let voter = machine.run().await;
        copy_files(&machine.path("node"), &machine.path("backup"));
        assert_eq!(machine.register().await.expect("the second start"), (voter, 2));
        copy_files(&machine.path("node"), &machine.path("volume"));
        for _ in 0..empty_starts {
            machine.mount(None);
            assert_ne!(machine.register().await.expect("an empty start").0, voter);
        }
        machine.mount(Some("backup"));
        assert_ne!(machine.register().await.expect("a new database").0, voter);
        assert!(machine.has_quarantined());
        machine.mount(Some("volume"));
        assert_eq!(machine.register().await.expect("the voter"), (voter, 3));
        assert!(!machine.has_quarantined());
    }
}

#[tokio::test]
async fn a_stopped_cluster_starts_on_its_disk_after_the_registrations_expire() {
    let machine = Machine::new().await;
    let database = machine.run().await;
    let node = Node::start_on(Opened::attempt(&machine.settings, machine.buckets.clone()).await.expect("opens"), None);
    let node = node.expect("starts");
    node.serving().await.expect("serves");
    node.close(async {}).await.expect("stops");
    node.release();
    assert_eq!(node.components.registry.store.voters(), []);
    machine.store().delete_registrations(std::slice::from_ref(&node.config().node_id)).await.expect("deleted");
    assert_eq!(machine.run().await, database);
    assert!(!machine.has_quarantined());
}

#[tokio::test]
async fn a_superseded_disk_stays_until_the_bucket_has_its_writes() {
    let mut machine = Machine::new().await;
    machine.settings.config.chunk_age = Duration::from_secs(3_600);
    machine.run_until(|_| true).await;
    copy_files(&machine.path("node"), &machine.path("original"));
    machine.register().await.expect("a copy registers, and uploads nothing");
    copy_files(&machine.path("node"), &machine.path("copy"));
    machine.mount(Some("original"));
    let failure = machine.register().await.expect_err("refused");
    assert!(matches!(failure.refusal(), Some(Refusal::OnlyCopy { .. })), "{failure}");
    assert!(!machine.has_quarantined());

    machine.settings.config.chunk_age = Duration::from_millis(10);
    machine.mount(Some("copy"));
    machine.run().await;
    machine.mount(Some("original"));
    machine.register().await.expect("a new database");
    assert!(machine.has_quarantined());
}

#[tokio::test]
async fn a_voter_that_an_older_release_has_replaced_counts_as_a_backup() {
    let machine = Machine::new().await;
    let voter = machine.run().await;
    let store = machine.store();
    let (own, version) = store.registration(&machine.settings.config.node_id).await.expect("read").expect("registered");
    let other = Registration { incarnation: Incarnation(voter.0 ^ 1), stopped: true, ..own };
    store.swap_registration(Some(&version), &other).await.expect("written");
    assert_ne!(machine.register().await.expect("a new database").0, voter);
}

#[tokio::test]
async fn a_running_voter_takes_its_name_back_unless_a_copy_of_it_has_run() {
    for copy_has_run in [false, true] {
        let machine = Machine::new().await;
        let node = alone(machine.directory.path(), |config| config.copies_min = 1).await;
        eventually("a voter", || {
            node.components.registry.manifest().is_some_and(|manifest| !manifest.voters.is_empty())
        })
        .await;
        let store = machine.store();
        let me = &node.components.registry.me;
        let (own, version) = store.registration(&me.node_id).await.expect("read").expect("registered");
        let mut other = Registration { incarnation: Incarnation(me.incarnation.0 ^ 1), ..own.clone() };
        other.set_replaced(&Registration { boot: own.boot + u64::from(copy_has_run), ..own }, &[]);
        store.swap_registration(Some(&version), &other).await.expect("written");
        let is_back = async || store.registrations().await.expect("listed")[0].incarnation == me.incarnation;
        wait_for("the node to exit or to take its name back", async || {
            if node.has_ended() || is_back().await {
                return true;
            }
            // Makes the engine read the registrations.
            node.components.driver.peer_up(NodeId::new("unknown").expect("a name"));
            false
        })
        .await;
        assert_eq!((node.has_ended(), is_back().await), (copy_has_run, !copy_has_run));
        node.finish().await;
    }
}

#[tokio::test]
async fn a_database_without_a_vote_yields_to_its_successor() {
    let machine = Machine::new().await;
    let (first, _) = machine.register().await.expect("the first start");
    copy_files(&machine.path("node"), &machine.path("first"));
    machine.mount(None);
    machine.register().await.expect("an empty start");
    machine.mount(Some("first"));
    assert_ne!(machine.register().await.expect("a new database").0, first);
}

#[tokio::test]
async fn a_database_that_is_ahead_of_its_registration_only_had_an_interrupted_start() {
    let machine = Machine::new().await;
    let (first, _) = machine.register().await.expect("the first start");
    Database::open(&machine.settings.config).await.expect("opens").db.count_start().expect("counted");
    assert_eq!(machine.register().await.expect("it registers"), (first, 3));
}

#[tokio::test]
async fn a_restored_backup_is_still_detected_after_failed_starts() {
    let mut machine = Machine::new().await;
    let (first, _) = machine.register().await.expect("the first start");
    copy_files(&machine.path("node"), &machine.path("backup"));
    machine.register().await.expect("the second start");
    machine.mount(Some("backup"));
    let faulty = Arc::new(FaultBucket::new(machine.buckets.control.clone()));
    machine.buckets.control = faulty.clone();
    faulty.inject(BucketOp::Get, "nodes/", 0, u64::MAX, BucketFault::Refused);
    for _ in 0..3 {
        assert!(machine.register().await.is_err());
    }
    faulty.clear();
    assert_ne!(machine.register().await.expect("a new database").0, first);
}

#[tokio::test]
async fn a_database_from_a_start_that_never_registered_is_replaced() {
    let machine = Machine::new().await;
    machine.register().await.expect("the first start");
    // The disk is lost, and the next process is killed right after it creates a database.
    machine.mount(None);
    let killed = Database::open(&machine.settings.config).await.expect("a database").identity;
    let (next, _) = machine.register().await.expect("it registers");
    assert_ne!(next, killed.incarnation, "that one may be a copy of one that was started");
    assert!(!machine.has_quarantined());
}

#[tokio::test]
async fn a_database_with_entries_needs_a_bucket_that_knows_it() {
    let mut machine = Machine::new().await;
    let other = Machine::new().await;
    let voter = machine.run().await;
    let own = std::mem::replace(&mut machine.buckets, other.buckets.clone());
    let refused = machine.register().await.expect_err("refused");
    assert!(matches!(refused.refusal(), Some(Refusal::UnknownDatabase { .. })), "{refused}");
    assert!(other.store().registrations().await.expect("listed").is_empty(), "the next start would be let in");

    machine.buckets = own;
    let registration = machine.path("store").join(layout::node(&machine.settings.config.node_id));
    std::fs::remove_file(&registration).expect("removed");
    assert_eq!(machine.register().await.expect("the cluster counts on it"), (voter, 2));
    std::fs::write(&registration, "{").expect("damaged");
    assert_eq!(machine.register().await.expect("it replaces the damaged object"), (voter, 3));
    assert_eq!(machine.store().registrations().await.expect("listed").len(), 1);
}

/// The Elector marks the registration because the node has been down for a long time.
#[tokio::test]
async fn a_start_recognizes_its_own_registration_after_it_was_marked_as_stopped() {
    let mut machine = Machine::new().await;
    let elector = machine.store();
    let faulty = Arc::new(FaultBucket::new(machine.buckets.control.clone()));
    machine.buckets.control = faulty.clone();
    let (first, _) = machine.register().await.expect("the first start");
    // The response is lost and the read-back is delayed. The paused clock stands still while the Elector writes.
    tokio::time::pause();
    faulty.inject(BucketOp::Swap, "nodes/", 0, 1, BucketFault::UnclearDone);
    faulty.inject(BucketOp::Get, "nodes/", 2, 1, BucketFault::Delay(Duration::from_secs(5)));
    let node = &machine.settings.config.node_id;
    let registered = async || elector.registration(node).await.expect("read").expect("registered").0;
    let marked = async {
        wait_for("the second registration", async || registered().await.boot >= 2).await;
        mark_stopped(&elector, node, first).await.expect("marked");
        // Unlike the mark, a member call also changes the nonce.
        elector.amend(node, |own| own.peer_urls = vec!["http://updated:2380".to_owned()]).await.expect("updated");
        assert!(registered().await.stopped);
    };
    let (started, ()) = tokio::join!(machine.register(), marked);
    assert_eq!(started.expect("its own registration is no later one"), (first, 2));
    assert!(!registered().await.stopped);
}

/// The bucket loses the registration as soon as it has it, before or after the start's listing.
#[tokio::test]
async fn a_start_remembers_a_registration_that_the_bucket_loses_at_once() {
    let mut machine = Machine::new().await;
    machine.settings.default_elections = crate::Elections::Voters;
    machine.run().await;
    let mut slow = netsy_objects::BucketConfig::file(machine.path("store"));
    slow.extra_latency = Duration::from_millis(30);
    let slow = netsy_objects::open(&slow).await.expect("a bucket");
    let store = machine.store();
    let me = &machine.settings.config.node_id;
    let lose = async {
        let stored_boot = async || store.registration(me).await.expect("read").map(|(stored, _)| stored.boot);
        wait_for("the second registration", async || stored_boot().await != Some(1)).await;
        machine.buckets.control.delete(&layout::node(me)).await.expect("deleted");
    };
    let (opened, ()) = tokio::join!(Opened::attempt(&machine.settings, slow), lose);
    assert_eq!(opened.expect("opens").registrations.iter().map(|own| own.boot).collect::<Vec<_>>(), [2]);
}

/// Otherwise a member without a vote would be refused as unknown to its own cluster's new bucket.
#[tokio::test]
async fn a_start_that_sees_a_refilled_manifest_sees_the_registrations_too() {
    let machine = Machine::new().await;
    machine.run().await;
    let objects = [layout::node(&machine.settings.config.node_id), layout::CLUSTER.to_owned()];
    let objects = objects.map(|key| machine.path("store").join(key));
    let contents = objects.each_ref().map(|path| std::fs::read(path).expect("an object"));
    for path in &objects {
        std::fs::remove_file(path).expect("removed");
    }

    tokio::time::pause();
    let faulty = Arc::new(FaultBucket::new(machine.buckets.control.clone()));
    faulty.inject(BucketOp::Get, layout::CLUSTER, 0, 1, BucketFault::Delay(Duration::from_secs(2)));
    let refill = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        for (path, content) in objects.iter().zip(contents) {
            std::fs::write(path, content).expect("written");
        }
    };
    let store = ManifestStore::new(faulty);
    let (view, ()) = tokio::join!(fit::BucketView::read(&store), refill);

    let view = view.expect("read");
    assert_eq!((view.manifest.is_some(), view.registrations.len()), (true, 1));
}

#[tokio::test]
async fn a_voter_that_cannot_read_the_manifest_does_not_wait_for_the_log() {
    let mut machine = Machine::new().await;
    machine.settings.default_elections = crate::Elections::Voters;
    machine.run().await;
    let faulty = Arc::new(FaultBucket::new(machine.buckets.control.clone()));
    machine.buckets.control = faulty.clone();
    machine.buckets.data = faulty.clone();
    faulty.inject(BucketOp::Get, layout::CLUSTER, 0, u64::MAX, BucketFault::Unavailable);
    faulty.inject(BucketOp::List, "log/", 0, u64::MAX, BucketFault::Hang(Duration::from_secs(3_600)));
    machine.settings.bucket_wait = Duration::from_secs(3_600);
    let opening = Opened::attempt(&machine.settings, machine.buckets.clone());
    let opened = tokio::time::timeout(Duration::from_secs(60), opening).await.expect("no wait for the log");
    assert!(!opened.expect("opens").is_registered());
}

#[tokio::test]
async fn nodes_registered_before_the_peer_listener_started_are_dialed() {
    let mut other = Machine::new().await;
    let node = alone(other.directory.path(), |_| ()).await;
    let name = NodeId::new("other").expect("a name");
    other.settings.config.node_id = name.clone();
    other.settings.config.data_dir = other.path("other");
    other.settings.config.advertise_peer = vec!["http://127.0.0.1:1".to_string()];
    other.register().await.expect("it registers");
    // Makes the engine read the registrations.
    node.components.driver.peer_up(name.clone());
    eventually("the listing", || node.components.registry.members().get(&name).is_some()).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    handler::listen(&node, PeerEndpoint { listeners: listener.into(), tls: None }).expect("listens");
    assert!(node.components.peers.get().is_some_and(|peers| peers.peer(&name).is_some()));
    node.finish().await;
}
