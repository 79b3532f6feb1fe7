//! A snapshot replaces chunks in the bucket, or a database on which other threads still work.

use super::{A_WHILE, FOR_GOOD, catches, overwrite_and_compact, put, scenario};
use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
use netsy_history::Request;
use netsy_mutants::Mutant;
use netsy_runtime::simulation::Point;
use netsy_sim::scenario::{Fault, Scenario};
use netsy_sim::script::Cluster;

/// The replica that writes the snapshots while the other is partitioned.
const WRITER: usize = 1;
/// The replica that installs a snapshot.
const LAGGARD: usize = 2;
/// Milliseconds within which a node compares its state with that of its peers.
const DIGESTS_COMPARED: u64 = 70_000;

fn frequent_snapshots() -> Scenario {
    let mut scenario = scenario();
    scenario.upkeep.snapshot_records = 1;
    scenario.upkeep.small_limits = true;
    scenario.weather.store_ms = (2, 10);
    scenario
}

/// Writes and compacts until new snapshots have replaced the current log in the bucket.
async fn outdate_log(cluster: &Cluster) {
    // Garbage collection keeps the log after the last two snapshots, and an earlier snapshot may be under way.
    for _ in 0..3 {
        let snapshots = cluster.count("snapshot_written");
        // A snapshot is due once a quarter of the rows have changed.
        for _ in 0..4 {
            overwrite_and_compact(cluster, "churn").await;
        }
        cluster.until("a snapshot is written", || cluster.count("snapshot_written") > snapshots).await;
        cluster.run_for(A_WHILE).await;
    }
}

/// Makes the laggard fall so far behind that it installs a snapshot.
async fn install_snapshot(cluster: &Cluster) {
    let restores = cluster.count("restore_done");
    cluster.inject(Fault::Isolate { node: LAGGARD, length: FOR_GOOD });
    cluster.inject(Fault::CutStore { node: LAGGARD, length: FOR_GOOD });
    outdate_log(cluster).await;

    cluster.end_faults();
    cluster.until("the snapshot is installed", || cluster.count("restore_done") > restores).await;
}

#[test]
fn garbage_collection_keeps_the_seals() {
    catches(Mutant::SealsDeleted, "was deleted", &frequent_snapshots(), |cluster| async move {
        outdate_log(&cluster).await;
        cluster.until("garbage is collected", || cluster.count("chunk deleted") > 0).await;
    });
}

#[test]
fn an_earlier_compaction_deletes_no_tombstone_from_an_installed_snapshot() {
    catches(Mutant::CompactionDeletesFromSnapshot, "digest is wrong", &frequent_snapshots(), |cluster| async move {
        // The key's first version stays in the writer's snapshots, but leaves the other two databases.
        cluster.hold(WRITER, Point::RowDeletion);
        overwrite_and_compact(&cluster, "deleted").await;
        cluster.until("two nodes have compacted", || cluster.count("compaction_done") == 2).await;

        // The laggard is about to delete the second version and the tombstone.
        cluster.hold(LAGGARD, Point::RowDeletion);
        let delete = DeleteRangeRequest { key: "deleted".into(), ..DeleteRangeRequest::default() };
        cluster.call(Request::DeleteRange(delete)).await;
        let revision = cluster.call(put("a")).await.revision;
        cluster.call(Request::Compact { revision }).await;
        cluster.reached(LAGGARD, Point::RowDeletion).await;

        // The deletion resumes after the snapshot has replaced the database, and before it replaces the state.
        cluster.hold(LAGGARD, Point::Apply);
        install_snapshot(&cluster).await;
        cluster.release(LAGGARD, Point::RowDeletion);
        cluster.run_for(A_WHILE).await;

        // The nodes compare their state digests, which would expose a resurrected first version.
        cluster.release(LAGGARD, Point::Apply);
        cluster.run_for(DIGESTS_COMPARED).await;
    });
}

/// A put that is too large to be applied inline, or to stay in memory beside another entry.
fn large_put(key: &'static str) -> Request {
    Request::Put(PutRequest { key: key.into(), value: vec![b'v'; 17 << 10].into(), ..PutRequest::default() })
}

#[test]
fn the_apply_thread_skips_entries_that_a_snapshot_has_replaced() {
    catches(Mutant::ApplyIgnoresInstall, "does not match the log", &frequent_snapshots(), |cluster| async move {
        cluster.hold(LAGGARD, Point::Apply);
        cluster.call(large_put("a")).await;
        cluster.reached(LAGGARD, Point::Apply).await;

        // The next entry leaves memory, so the thread's next step reads it back from the database.
        cluster.call(large_put("churn")).await;
        cluster.call(put("churn")).await;
        cluster.run_for(A_WHILE).await;
        cluster.step(LAGGARD, Point::Apply).await;

        install_snapshot(&cluster).await;
    });
}
