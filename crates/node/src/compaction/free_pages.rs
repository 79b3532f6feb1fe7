//! Returns the local database's free pages to the file system.

use crate::error::NodeError;
use crate::host::blocking;
use crate::log::LocalLog;
use crate::write::LogThread;
use netsy_runtime::simulation::limit;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Less free space is not worth moving pages for, unless the file is near the quota.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// Pages freed per step.
const STEP_PAGES: u32 = 64;
/// The shortest pause between steps, so that writes can proceed.
const STEP_PAUSE: Duration = Duration::from_millis(2);
/// In the background, each step is followed by a pause this many times as long.
const BACKGROUND_PAUSE_FACTOR: u32 = 4;

/// Reclaims free pages whenever [`is_due`].
pub(crate) async fn run(local: Arc<LocalLog>, log_thread: Arc<LogThread>, quota: u64) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let readers = local.readers.clone();
        let sizes = blocking(move || Ok((readers.size_bytes()?, readers.in_use_bytes()?))).await.flatten();
        // `measure_size` logs a size that cannot be read.
        if sizes.is_ok_and(|(size, in_use)| is_due(size, in_use, quota))
            && let Err(error) = reclaim(&local, &log_thread, BACKGROUND_PAUSE_FACTOR).await
        {
            tracing::debug!(%error, "free pages were not reclaimed; retrying");
        }
    }
}

/// Reclaims all free pages. Each step is followed by a pause `pause_factor` times as long.
pub(crate) async fn reclaim(local: &LocalLog, log_thread: &LogThread, pause_factor: u32) -> Result<(), NodeError> {
    loop {
        let began = Instant::now();
        let step = log_thread.with(|db| db.vacuum_step(STEP_PAGES)).await?;
        let step = step.map_err(|e| NodeError::Storage(e.to_string()))?;
        if step.freed_pages == 0 || step.left_pages == 0 {
            local.measure_size().await;
            return Ok(());
        }
        tokio::time::sleep(STEP_PAUSE.max(began.elapsed() * pause_factor)).await;
    }
}

/// New writes reuse free pages, so they stay until one of etcd's alerts is about to fire: at a file that is half empty, or
/// at 95 % of the quota.
fn is_due(size: u64, in_use: u64, quota: u64) -> bool {
    let free = size.saturating_sub(in_use);
    let is_sparse = free >= limit(FREE_BYTES_MIN, 0) && free > size / 5 * 2;
    let is_near_quota = size > quota / 10 * 9 && free > quota / 50;
    is_sparse || is_near_quota
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{alone, eventually};
    use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use netsy_mvcc::WriteRequest;
    use std::sync::atomic::Ordering;

    #[test]
    fn free_pages_are_kept_for_reuse_until_an_alert_is_near() {
        let is_due_at = |size: u64, in_use: u64| is_due(size << 20, in_use << 20, 1_000 << 20);
        assert!(is_due_at(400, 220) && is_due_at(940, 900));
        assert!(!is_due_at(400, 300) && !is_due_at(10, 1) && !is_due_at(990, 985));
    }

    #[tokio::test]
    async fn the_file_shrinks_by_itself_after_a_large_delete() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let size = || node.metrics().db_bytes.load(Ordering::Relaxed);
        for key in 1..=20_u8 {
            let put = PutRequest { key: vec![key].into(), value: vec![key; 1 << 20].into(), ..PutRequest::default() };
            node.write(WriteRequest::Put(put)).await.expect("a write");
        }
        eventually("the file to grow", || size() > FREE_BYTES_MIN).await;
        let all = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), ..DeleteRangeRequest::default() };
        let revision = node.write(WriteRequest::DeleteRange(all)).await.expect("a delete").revision;
        node.write(WriteRequest::Compact { revision }).await.expect("a compaction");
        eventually("the file to shrink", || size() < FREE_BYTES_MIN / 2).await;
        node.finish().await;
    }
}
