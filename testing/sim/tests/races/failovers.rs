//! The log thread runs ahead of a change of the Primary, or behind it.

use super::{A_WHILE, FOR_GOOD, catches, crash, passes, put, scenario};
use netsy_mutants::Mutant;
use netsy_protocol::status::Role;
use netsy_runtime::simulation::Point;
use netsy_sim::scenario::Fault;
use netsy_sim::script::Cluster;
use netsy_sim::script::PRIMARY;

#[test]
fn a_promise_behind_a_failed_commit_does_not_make_its_entries_durable() {
    const REPLICA: usize = 1;

    catches(Mutant::DurableAfterFailedCommit, "for durable", &scenario(), |cluster| async move {
        cluster.hold(REPLICA, Point::LocalCommit);
        cluster.call(put("a")).await;
        cluster.reached(REPLICA, Point::LocalCommit).await;

        let term = cluster.status(PRIMARY).term;
        cluster.inject(crash(PRIMARY));
        cluster.until("a promise is queued", || cluster.status(REPLICA).promised > term).await;

        // The log thread has time for the promise before the halted process exits.
        cluster.hold(REPLICA, Point::Exit);
        cluster.inject(Fault::DiskError { node: REPLICA });
        cluster.release(REPLICA, Point::LocalCommit);
        cluster.reached(REPLICA, Point::Exit).await;
        cluster.run_for(A_WHILE).await;
    });
}

#[test]
fn a_deposed_primary_applies_committed_entries_before_it_rolls_back() {
    catches(Mutant::RollbackBeforeApply, "does not match the log", &scenario(), |cluster| async move {
        cluster.hold(1, Point::LocalCommit);
        cluster.hold(2, Point::LocalCommit);
        cluster.send(PRIMARY, put("a"));
        cluster.reached(1, Point::LocalCommit).await;

        // The engine commits the entry, but its command to apply the entry stays queued.
        let end = cluster.status(PRIMARY).end;
        cluster.hold(PRIMARY, Point::Outputs);
        cluster.release(1, Point::LocalCommit);
        cluster.release(2, Point::LocalCommit);
        cluster.until("the entry is committed", || cluster.status(PRIMARY).visible == end).await;

        // The Primary's heartbeats are held too, so it is replaced. The log thread then rolls back.
        cluster.until("the Primary steps down", || cluster.status(PRIMARY).role != Role::Primary).await;
        cluster.run_for(A_WHILE).await;
    });
}

#[test]
fn a_new_primary_spreads_no_discarded_entries_that_await_truncation() {
    const KEEPER: usize = 1;

    /// Returns whether the new Primary sealed its term while its truncation was held.
    async fn take_over(cluster: &Cluster) -> bool {
        // The object log lacks a committed entry, so each takeover reads the log's tail from its database.
        cluster.hold(PRIMARY, Point::Upload);
        cluster.hold(KEEPER, Point::Upload);
        cluster.inject(crash(2));
        cluster.call(put("kept")).await;

        // Only the Primary stores the next entry.
        cluster.inject(crash(KEEPER));
        cluster.send(PRIMARY, put("discarded"));
        cluster.run_for(A_WHILE).await;
        cluster.inject(crash(PRIMARY));

        // A recovery discards that entry.
        cluster.start(KEEPER);
        cluster.until("the keeper runs", || cluster.is_running(KEEPER)).await;
        cluster.until("the keeper reports the quorum loss", || cluster.count("quorum_lost") > 0).await;
        cluster.inject(Fault::Recover);
        cluster.reached(KEEPER, Point::Upload).await;

        // The keeper loses the bucket before it has served, so the former Primary is elected with its longer log.
        cluster.inject(Fault::CutStore { node: KEEPER, length: FOR_GOOD });
        cluster.release(KEEPER, Point::Upload);
        cluster.release(PRIMARY, Point::Upload);
        cluster.hold(PRIMARY, Point::Truncation);
        let earlier_seals = cluster.seals_by(PRIMARY);
        cluster.start(PRIMARY);
        cluster.reached(PRIMARY, Point::Truncation).await;

        // The truncation outlasts the wait for earlier read leases, while a replica needs the log.
        cluster.end_faults();
        cluster.start(2);
        cluster.run_for(3_500).await;
        cluster.seals_by(PRIMARY) > earlier_seals
    }

    passes(None, &scenario(), |cluster| async move {
        let has_sealed = take_over(&cluster).await;
        cluster.check(!has_sealed, "the seal did not wait for the truncation");
    });
    // Without the seal's wait, the takeover continues while the discarded entry is still in the database.
    passes(Some(Mutant::SealBeforeTruncate), &scenario(), |cluster| async move {
        let has_sealed = take_over(&cluster).await;
        cluster.check(has_sealed, "the script missed its race: no seal was written before the truncation");
    });
}
