//! A move to another bucket, step by step (R31).

use super::{FOR_GOOD, catches, passes, scenario};
use netsy_mutants::Mutant;
use netsy_protocol::delegation::Elections;
use netsy_runtime::simulation::Point;
use netsy_sim::scenario::{DiskFate, Fault, Loss, Scenario};
use netsy_sim::script::{Cluster, PRIMARY};

fn members() -> Scenario {
    Scenario { listed: true, elections: Elections::Voters, keep_vote_on_stop: true, ..scenario() }
}

async fn finish(cluster: &Cluster, bucket: usize) {
    for node in 0..3 {
        cluster.restart_with_bucket(node, bucket).await;
        cluster.run_for(2_000).await;
    }
}

#[test]
fn a_claim_that_no_member_has_reached_changes_nothing() {
    passes(None, &members(), |cluster| async move {
        cluster.claim_bucket().await;
        cluster.run_for(5_000).await;
        cluster.call(super::put("key")).await;
        cluster.uploaded().await;
    });
}

#[test]
fn a_member_that_registered_in_the_old_bucket_unseen_is_admitted_after_the_move() {
    catches(Mutant::OldRegistrationRefuses, "n2 follows", &members(), |cluster| async move {
        cluster.call(super::put("key")).await;
        let boot = || cluster.registered_boot(2);
        let before = boot();
        for other in [PRIMARY, 1] {
            cluster.inject(Fault::CutStore { node: other, length: 20_000 });
        }
        cluster.inject(Fault::RefuseNewConnections { node: 2, length: 20_000 });
        cluster.inject(Fault::Crash { node: 2, down: 10, disk: DiskFate::Kept });
        cluster.until("n2 has registered", || boot() > before && cluster.is_running(2)).await;
        cluster.inject(Fault::Pause { node: 2, length: 20_000 });
        cluster.set_bucket_dead(0, true);
        cluster.end_faults();

        let bucket = cluster.claim_bucket().await;
        cluster.restart_with_bucket(1, bucket).await;
        cluster.until("the new bucket is filled", || cluster.bucket() == bucket).await;
        cluster.restart_with_bucket(PRIMARY, bucket).await;
        cluster.set_bucket_dead(0, false);

        cluster.until("n0 runs", || cluster.is_running(PRIMARY)).await;
        let committed = cluster.status(1).committed;
        cluster
            .until("n2 follows", || cluster.status(2).primary_ready && cluster.status(2).committed >= committed)
            .await;
        finish(&cluster, bucket).await;
    });
}

#[test]
fn an_old_bucket_that_is_emptied_stays_empty() {
    catches(Mutant::OldBucketRefilled, "refilled", &members(), |cluster| async move {
        cluster.call(super::put("key")).await;
        let bucket = cluster.claim_bucket().await;
        leave_for_dead_bucket(&cluster, bucket).await;
        cluster.inject(Fault::LoseObjects(Loss::All));
        cluster.run_for(5_000).await;
        cluster.check(cluster.count("bucket_refilled") == 0, "the old bucket was refilled");

        cluster.set_bucket_dead(bucket, false);
        finish(&cluster, bucket).await;
    });
}

/// Node 1 reaches the claim, and its bucket fails before it can fill that. The node then loses leadership, by a pause.
async fn leave_for_dead_bucket(cluster: &Cluster, bucket: usize) {
    cluster.restart_with_bucket(1, bucket).await;
    cluster.until("the move is complete", || cluster.count("bucket_move_complete") > 0).await;
    cluster.set_bucket_dead(bucket, true);
    cluster.run_for(2_000).await;
    cluster.inject(Fault::Pause { node: 1, length: 20_000 });
    cluster.until("another node is Primary", || cluster.primary().is_some_and(|node| node != 1)).await;
}

#[test]
fn a_primary_fills_no_claim_that_another_move_has_made_void() {
    catches(Mutant::AnyClaimFilled, "void claim", &members(), |cluster| async move {
        cluster.call(super::put("key")).await;
        let void = cluster.claim_bucket().await;
        let bucket = cluster.claim_bucket().await;
        leave_for_dead_bucket(&cluster, bucket).await;

        cluster.restart_with_bucket(2, void).await;
        cluster.until("n2 runs", || cluster.is_running(2)).await;
        cluster.run_for(3_000).await;
        cluster.inject(Fault::MoveTo { node: 2 });
        cluster.run_for(5_000).await;
        cluster.check(cluster.bucket() != void, "a void claim was filled");

        cluster.set_bucket_dead(bucket, false);
        finish(&cluster, bucket).await;
    });
}

#[test]
fn a_successor_takes_over_in_a_new_bucket_that_has_no_snapshot_yet() {
    let two_members = Scenario { nodes: 2, started: 2, ..members() };
    catches(Mutant::GapStopsSuccessor, "n0 serves", &two_members, |cluster| async move {
        cluster.call(super::put("key")).await;
        cluster.uploaded().await;
        let bucket = cluster.claim_bucket().await;
        cluster.hold(1, Point::Repair);
        cluster.restart_with_bucket(1, bucket).await;
        cluster.until("n1 has registered in the new bucket", || cluster.count("registered_late") > 0).await;

        // Node 0 never hears of the seal. Without it, node 1 revokes.
        let revocations = cluster.count("delegation_ended");
        cluster.inject(super::crash(PRIMARY));
        cluster.until("n1 has revoked", || cluster.count("delegation_ended") > revocations).await;
        let sent = cluster.send(1, super::put("through the bucket"));
        cluster.succeeded(sent).await;
        cluster.inject(super::crash(1));

        cluster.restart_with_bucket(PRIMARY, bucket).await;
        cluster.start(PRIMARY);
        cluster.until("n0 serves", || cluster.primary() == Some(PRIMARY)).await;
    });
}

