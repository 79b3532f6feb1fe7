//! A move to another bucket, step by step (R31).

use super::{catches, passes, scenario};
use netsy_protocol::delegation::Elections;
use netsy_protocol::mutant::Mutant;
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
