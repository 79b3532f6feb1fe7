//! Single faults, for which more is promised than a verdict that agrees.

use super::cluster::Cluster;
use super::drill::Drill;
use super::setup::{MEMBERS, Setup, file, name};
use super::step::Step;
use netsy_e2e::{netsy_only, retry};
use netsy_fakestore::Op;

/// Returns the steps that undo it.
fn make_read_only(cluster: &Cluster, member: usize) -> [Step; 2] {
    [Op::Put, Op::Delete].map(|op| Step::Deny(member, op).apply(cluster).unwrap())
}

/// The Primary, and then the replicas by name.
async fn primary_and_replicas(cluster: &Cluster) -> [usize; MEMBERS] {
    let primary = Drill::default().primary(cluster).await.unwrap();
    let mut members = std::array::from_fn(|member| member);
    members.sort_by_key(|member| *member != primary);
    members
}

fn assert_refused(cluster: &Cluster, asked: usize, flags: &[&str]) {
    let verdict = cluster.verdict(asked, flags);
    assert!(!verdict.is_all_clear, "{flags:?}: {}", verdict.output);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_primary_transfers_leadership_and_its_writes_are_uploaded() {
    netsy_only!();
    let cluster = Cluster::start(Setup::default()).await;
    let [read_only, replica, _] = primary_and_replicas(&cluster).await;
    make_read_only(&cluster, read_only);

    let mut drill = Drill::default();
    let revision = drill.write(&cluster, replica).await.unwrap();
    let successor = retry(60, async || match cluster.primary().await? {
        primary if primary == read_only => Err("the read-only member still leads".to_owned()),
        primary => Ok(primary),
    })
    .await;
    drill.await_upload(&cluster, successor, revision).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_replica_does_not_block_a_failover_through_the_bucket() {
    netsy_only!();
    let mut cluster = Cluster::start(Setup { has_bucket_elections: true, ..Setup::default() }).await;
    assert_eq!(cluster.status(0).await.unwrap()["cluster"]["elections"], "bucket");

    // Of two replicas with equal logs, an election prefers the first by name.
    let [primary, read_only, healthy] = primary_and_replicas(&cluster).await;
    make_read_only(&cluster, read_only);
    let mut drill = Drill::default();
    drill.kill(&mut cluster, primary);

    let revision = drill.write(&cluster, healthy).await.unwrap();
    drill.await_upload(&cluster, healthy, revision).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_key_gets_no_all_clear_until_it_may_write() {
    netsy_only!();
    let cluster = Cluster::start(Setup::default()).await;
    let [primary, replicas @ ..] = primary_and_replicas(&cluster).await;

    // The Elector would notice without a rehearsal, because it renews its lock.
    let status = cluster.status(primary).await.unwrap();
    let read_only = replicas.into_iter().find(|member| status["cluster"]["elector"] != name(*member)).unwrap();
    let repair = make_read_only(&cluster, read_only);
    assert_refused(&cluster, primary, &["--check"]);

    for step in repair {
        step.apply(&cluster);
    }
    cluster.await_all_clear(primary).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_data_directory_gets_no_all_clear_and_no_other_member_can_stop() {
    netsy_only!();
    let cluster = Cluster::start(Setup { has_file_store: true, ..Setup::default() }).await;
    let [primary, other, victim] = primary_and_replicas(&cluster).await;
    Step::Destroy(cluster.servers[victim].data_dir()).apply(&cluster);

    assert_refused(&cluster, primary, &["--check"]);
    assert_refused(&cluster, primary, &["--can-stop", &name(other)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_only_cached_credentials_cannot_stop() {
    netsy_only!();
    let cluster = Cluster::start(Setup { has_token_file: true, ..Setup::default() }).await;
    let [primary, _, victim] = primary_and_replicas(&cluster).await;
    let repair = Step::Delete(file(&cluster.servers[victim], "token")).apply(&cluster).unwrap();
    assert_refused(&cluster, primary, &["--can-stop", &name(victim)]);

    repair.apply(&cluster);
    cluster.await_all_clear(primary).await;
}