#[test]
fn a_move_continues_after_the_other_member_crashed_before_the_first_seal() {
    let two_members = Scenario { nodes: 2, started: 2, ..members() };
    passes(None, &two_members, |cluster| async move {
        cluster.call(super::put("key")).await;
        cluster.uploaded().await;
        let bucket = cluster.claim_bucket().await;
        cluster.restart_with_bucket(1, bucket).await;
        cluster.until("the new bucket is filled", || cluster.bucket() == bucket).await;
        cluster.inject(super::crash(PRIMARY));
        cluster.run_for(10_000).await;

        cluster.restart_with_bucket(PRIMARY, bucket).await;
        cluster.start(PRIMARY);
        cluster
            .until("n0 runs, and a node serves", || cluster.is_running(PRIMARY) && cluster.primary().is_some())
            .await;
        let primary = cluster.primary().expect("a Primary");
        cluster.succeeded(cluster.send(primary, super::put("later"))).await;
        cluster.until("the new bucket has a snapshot", || cluster.has_snapshot()).await;
    });
}

#[test]
fn only_the_primary_writes_the_first_snapshot_of_a_new_bucket() {
    let mut scenario = members();
    scenario.upkeep.snapshot_records = 1;
    catches(Mutant::AnyNodeWritesFirstSnapshot, "first snapshot", &scenario, |cluster| async move {
        cluster.call(super::put("key")).await;
        cluster.uploaded().await;
        let bucket = cluster.claim_bucket().await;
        (0..3).for_each(|node| cluster.hold(node, Point::Repair));
        for node in [2, 1, PRIMARY] {
            cluster.restart_with_bucket(node, bucket).await;
            cluster.run_for(5_000).await;
            if node == 2 {
                cluster.until("the new bucket is filled", || cluster.bucket() == bucket).await;
            }
        }

        cluster.run_for(10_000).await;
        cluster.check(!cluster.has_snapshot(), "another node than the Primary wrote the first snapshot");
    });
}

#[test]
fn an_isolated_voter_starts_in_the_filled_bucket() {
    let scenario = Scenario { reboots: true, ..members() };
    catches(Mutant::DestinationIsStrange, "n2 cannot start", &scenario, |cluster| async move {
        cluster.call(super::put("key")).await;
        let bucket = cluster.claim_bucket().await;
        for node in [1, PRIMARY] {
            cluster.restart_with_bucket(node, bucket).await;
            cluster.run_for(5_000).await;
        }
        cluster.until("the new bucket is filled", || cluster.bucket() == bucket).await;

        // After the loss of power, the node cannot tell that it has run on this machine.
        cluster.inject(Fault::PowerLoss { node: 2, down: FOR_GOOD });
        cluster.restart_with_bucket(2, bucket).await;
        cluster.inject(Fault::Isolate { node: 2, length: FOR_GOOD });
        cluster.start(2);
        cluster.until("n2 runs", || cluster.is_running(2)).await;
    });
}

#[test]
fn a_node_without_a_vote_or_a_registration_starts_in_the_filled_bucket() {
    let scenario = Scenario { listed: false, keep_vote_on_stop: false, ..members() };
    catches(Mutant::DestinationIsStrange, "not registered in the bucket", &scenario, |cluster| async move {
        cluster.call(super::put("key")).await;
        cluster.inject(Fault::Stop { node: 2, down: FOR_GOOD });
        cluster.until("n2 has stopped", || !cluster.is_running(2)).await;
        cluster.run_for(3_000).await;

        let bucket = cluster.claim_bucket().await;
        for node in [1, PRIMARY] {
            cluster.restart_with_bucket(node, bucket).await;
            cluster.run_for(5_000).await;
        }
        cluster.until("the new bucket is filled", || cluster.bucket() == bucket).await;

        for node in [1, PRIMARY] {
            cluster.inject(Fault::CutStore { node, length: FOR_GOOD });
        }
        cluster.lose_registration(2);
        cluster.restart_with_bucket(2, bucket).await;
        cluster.start(2);
        cluster.until("n2 has registered", || cluster.registered_boot(2).is_some()).await;
    });
}

#[test]
fn voters_that_resumed_from_their_disks_elect_although_an_elector_began_first() {
    let scenario = Scenario { keep_vote_on_stop: false, listed: false, ..members() };
    catches(Mutant::ElectorBlocksResumedVoters, "a Primary is elected", &scenario, |cluster| async move {
        cluster.call(super::put("key")).await;
        for node in [2, 1, PRIMARY] {
            cluster.run_for(3_000).await;
            cluster.inject(Fault::Stop { node, down: FOR_GOOD });
            cluster.until("the node has stopped", || !cluster.is_running(node)).await;
        }

        cluster.inject(Fault::KeepVotes { is_stated: true });
        cluster.inject(Fault::StoreDown { length: FOR_GOOD });
        (0..3).for_each(|node| cluster.start(node));
        cluster.until("the voters have resumed", || cluster.primary().is_some()).await;
        cluster.run_for(2_000).await;
        (0..3).for_each(|node| cluster.inject(super::crash(node)));

        // Alone, the last Primary acts as the Elector, but may not swap the manifest.
        let elections = cluster.count("election_begun");
        cluster.end_faults();
        cluster.start(PRIMARY);
        cluster.until("the Elector has begun", || cluster.count("election_begun") > elections).await;
        cluster.start(1);
        cluster.until("a Primary is elected", || cluster.primary().is_some()).await;
    });
}
