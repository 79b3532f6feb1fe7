//! What any release stored opens whole: from its disks, from its bucket alone, and from its backup.
//!
//! Each release recorded its archives itself, together with the state that it served.

mod archive;
mod record;
mod state;
mod suite_older_nodes;

use crate::cluster::recover::{confirmation_token, plan};
use archive::{Archive, Setup};
use netsy_e2e::nodes::Nodes;
use netsy_e2e::{eventually, ops, retry};
use state::{State, root};

const ALL: [usize; 3] = [1, 2, 3];

/// The feature level in the bucket. The first release records none.
fn feature_level(nodes: &Nodes) -> u64 {
    let manifest = std::fs::read(nodes.store().join("cluster.json")).expect("read");
    serde_json::from_slice::<serde_json::Value>(&manifest).expect("JSON")["feature_level"].as_u64().unwrap_or(1)
}

fn wipe_disks(nodes: &mut Nodes) {
    for number in ALL {
        nodes.node(number).wipe_local_database();
    }
}

/// Waits until each of these nodes serves `expected`.
async fn assert_serves(nodes: &mut Nodes, numbers: &[usize], expected: &State) {
    for &number in numbers {
        let state = State::read(nodes.node(number)).await;
        assert_eq!(state, *expected, "on n{number}");
    }
}

/// Asserts that the running nodes have the current feature level, accept a write, and keep everything over a crash.
async fn assert_continues(nodes: &mut Nodes, numbers: &[usize]) {
    let first = numbers[0];
    let mut expected = State::read(nodes.node(first)).await;

    let writer = root(nodes.node(first)).await;
    let put = async || writer.send("KV/Put", ops::put("upgraded", "yes")).await.map_err(|status| status.to_string());
    retry(60, put).await;
    eventually("the current feature level", || feature_level(nodes) == 6).await;

    let written = State::read(nodes.node(first)).await;
    expected.keys.extend(written.keys.get_key_value("upgraded").map(|(key, value)| (key.clone(), value.clone())));
    assert!(written.revision > expected.revision, "{written:?}");
    assert_eq!(written.keys, expected.keys);

    nodes.kill_all();
    for &number in numbers {
        nodes.node(number).spawn();
    }
    assert_serves(nodes, numbers, &written).await;
}

async fn opens_from_disks(archive: &Archive) {
    let mut nodes = archive.unpack();
    nodes.spawn();

    let expected = archive.last_state(&nodes);
    assert_serves(&mut nodes, &ALL, &expected).await;
    archive.assert_members(&mut nodes).await;
    assert_continues(&mut nodes, &ALL).await;
}

async fn opens_with_one_voter_absent(archive: &Archive) {
    let mut nodes = archive.unpack();
    nodes.node(1).spawn();
    nodes.node(2).spawn();

    let expected = archive.last_state(&nodes);
    assert_serves(&mut nodes, &[1, 2], &expected).await;
    assert_continues(&mut nodes, &[1, 2]).await;

    let expected = State::read(nodes.node(1)).await;
    nodes.node(3).spawn();
    assert_serves(&mut nodes, &[3], &expected).await;
}

async fn opens_from_the_bucket(archive: &Archive) {
    let mut nodes = archive.unpack();
    wipe_disks(&mut nodes);
    nodes.spawn();

    if archive.setup == Setup::Killed {
        // The voters' disks may have had more, so the operator must accept their loss.
        let lost = "n1,n2,n3";
        let token = confirmation_token(&plan(&nodes, 1, lost).await);
        nodes.command(1, &["recover", "--lost", lost, "--confirm", &token]).expect("a recovery");
    }

    let expected = archive.uploaded_state(&nodes);
    State::read(nodes.node(1)).await.assert_succeeds(&expected);
    assert_continues(&mut nodes, &ALL).await;
}

/// Starts new nodes on a bucket that `fill` has put in the place of the archive's.
async fn opens_from_a_copy(archive: &Archive, fill: impl FnOnce(&Nodes)) {
    let mut nodes = archive.unpack();
    wipe_disks(&mut nodes);
    std::fs::remove_dir_all(nodes.store()).expect("remove the bucket");
    fill(&nodes);
    nodes.node(1).spawn();

    let expected = archive.uploaded_state(&nodes);
    State::read(nodes.node(1)).await.assert_succeeds(&expected);
    assert_continues(&mut nodes, &[1]).await;
}

/// The cases run in turn, because they share the archive's peer addresses.
async fn opens(release: &str, setup: Setup) {
    let archive = Archive::of(release, setup);
    opens_from_disks(&archive).await;
    opens_with_one_voter_absent(&archive).await;
    if setup != Setup::EtcdMode {
        opens_from_the_bucket(&archive).await;
    }

    if archive.has_backup() {
        opens_from_a_copy(&archive, |nodes| archive.restore(nodes, &nodes.store())).await;
        let adopt = |nodes: &Nodes| std::fs::rename(nodes.directory().join("restored"), nodes.store()).expect("rename");
        opens_from_a_copy(&archive, adopt).await;
    }
}

macro_rules! archives {
    ($($test:ident: $release:literal, $setup:ident;)*) => {
        const TESTED: &[(&str, Setup)] = &[$(($release, Setup::$setup)),*];

        $(#[tokio::test]
        async fn $test() {
            opens($release, Setup::$setup).await;
        })*
    };
}

archives! {
    level_1_stopped: "bac25d6", Stopped;
    level_1_killed: "bac25d6", Killed;
    level_2_stopped: "af657fd", Stopped;
    level_2_killed: "af657fd", Killed;
    level_2_etcd_mode: "af657fd", EtcdMode;
    level_3_stopped: "1c7a8929", Stopped;
    level_3_killed: "1c7a8929", Killed;
    level_3_etcd_mode: "1c7a8929", EtcdMode;
    level_4_stopped: "9b1246b1", Stopped;
    level_4_killed: "9b1246b1", Killed;
    level_4_etcd_mode: "9b1246b1", EtcdMode;
    level_5_stopped: "48ab0181", Stopped;
    level_5_killed: "48ab0181", Killed;
    level_5_etcd_mode: "48ab0181", EtcdMode;
    level_6_stopped: "8a1db2e4", Stopped;
    level_6_killed: "8a1db2e4", Killed;
    level_6_etcd_mode: "8a1db2e4", EtcdMode;
    release_0_6_stopped: "3f5bb890", Stopped;
    release_0_6_killed: "3f5bb890", Killed;
    release_0_6_etcd_mode: "3f5bb890", EtcdMode;
}

#[test]
fn every_release_has_its_archives() {
    for archive in archive::RELEASES.lines().flat_map(Archive::all_of) {
        assert!(TESTED.contains(&(archive.release, archive.setup)), "{archive:?} is not tested");
    }
}
