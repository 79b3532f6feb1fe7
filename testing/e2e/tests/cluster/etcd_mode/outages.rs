//! A new cluster's voters elect, so it survives during a bucket outage what etcd survives.

use super::members::{Members, await_log, recover_without_disks};
use crate::cluster::metrics;
use netsy_api::etcdserverpb::PutRequest;
use netsy_e2e::etcdctl::Etcdctl;
use netsy_e2e::ports::free_address;
use netsy_e2e::{Server, eventually, retry, served};
use netsy_fakestore::real::{KEY_ID, SECRET};
use netsy_fakestore::{Calls, Fault, FaultKind, Op};
use netsy_harness::proxy::Mode;
use netsy_harness::{Store, StoreKind};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Members on an S3 mock.
pub(super) struct Cluster {
    pub(super) members: Members,
    pub(super) store: Store,
    directory: tempfile::TempDir,
}

impl Cluster {
    pub(super) async fn start(count: usize) -> Self {
        Self::start_with(count, &[]).await
    }

    /// Returns once every member could elect without the bucket.
    pub(super) async fn start_with(count: usize, flags: &[String]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::start(StoreKind::Fake, free_address().parse().unwrap(), directory.path()).await.unwrap();
        let config = directory.path().join("cluster.json");
        std::fs::write(&config, json!({ "storage": store.config() }).to_string()).unwrap();
        let env = [
            ("NETSY_CONFIG", config.to_str().unwrap()),
            ("AWS_ACCESS_KEY_ID", KEY_ID),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
        ];
        let mut members = Members::new(count, "http", flags);
        for server in &mut members.servers {
            server.options_mut().env.retain(|(name, _)| name != "NETSY_STORAGE_URL");
            server.options_mut().env.extend(env.map(|(name, value)| (name.to_owned(), value.to_owned())));
        }
        members.start().await;
        for server in &members.servers {
            eventually("all members vote and are cached", || cached_voters(server) == Some(count)).await;
            eventually("elections are delegated", || status(server)["cluster"]["elects_without_bucket"] == true).await;
        }
        Self { members, store, directory }
    }

    /// Adds `replication` to the cluster file, from the next start on.
    pub(super) fn configure(&self, replication: &Value) {
        let config = json!({ "storage": self.store.config(), "replication": replication });
        std::fs::write(self.directory.path().join("cluster.json"), config.to_string()).unwrap();
    }

    /// Waits until every running member reports the same running Primary, and returns the Primary's index.
    pub(super) async fn primary(&self) -> usize {
        retry(60, async || {
            let running = self.members.servers.iter().enumerate().filter(|(_, server)| server.process.can_respond());
            let views: Vec<_> = running.map(|(at, server)| (at, status(server))).collect();
            let is_primary =
                |name: &Value| name.is_string() && views.iter().all(|(_, view)| view["cluster"]["primary"] == *name);

            let primary = views.iter().find(|(_, view)| is_primary(&view["seen_by"]));
            primary.map(|(at, _)| *at).ok_or_else(|| format!("no common Primary: {views:?}"))
        })
        .await
    }

    /// Writes and reads `key` through every member.
    pub(super) async fn all_serve(&self, key: &str) {
        for at in 0..self.members.servers.len() {
            self.serves(at, key).await;
        }
    }

    /// Writes `key` through member `at`, and reads it back linearizably.
    pub(super) async fn serves(&self, at: usize, key: &str) {
        let etcdctl = Etcdctl::new(&self.members.servers[at]);
        eventually(key, || etcdctl.try_run(&["--command-timeout=1s", "put", key, "written"]).ok).await;
        assert_eq!(etcdctl.run(&["get", key, "--print-value-only"]).trim(), "written");
    }
}

/// Null while the member does not respond.
fn status(server: &Server) -> Value {
    let output = server.command(&["status", "--json", &format!("--endpoints={}", server.address())]);
    output.ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
}

