//! Each file that a start reads has each fault in turn, and `netsy status --can-stop` agrees with what the restart does.

mod clusters;
mod faults;

use super::etcd_mode::members::await_log;
use clusters::{Cluster, READY};
use faults::{Fault, Restart};
use netsy_e2e::{eventually, netsy_only, retry};

/// If the Primary's own periodic check meets a wrong wrapping key, the refusal is about the bucket.
fn is_about_files(refusal: &str) -> bool {
    refusal.contains("could not rejoin") || refusal.contains("the bucket is not restorable")
}

/// Requests the verdict on each fault from the running cluster, and then starts the last node with each.
async fn verdicts_agree_with_restarts(mut cluster: Cluster, faults: &[Fault]) {
    cluster.start().await;
    for fault in faults {
        retry(120, async || cluster.can_stop_last()).await;

        // The first command after the fault must already know it.
        let applied = fault.apply();
        let verdict = cluster.can_stop_last();
        let agrees = match &verdict {
            Ok(_) => fault.restart == Restart::Succeeds,
            Err(refusal) => fault.restart != Restart::Succeeds && is_about_files(refusal),
        };
        assert!(agrees, "{}: {verdict:?}", fault.name);
        applied.undo();
    }

    cluster.last().kill();
    for fault in faults.iter().filter(|fault| fault.restart != Restart::LeavesItsData) {
        let applied = fault.apply();
        cluster.last().spawn();
        if fault.restart == Restart::Succeeds {
            await_log(cluster.last(), READY).await;
        } else {
            eventually(&format!("the restart fails: {}", fault.name), || cluster.last_has_failed()).await;
        }

        cluster.last().kill();
        applied.undo();
    }

    cluster.last().spawn();
    await_log(cluster.last(), READY).await;
    retry(120, async || cluster.status(&["--check"])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_member_can_stop_whose_files_would_keep_it_from_rejoining() {
    netsy_only!();
    let (cluster, mut faults) = Cluster::of_etcd_members();
    let sample = ["wrapping.key is replaced", "peer.crt is expired", "etcd.yaml is unreadable"];
    faults.retain(|fault| sample.contains(&fault.name.as_str()));
    assert_eq!(faults.len(), sample.len());
    verdicts_agree_with_restarts(cluster, &faults).await;
}

mod suite_large {
    use super::*;

    /// The verdicts take seconds each, mostly in pauses, so several clusters share the table.
    async fn whole_table(new: fn() -> (Cluster, Vec<Fault>), clusters: usize) {
        let tasks = (0..clusters).map(|number| {
            let (cluster, faults) = new();
            let share: Vec<_> = faults.into_iter().skip(number).step_by(clusters).collect();

            // The commands block, so each cluster needs a thread.
            let runtime = tokio::runtime::Handle::current();
            tokio::task::spawn_blocking(move || runtime.block_on(verdicts_agree_with_restarts(cluster, &share)))
        });
        for outcome in futures::future::join_all(tasks).await {
            outcome.expect("every verdict agrees");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_fault_of_every_file_of_an_etcd_member_gets_the_right_verdict() {
        netsy_only!();
        whole_table(Cluster::of_etcd_members, 4).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_fault_of_every_file_of_a_server_gets_the_right_verdict() {
        netsy_only!();
        whole_table(Cluster::of_servers, 3).await;
    }
}
