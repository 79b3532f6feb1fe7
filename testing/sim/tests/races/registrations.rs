//! A process starts just after the bucket has lost registrations (R23, R27).

use super::{A_WHILE, FOR_GOOD, catches, crash, put, scenario};
use netsy_mutants::Mutant;
use netsy_protocol::delegation::Elections;
use netsy_runtime::simulation::Point;
use netsy_sim::scenario::{Fault, Scenario};
use netsy_sim::script::PRIMARY;

/// Members of one `--initial-cluster`, which elect without the bucket.
fn listed_members() -> Scenario {
    Scenario { elections: Elections::Voters, listed: true, ..scenario() }
}

#[test]
fn a_cluster_with_only_a_reservation_left_does_not_count_as_stopped() {
    catches(Mutant::PartialListingLooksStopped, "was not refused", &listed_members(), |cluster| async move {
        cluster.add_learner().await;
        cluster.run_for(A_WHILE).await;

        // The members cannot register again before the second installation has listed the registrations.
        cluster.inject(Fault::SecondInstallation);
        for node in 0..3 {
            cluster.lose_registration(node);
            cluster.inject(Fault::CutStore { node, length: A_WHILE });
        }
        cluster.until("the installation is refused", || cluster.count("second installation refused") > 0).await;
    });
}

#[test]
fn a_returned_database_outdates_the_candidate_that_replaced_it() {
    const VOTER: usize = 1;
    const MISTAKEN: &str = "the voter takes the candidate's database for its own";

    catches(Mutant::ReturnedDatabaseStaysReplaced, MISTAKEN, &listed_members(), |cluster| async move {
        let database_known_to = |node| cluster.cached_registration(node, VOTER).map(|known| known.incarnation);
        let original = database_known_to(VOTER);

        // A candidate registers from an empty directory. It stores no entries, so it does not get the vote.
        cluster.inject(crash(VOTER));
        cluster.mount(VOTER, false);
        cluster.hold(VOTER, Point::LocalCommit);
        cluster.call(put("a")).await;
        cluster.start(VOTER);
        cluster.until("the Primary knows the candidate", || database_known_to(PRIMARY) != original).await;
        cluster.run_for(A_WHILE).await;

        // The original database finds no registration, so its own does not name the candidate as replaced. The other
        // nodes cannot write the candidate's registration again.
        cluster.inject(Fault::CutStore { node: PRIMARY, length: FOR_GOOD });
        cluster.inject(Fault::CutStore { node: 2, length: FOR_GOOD });
        cluster.inject(crash(VOTER));
        cluster.mount(VOTER, true);
        cluster.lose_registration(VOTER);

        // The voter applies the candidate's record. The record of its own return cannot commit yet.
        let recorded = cluster.status(PRIMARY).visible;
        cluster.hold(2, Point::LocalCommit);
        cluster.start(VOTER);
        cluster.until("the voter runs", || cluster.is_running(VOTER)).await;
        cluster.until("the voter applies the record", || cluster.status(VOTER).visible >= recorded).await;

        // A node saves its cache twice a second.
        cluster.run_for(1_000).await;
        cluster.check(database_known_to(VOTER) == original, MISTAKEN);
    });
}

#[test]
fn a_listing_shows_that_a_departed_node_has_returned() {
    let mut scenario = scenario();
    scenario.settings.deregistration_timeout = 0;

    catches(Mutant::DepartedNodeNeverReturns, "still counts as stopped", &scenario, |cluster| async move {
        // Longer than the interval between the listings of a steady cluster.
        const LISTED_AFTER: u64 = 330_000;
        let is_stopped = || cluster.cached_registration(PRIMARY, 2).is_some_and(|cached| cached.stopped);

        cluster.inject(Fault::Stop { node: 2, down: 10 * FOR_GOOD });
        cluster.run_for(LISTED_AFTER).await;
        cluster.check(is_stopped(), "the node has not departed");

        // Without a connection, only the bucket shows the start.
        cluster.inject(Fault::Isolate { node: 2, length: FOR_GOOD });
        cluster.start(2);
        cluster.run_for(LISTED_AFTER).await;
        cluster.check(!is_stopped(), "a running node still counts as stopped");
    });
}

#[test]
fn the_node_that_left_last_returns_with_its_disk_however_many_left_before() {
    catches(Mutant::LatestDepartedForgotten, "n2", &scenario(), |cluster| async move {
        const KEPT: usize = 64;
        cluster.call(super::put("key")).await;
        cluster.uploaded().await;
        let database = cluster.registered_database(2);
        cluster.inject(Fault::Stop { node: 2, down: FOR_GOOD });
        cluster.until("n2 has stopped", || !cluster.is_running(2)).await;

        // A start makes the nodes list the registrations.
        cluster.add_departed_nodes(KEPT + 10);
        cluster.inject(Fault::Stop { node: 1, down: 10 });
        cluster.until("the surplus is forgotten", || cluster.registrations() <= KEPT + 2).await;

        cluster.start(2);
        cluster.until("n2 follows", || cluster.is_running(2) && cluster.status(2).primary_ready).await;
        cluster.check(cluster.registered_database(2) == database, "n2 has lost its database");
    });
}
