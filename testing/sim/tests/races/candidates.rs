//! The cluster makes progress although the node that an election would pick first cannot lead (R33).

use super::{FOR_GOOD, catches, crash, put, scenario};
use netsy_mutants::Mutant;
use netsy_protocol::delegation::Elections;
use netsy_sim::scenario::{Fault, Scenario, Weather};
use netsy_sim::script::{Cluster, PRIMARY};

const REPLICA: usize = 1;

/// Whether a write through `node` succeeds within 25 s.
async fn accepts_write(cluster: &Cluster, node: usize) -> bool {
    for _ in 0..25 {
        let sent = cluster.send(node, put("key"));
        cluster.run_for(1_000).await;
        if cluster.response(sent).is_some() {
            return true;
        }
    }
    false
}

#[test]
fn a_resumed_cluster_replaces_a_primary_whose_writes_fail_after_its_seal() {
    for elections in [Elections::Bucket, Elections::Voters] {
        let scenario = Scenario { elections, ..scenario() };
        catches(Mutant::OnlyVotersRelieve, "no write succeeds", &scenario, |cluster| async move {
            let nodes = [0, 1, 2];
            cluster.call(put("key")).await;
            for node in [2, 1, PRIMARY] {
                cluster.inject(Fault::Stop { node, down: FOR_GOOD });
                cluster.until("the node has exited", || cluster.is_down(node)).await;
            }

            let seals = nodes.map(|node| cluster.seals_by(node));
            let sealer = || nodes.into_iter().find(|node| cluster.seals_by(*node) > seals[*node]);
            for node in nodes {
                cluster.start(node);
            }
            cluster.until("a node has sealed", || sealer().is_some()).await;
            let sealer = sealer().expect("a seal");
            cluster.refuse_writes(sealer);

            let healthy = (sealer + 1) % nodes.len();
            cluster.until("another node runs", || cluster.is_running(healthy)).await;
            cluster.check(accepts_write(&cluster, healthy).await, "no write succeeds beside two healthy nodes");
        });
    }
}

#[test]
fn a_stopping_primary_is_not_elected_again_for_its_faster_disk() {
    // One promise elects: that of one of two voters, or of any node where only the bucket commits.
    for (nodes, quorum) in [(2, -1), (2, 0)] {
        let weather = Weather { slow_sync_ms: (300, 300), ..Weather::FAIR };
        let mut scenario = Scenario { nodes, started: nodes, weather, ..scenario() };
        scenario.settings.quorum = quorum;

        catches(Mutant::UnfitWinnerNotAwaited, "was elected again", &scenario, |cluster| async move {
            cluster.call(put("key")).await;
            cluster.run_for(1_000).await;
            let seals = cluster.seals_by(PRIMARY);

            cluster.inject(Fault::SlowDisk { node: REPLICA, length: FOR_GOOD });
            cluster.inject(Fault::Stop { node: PRIMARY, down: FOR_GOOD });
            cluster.until("the Primary has exited", || cluster.is_down(PRIMARY)).await;
            cluster.check(cluster.seals_by(PRIMARY) == seals, "the stopping Primary was elected again");
            cluster.check(cluster.count("drain_incomplete") == 0, "the stop is incomplete");
            cluster.check(accepts_write(&cluster, REPLICA).await, "the successor accepts no write");
        });
    }
}

/// Two members. Once one of them is a learner, only the bucket commits, and an election needs no voter's log.
fn two_members() -> Scenario {
    let mut scenario = Scenario { nodes: 2, started: 2, listed: true, elections: Elections::Voters, ..scenario() };
    scenario.settings.deregistration_timeout = 0;
    scenario
}

async fn learner_waits_for_voter(cluster: &Cluster) {
    cluster.run_for(15_000).await;
    cluster.check(cluster.primary() != Some(REPLICA), "a learner leads");

    cluster.start(PRIMARY);
    cluster.check(accepts_write(cluster, REPLICA).await, "no write succeeds after the voter's return");
    cluster.check(cluster.primary() == Some(PRIMARY), "a learner leads");
}

#[test]
fn a_learner_does_not_succeed_the_only_voter_after_a_crash() {
    catches(Mutant::LearnerElected, "a learner leads", &two_members(), |cluster| async move {
        cluster.call(put("key")).await;
        cluster.rejoin_as_learner(REPLICA).await;
        cluster.inject(crash(PRIMARY));
        learner_waits_for_voter(&cluster).await;
    });
}

#[test]
fn a_learner_does_not_succeed_the_only_voter_after_a_graceful_stop() {
    catches(Mutant::LearnerElected, "a learner leads", &two_members(), |cluster| async move {
        cluster.call(put("key")).await;
        cluster.rejoin_as_learner(REPLICA).await;
        cluster.inject(Fault::Stop { node: PRIMARY, down: FOR_GOOD });
        cluster.until("the Primary has exited", || cluster.is_down(PRIMARY)).await;
        learner_waits_for_voter(&cluster).await;
    });
}
