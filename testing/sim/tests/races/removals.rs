//! A removal takes the member's vote before it commits the tombstone (R26).

use super::{FOR_GOOD, catches, passes, scenario};
use netsy_mutants::Mutant;
use netsy_protocol::delegation::Elections;
use netsy_sim::scenario::{DiskFate, Fault, Scenario};
use netsy_sim::script::{Cluster, PRIMARY};

fn members(nodes: usize) -> Scenario {
    let mut scenario = Scenario { nodes, started: nodes, listed: true, elections: Elections::Voters, ..scenario() };
    scenario.settings.deregistration_timeout = 0;
    scenario
}

fn voters(cluster: &Cluster) -> usize {
    cluster.status(PRIMARY).manifest.map_or(0, |manifest| manifest.voters.len())
}

fn destroy(cluster: &Cluster, node: usize) {
    cluster.inject(Fault::Crash { node, down: FOR_GOOD, disk: DiskFate::Kept });
}

#[test]
fn a_running_member_stays_while_the_bucket_refuses_a_change_of_the_voters() {
    catches(Mutant::RemovalKeepsVote, "removed with its vote", &members(3), |cluster| async move {
        cluster.call(super::put("key")).await;
        cluster.inject(Fault::StoreRefuses { length: FOR_GOOD, reads: true });
        for node in [1, PRIMARY] {
            cluster.check(!cluster.remove_member(node).await, "a running member was removed with its vote");
        }

        cluster.end_faults();
        cluster.run_for(5_000).await;
        cluster.check(voters(&cluster) == 3, "a failed removal has cost a vote");
        cluster.check(cluster.remove_member(1).await, "the removal failed although the bucket works");
        cluster.check(voters(&cluster) == 2, "a member was removed with its vote");
    });
}

#[test]
fn only_one_dead_member_can_be_removed_during_an_outage_and_its_vote_goes_afterwards() {
    passes(None, &members(5), |cluster| async move {
        cluster.call(super::put("key")).await;
        cluster.run_for(1_000).await;
        cluster.inject(Fault::StoreRefuses { length: FOR_GOOD, reads: true });
        destroy(&cluster, 3);
        destroy(&cluster, 4);
        cluster.run_for(1_000).await;

        cluster.check(cluster.remove_member(3).await, "a dead member cannot be removed during an outage");
        cluster.check(!cluster.remove_member(4).await, "a second member was removed with its vote");

        cluster.end_faults();
        cluster.until("the removed member has no vote", || voters(&cluster) == 4).await;
        cluster.until("the bucket records the removal", || cluster.has_tombstone(3)).await;
    });
}

#[test]
fn a_member_that_restarts_just_before_its_tombstone_is_written_stops() {
    catches(Mutant::ReplicasKeepRemovedMember, "n3 has stopped", &members(5), |cluster| async move {
        cluster.call(super::put("key")).await;
        cluster.run_for(1_000).await;
        destroy(&cluster, 3);
        cluster.inject(Fault::CutStore { node: PRIMARY, length: FOR_GOOD });
        cluster.inject(Fault::Cut { from: 3, to: PRIMARY, length: FOR_GOOD });
        cluster.inject(Fault::Cut { from: PRIMARY, to: 3, length: FOR_GOOD });
        cluster.start(3);
        cluster.until("n3 runs", || cluster.is_running(3)).await;
        cluster.run_for(500).await;

        cluster.end_faults();
        cluster.inject(Fault::Cut { from: 3, to: PRIMARY, length: FOR_GOOD });
        cluster.inject(Fault::Cut { from: PRIMARY, to: 3, length: FOR_GOOD });
        cluster.check(cluster.remove_member(3).await, "the removal failed");
        cluster.until("the bucket records the removal", || cluster.has_tombstone(3)).await;
        cluster.end_faults();
        cluster.until("n3 has stopped", || !cluster.is_running(3)).await;
    });
}

#[test]
fn an_empty_disk_does_not_start_as_a_member_whose_removal_the_bucket_has_missed() {
    catches(Mutant::StartsAsRemovedMember, "registered as the removed member", &members(3), |cluster| async move {
        cluster.call(super::put("key")).await;
        cluster.run_for(1_000).await;
        destroy(&cluster, 2);
        cluster.inject(Fault::Wipe { node: 2 });
        for node in [PRIMARY, 1] {
            cluster.inject(Fault::CutStore { node, length: FOR_GOOD });
        }
        cluster.run_for(1_000).await;
        cluster.check(cluster.remove_member(2).await, "a dead member cannot be removed during an outage");

        let database = cluster.registered_database(2);
        cluster.start(2);
        cluster.run_for(15_000).await;
        cluster.check(cluster.registered_database(2) == database, "an empty disk registered as the removed member");
    });
}

fn one_member() -> Scenario {
    let mut scenario = members(1);
    scenario.settings.copies_min = 1;
    scenario
}

fn copies_min(cluster: &Cluster) -> usize {
    cluster.status(PRIMARY).manifest.map_or(0, |manifest| manifest.copies_min)
}

#[test]
fn copies_min_falls_again_when_one_member_is_left() {
    catches(Mutant::CopiesMinStaysRaised, "one copy suffices", &one_member(), |cluster| async move {
        cluster.call(super::put("key")).await;
        let id = cluster.add_voter().await.expect("a second member");
        cluster.check(copies_min(&cluster) == 2, "two members commit with one copy");

        cluster.remove_added(id).await;
        cluster.until("one copy suffices", || copies_min(&cluster) == 1).await;
    });
}

#[test]
fn an_addition_that_times_out_does_not_raise_copies_min_for_good() {
    passes(None, &one_member(), |cluster| async move {
        cluster.call(super::put("key")).await;
        cluster.run_for(1_000).await;
        cluster.inject(Fault::StoreRefuses { length: FOR_GOOD, reads: false });
        cluster.check(cluster.add_voter().await.is_none(), "a member was added without the bucket");

        cluster.end_faults();
        cluster.run_for(20_000).await;
        cluster.check(copies_min(&cluster) == 1, "one member needs two copies");
    });
}
