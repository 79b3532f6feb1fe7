//! Small periodic tasks.

use crate::apply::AppliedState;
use crate::cluster::Registry;
use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::clock_skew;
use crate::cluster::peers::description::responding_voters;
use crate::driver::Driver;
use crate::error::LogStopped;
use crate::handle::{Components, Node};
use crate::host::blocking;
use crate::host::disk::Disk;
use crate::log::LocalLog;
use crate::log::progress::save_progress;
use crate::telemetry::conditions::Kind;
use crate::write::LogThread;
use netsy_api::ids::LogIndex;
use netsy_protocol::quorum::Voter;
use netsy_protocol::status::Status;
use netsy_runtime::low_priority::throttled;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Shorter than the time for which the quorum must be lost before that is reported.
const MISSING_VOTERS_INTERVAL: Duration = Duration::from_secs(2);
const SIZE_INTERVAL: Duration = Duration::from_millis(500);
/// After this long without an entry, the applied index is saved by itself.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const INDEX_CACHE_INTERVAL: Duration = Duration::from_secs(1);
/// Long, because each attempt starts the file again.
const INDEX_CACHE_RETRY_PAUSE: Duration = Duration::from_secs(600);
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
const FIRST_CLOCK_CHECK: Duration = Duration::from_secs(5);
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);

/// Measures the database and its disk, for the quota, the status and the metrics.
pub(crate) async fn measure_sizes(node: Node) {
    let Components { config, local, metrics, .. } = &*node.components;
    let mut warned = false;
    loop {
        local.measure_size().await;

        match Disk::of(&config.data_dir).await {
            Ok(disk) => {
                metrics.disk_bytes_available.store(disk.available, Ordering::Relaxed);
                metrics.disk_bytes.store(disk.size, Ordering::Relaxed);
            }
            Err(error) if !warned => {
                warned = true;
                tracing::warn!(
                    event = "disk_room_unreadable",
                    %error,
                    "could not read the free space on the local database's disk"
                );
            }
            Err(_) => {}
        }

        tokio::time::sleep(SIZE_INTERVAL).await;
    }
}

/// Saves the applied index while the log is idle. Normally the index is saved together with the next entry.
///
/// A replica applies only what it knows to be committed (R8). Without this task, a replica that is killed after loading
/// a snapshot or much of the log would restart behind everything that it loaded.
pub(crate) async fn save_idle_progress(
    state: Arc<AppliedState>,
    local: Arc<LocalLog>,
    log_thread: Arc<LogThread>,
    driver: Arc<Driver>,
) {
    let mut previous_durable = LogIndex(0);
    loop {
        tokio::time::sleep(IDLE_INTERVAL).await;

        let durable = local.durable_index();
        let is_idle = durable == previous_durable;
        previous_durable = durable;
        if !is_idle {
            continue;
        }

        let uploaded = local.uploaded();
        let applied = state.applied_index();
        match log_thread.with(move |db| save_progress(db, &uploaded, applied)).await {
            Ok(Err(error)) if !error.is_transient() => return driver.halt(format!("local database: {error}")),
            // The next round retries after a transient error.
            Ok(_) => {}
            Err(LogStopped) => return,
        }
    }
}

/// Copies new keys to the file from which the next start reads them.
pub(crate) async fn update_index_cache(node: Node) {
    let Components { local, index_cache_error, .. } = &*node.components;
    loop {
        tokio::time::sleep(INDEX_CACHE_INTERVAL).await;

        while local.readers.is_index_cache_due() {
            let readers = local.readers.clone();
            let has_more_steps = blocking(move || Ok(throttled(|| readers.update_index_cache())?)).await.flatten();
            match has_more_steps {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    tracing::warn!(event = "key_file_failed", %error, "could not update the index cache: a restart may take longer");
                    index_cache_error.set(error);
                    tokio::time::sleep(INDEX_CACHE_RETRY_PAUSE).await;
                }
            }
        }
        index_cache_error.clear();
    }
}

/// Logs what only the passing of time reveals: requests without a response, stalled uploads and overdue checks. Also
/// derives the conditions, so that their log lines do not wait for a status request.
pub(crate) async fn log_health(node: Node) {
    let Components { health, bucket_checker, .. } = &*node.components;
    loop {
        health.log.log_if_new();
        health.control.log_if_new();
        bucket_checker.log_changes();
        node.refresh_conditions();
        tokio::time::sleep(HEALTH_INTERVAL).await;
    }
}

pub(crate) async fn compare_clocks(node: Node) {
    let Components { peers, conditions, .. } = &*node.components;
    tokio::time::sleep(FIRST_CLOCK_CHECK).await;
    loop {
        conditions.set(Kind::ClocksDiffer, clock_skew::check(peers).await);
        tokio::time::sleep(CLOCK_INTERVAL).await;
    }
}

/// Ends the watch streams that require a leader when there has been none for too long, so that clients try another node.
pub(crate) async fn end_leaderless_watches(state: Arc<AppliedState>, driver: Arc<Driver>) {
    loop {
        driver.role().leader_lost().await;
        state.hub.leader_lost();

        driver.role().wait_leader(Option::is_some).await;
        state.hub.leader_found();
    }
}

/// While the quorum is lost, finds the missing voters that are still running, so that nobody is advised to declare them
/// lost. R20 refuses a recovery while such a voter responds.
pub(crate) async fn ask_missing_voters(registry: Arc<Registry>, peers: Arc<PeerLinks>, driver: Arc<Driver>) {
    loop {
        tokio::time::sleep(MISSING_VOTERS_INTERVAL).await;

        let Status { quorum_lost, manifest, .. } = driver.status();
        let is_missing =
            |voter: &&Voter| quorum_lost.as_ref().is_some_and(|lost| lost.missing.contains(&voter.node_id));
        let participants = manifest.iter().flat_map(|manifest| manifest.election_participants());
        let missing: Vec<_> = participants.filter(is_missing).collect();

        let responding = responding_voters(&registry, &peers, &missing).await;
        let buckets_by_voter = responding.into_iter().map(|voter| (voter.node_id, voter.store)).collect();
        driver.set_responding_voters(buckets_by_voter);
    }
}

#[cfg(test)]
mod tests {
    use crate::test_nodes::{alone, wait_for};
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_mvcc::WriteRequest;

    #[tokio::test]
    async fn the_applied_index_is_persisted_without_a_further_entry() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
        node.write(WriteRequest::Put(put)).await.expect("a write");
        let applied = node.components.state.applied_index();
        let persisted =
            async || node.components.log_thread.with(|db| db.progress().visible_index).await.expect("the log thread");
        wait_for("the applied index to be persisted", async || persisted().await >= applied).await;
        node.finish().await;
    }
}