pub(super) fn cached_voters(server: &Server) -> Option<usize> {
    let cache: Value =
        serde_json::from_slice(&std::fs::read(server.data_dir().join("cluster-cache.json")).ok()?).ok()?;
    cache["manifest"]["voters"].as_array().map(Vec::len)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_member_stops_and_starts_during_an_outage() {
    let mut cluster = Cluster::start(1).await;
    cluster.store.set(Mode::Refuse).unwrap();
    cluster.serves(0, "before").await;
    cluster.members.servers[0].stop().await;
    cluster.members.servers[0].spawn();
    cluster.serves(0, "after").await;
    let server = &cluster.members.servers[0];
    assert_eq!(Etcdctl::new(server).run(&["member", "list"]).lines().count(), 1);
    assert!(Etcdctl::new(server).try_run(&["endpoint", "health"]).ok);
    let metrics = metrics::scrape(server).await;
    assert!(metrics["netsy_primary_chunk_buffer_records"] >= 2.0 && metrics["netsy_elections_delegated"] == 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_fail_over_and_restart_while_the_bucket_refuses() {
    fail_over_restart_and_catch_up(|store| store.set(Mode::Refuse).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_fail_over_and_restart_while_the_bucket_hangs() {
    fail_over_restart_and_catch_up(|store| store.set(Mode::Hang).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_fail_over_and_restart_while_only_listings_fail() {
    fail_over_restart_and_catch_up(|store| fail_only(store, Op::List)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_fail_over_and_restart_while_only_writes_fail() {
    fail_over_restart_and_catch_up(|store| fail_only(store, Op::Put)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_fail_over_and_restart_while_only_reads_fail() {
    fail_over_restart_and_catch_up(|store| fail_only(store, Op::Get)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_restart_while_the_store_is_over_its_quota() {
    let mut cluster = Cluster::start(3).await;
    let Store::Fake { store, .. } = &cluster.store else { panic!("only the mock can refuse one kind of request") };
    store.inject(Fault::new(Calls::new(Op::Put, "*"), FaultKind::Rejected(403, "QuotaExceeded")));
    cluster.members.servers.iter_mut().for_each(Server::kill);
    cluster.members.servers.iter_mut().for_each(Server::spawn);
    cluster.all_serve("after all restarted").await;
    cluster.store.heal();
    for server in &mut cluster.members.servers {
        await_log(server, "registered_late").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_gave_up_its_vote_before_an_outage_is_not_ready() {
    let mut cluster = Cluster::start(3).await;
    cluster.configure(&json!({ "keep_vote_on_stop": false }));
    for server in &mut cluster.members.servers {
        server.stop().await;
        server.start_again().await;
    }
    let primary = cluster.primary().await;
    let (other, replica) = ((primary + 1) % 3, (primary + 2) % 3);
    // Only the stop that costs the quorum changes the voters.
    for (at, event) in [(other, "drain_disk_needed"), (replica, "drain_done")] {
        cluster.members.servers[at].stop().await;
        await_log(&mut cluster.members.servers[at], event).await;
    }
    eventually("one voter is left", || cached_voters(&cluster.members.servers[primary]) == Some(1)).await;
    cluster.members.servers[other].start_again().await;
    let server = &cluster.members.servers[primary];
    let is_delegated =
        || cached_voters(server) == Some(2) && status(server)["cluster"]["elects_without_bucket"] == true;
    eventually("elections are delegated to the other two", is_delegated).await;
    cluster.store.set(Mode::Refuse).unwrap();
    cluster.members.servers[replica].spawn();
    cluster.serves(replica, "without a vote").await;
    served(&cluster.members.servers[replica], 60, "/readyz", "[-]non_learner").await;
    cluster.store.heal();
    served(&cluster.members.servers[replica], 60, "/readyz?verbose", "[+]non_learner").await;
}

fn fail_only(store: &Store, op: Op) {
    let Store::Fake { store, .. } = store else { panic!("only the mock can fail one kind of request") };
    store.inject(Fault::new(Calls::new(op, "*"), FaultKind::StatusBefore(503)));
}

async fn fail_over_restart_and_catch_up(begin_outage: fn(&Store)) {
    let mut cluster = Cluster::start(3).await;
    begin_outage(&cluster.store);

    let killed = cluster.primary().await;
    cluster.members.servers[killed].kill();
    cluster.serves((killed + 1) % 3, "after a kill").await;
    cluster.members.servers[killed].spawn();
    cluster.serves(killed, "after a restart").await;

    let (before, endpoints) = (cluster.primary().await, format!("--endpoints={}", cluster.members.endpoints()));
    let old = status(&cluster.members.servers[before])["cluster"].take();
    cluster.members.servers[0].command(&["member", "move-primary", &endpoints]).unwrap();
    cluster.serves(before, "after a transfer").await;
    // A successor that has not reached the bucket since its restart may have transferred leadership back already.
    let is_successor = |seen: &Value| seen["term"].as_u64() > old["term"].as_u64() && seen["primary"] != old["primary"];
    let saw_successor = |server| status(server)["elections"].as_array().is_some_and(|all| all.iter().any(is_successor));
    assert!(old["term"].is_u64() && cluster.members.servers.iter().any(saw_successor));

    cluster.members.servers.iter_mut().for_each(Server::kill);
    cluster.members.servers.iter_mut().for_each(Server::spawn);
    cluster.all_serve("after all restarted").await;

    cluster.store.heal();
    for server in &mut cluster.members.servers {
        await_log(server, "registered_late").await;
    }
    let is_uploaded = |server: &Server| status(server)["nodes"][0]["unarchived_entries"] == 0;
    eventually("the bucket has caught up", || cluster.members.servers.iter().all(is_uploaded)).await;

    // Backups cross the terms that the bucket did not see.
    let backup = cluster.directory.path().join("backup").display().to_string();
    cluster.members.servers[0].command(&["backup", "--to", &backup]).unwrap();
    cluster.members.servers[0].command(&["verify", &backup]).unwrap();

    // The bucket alone has everything.
    for server in &mut cluster.members.servers {
        server.stop().await;
        std::fs::remove_dir_all(server.data_dir()).unwrap();
    }
    recover_without_disks(&mut cluster.members.servers).await;
    cluster.serves(0, "from the bucket").await;
    let keys = Etcdctl::new(&cluster.members.servers[0]).run(&["get", "--prefix", "after", "--keys-only"]);
    assert_eq!(keys.lines().filter(|line| !line.is_empty()).count(), 4, "{keys}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_switches_who_elects() {
    let cluster = Cluster::start(3).await;
    for (server, elections) in cluster.members.servers.iter().zip(["bucket", "voters"]) {
        let endpoint = format!("--endpoints={}", server.address());
        let output = server.command(&["cluster", "set", "--elections", elections, &endpoint]).unwrap();
        assert!(output.trim_end().ends_with(&format!("elections {elections}")), "{output}");
        let is_switched = |server: &Server| {
            let cluster = &status(server)["cluster"];
            cluster["elections"] == elections
                && cluster["elects_without_bucket"] == (elections == "voters")
                && cluster["electorate"]["who"] == if elections == "voters" { "voters" } else { "elector" }
        };
        eventually(elections, || cluster.members.servers.iter().all(is_switched)).await;
        assert_eq!(
            metrics::scrape(server).await["netsy_elections_delegated"],
            f64::from(u8::from(elections == "voters"))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_during_an_outage_fails_with_its_cause() {
    let cluster = Cluster::start(3).await;
    cluster.store.set(Mode::Hang).unwrap();
    let primary = cluster.primary().await;
    let both: &[&str] = &["--elections=bucket", "--quorum=1"];
    for (at, changes) in [((primary + 1) % 3, both), (primary, &["--quorum=1"])] {
        let server = &cluster.members.servers[at];
        let endpoint = format!("--endpoints={}", server.address());
        let error = server.command(&[&["cluster", "set", &endpoint], changes].concat()).unwrap_err();
        assert!(error.contains("The outcome is unknown. A change needs a Primary and the bucket"), "{error}");
        assert!(error.contains("request timed out") || error.contains("has not completed yet"), "{error}");
        assert_eq!(error.contains("the other settings were not sent"), changes == both, "{error}");
        cluster.serves(at, changes[0].trim_start_matches('-')).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_longer_election_timeout_delays_the_failover() {
    let flags = ["--election-timeout=8000", "--heartbeat-interval=100"].map(String::from);
    let mut cluster = Cluster::start_with(3, &flags).await;
    cluster.store.set(Mode::Refuse).unwrap();
    let (primary, paused_at) = (cluster.primary().await, Instant::now());
    cluster.members.servers[primary].process.pause().unwrap();
    cluster.serves((primary + 1) % 3, "after a pause").await;
    assert!(paused_at.elapsed() > Duration::from_secs(6), "{:?}", paused_at.elapsed());
}

mod suite_large {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_gibibyte_written_during_an_outage_does_not_stay_in_memory() {
        let cluster = Cluster::start(3).await;
        cluster.store.set(Mode::Refuse).unwrap();
        let servers = &cluster.members.servers;
        let mut kv = servers[cluster.primary().await].client().await.kv();
        let (mut resident, value) = (vec![], bytes::Bytes::from(vec![b'v'; 1 << 20]));
        for _half in 0..2 {
            for number in 0..512 {
                let put =
                    PutRequest { key: format!("k{}", number % 8).into(), value: value.clone(), ..Default::default() };
                kv.put(put).await.unwrap();
            }
            resident.push(servers.iter().map(Server::resident_bytes).collect::<Vec<_>>());
        }
        assert!(resident[0].iter().zip(&resident[1]).all(|(half, all)| *all < half + (64 << 20)), "{resident:?}");
        assert!(
            metrics::scrape(&servers[cluster.primary().await]).await["netsy_primary_chunk_buffer_records"] >= 1024.0
        );
    }
}
