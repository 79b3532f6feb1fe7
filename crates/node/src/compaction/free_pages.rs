//! Returns the local database's free pages to the file system.

use crate::error::{NodeError, StartError};
use crate::host::blocking;
use crate::host::disk::Disk;
use crate::log::LocalLog;
use crate::write::LogThread;
use netsy_localdb::Rewritten;
use netsy_runtime::simulation::{self, limit};
use netsy_runtime::thread_cpu_time;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Less free space is not worth moving pages for, unless the file is near the quota.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// The CPU time that a step should take. The time for one page depends on the order of the free list.
const STEP_CPU_TIME: Duration = Duration::from_millis(2);
/// Longer than kube-apiserver's compaction interval, and shorter than etcd's alert for a half-empty file waits.
const UNUSED_AFTER: Duration = Duration::from_secs(6 * 60);
/// How long a shrink waits for the checkpoint that truncates the file. Under load, a later one does it.
const TRUNCATION_WAIT: Duration = Duration::from_secs(5);
const TRUNCATION_POLL: Duration = Duration::from_millis(50);
/// The shortest pause between steps, so that writes can proceed.
const STEP_PAUSE: Duration = Duration::from_millis(2);

/// How often a defragmentation on a nearly full disk checks whether it can move the rest at once.
const AT_ONCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How much a shrink may delay writes.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    step_pages_max: u32,
    /// Each step is followed by a pause this many times as long.
    pause_factor: u32,
    /// The last step may be long; see [`LongStep`].
    finishes_at_once: bool,
}

impl Pace {
    const BACKGROUND: Self = Self { step_pages_max: 32, pause_factor: 4, finishes_at_once: false };
    pub(crate) const DEFRAGMENT: Self = Self { step_pages_max: 256, pause_factor: 0, finishes_at_once: true };

    /// The size of the step after one of `pages` that `took` this much CPU time.
    fn next_step(self, pages: u32, took: Duration) -> u32 {
        let fitting = u128::from(pages) * STEP_CPU_TIME.as_micros() / took.as_micros().max(1);
        fitting.clamp(1, u128::from(self.step_pages_max.min(pages + pages / 8 + 1))) as u32
    }
}

/// Reclaims free pages whenever that is due.
pub(crate) async fn run(local: Arc<LocalLog>, log_thread: Arc<LogThread>, quota: u64) {
    let mut schedule = Schedule::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let sizes = size_and_in_use(&local).await;
        // `measure_size` logs a size that cannot be read.
        if sizes.is_ok_and(|(size, in_use)| schedule.is_due(size, in_use, quota, Instant::now()))
            && let Err(error) = reclaim(&local, &log_thread, Pace::BACKGROUND).await
        {
            tracing::debug!(%error, "free pages were not reclaimed; retrying");
        }
    }
}

/// The database's size, and how much of it is not free pages, in bytes.
async fn size_and_in_use(local: &LocalLog) -> Result<(u64, u64), StartError> {
    let readers = local.readers.clone();
    blocking(move || Ok((readers.size_bytes()?, readers.in_use_bytes()?))).await.flatten()
}

/// Reclaims all free pages, and truncates the file and the WAL that the moved pages have lengthened.
pub(crate) async fn reclaim(local: &LocalLog, log_thread: &LogThread, pace: Pace) -> Result<(), NodeError> {
    let failed = |error: netsy_localdb::Error| NodeError::Database(error.to_string());
    // A simulation must not depend on the real clock, or on the checkpoint thread.
    let is_real = simulation::current().is_none();
    let mut paced_pages = 1;
    let mut next_fit_check = Instant::now();
    let mut may_rewrite = true;
    loop {
        let began = Instant::now();
        let mut step_pages = paced_pages;
        if pace.finishes_at_once && began >= next_fit_check {
            next_fit_check = began + AT_ONCE_CHECK_INTERVAL;
            match long_step(local, may_rewrite).await {
                Some(LongStep::Rewrite) => {
                    if log_thread.with(|db| db.rewrite()).await?.map_err(failed)? == Rewritten::Done {
                        break;
                    }
                    may_rewrite = false;
                }
                Some(LongStep::Vacuum) => step_pages = u32::MAX,
                None => {}
            }
        }

        let step = log_thread.with(move |db| {
            let before = thread_cpu_time();
            (db.vacuum_step(step_pages), thread_cpu_time() - before)
        });
        let (step, cpu_time) = step.await?;
        let step = step.map_err(failed)?;
        paced_pages = pace.next_step(paced_pages, if is_real { cpu_time } else { Duration::ZERO });
        if step.freed_pages == 0 || step.left_pages == 0 {
            break;
        }
        tokio::time::sleep(STEP_PAUSE.max(began.elapsed() * pace.pause_factor)).await;
    }

    // `shrink_files` returns false until a checkpoint has truncated the file.
    let deadline = Instant::now() + TRUNCATION_WAIT;
    while is_real && !log_thread.with(|db| db.shrink_files()).await?.map_err(failed)? && Instant::now() < deadline {
        tokio::time::sleep(TRUNCATION_POLL).await;
    }
    local.measure_size().await;
    Ok(())
}

/// A way to return all free pages at once. It delays this node's commits, but its work is linear, whereas a short step
/// searches the free list for each page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LongStep {
    /// Copies the rows into a new file. Its work grows with the pages in use.
    Rewrite,
    /// Moves pages in one commit. Its work grows with the free pages, and at worst it writes each of them to the WAL.
    Vacuum,
}

impl LongStep {
    /// The cheaper one of those for which the disk has space.
    fn choose(size: u64, in_use: u64, disk: Disk, may_rewrite: bool) -> Option<Self> {
        let free = size.saturating_sub(in_use);
        let is_mostly_free = free > in_use.max(FREE_BYTES_MIN);
        if may_rewrite && is_mostly_free && !disk.lacks(2 * in_use + FREE_BYTES_MIN) {
            return Some(Self::Rewrite);
        }

        let moved_max = in_use.min(free);
        (!disk.lacks(free + 2 * moved_max)).then_some(Self::Vacuum)
    }
}

async fn long_step(local: &LocalLog, may_rewrite: bool) -> Option<LongStep> {
    let (size, in_use) = size_and_in_use(local).await.ok()?;
    LongStep::choose(size, in_use, Disk::of(local.readers.path()).await.ok()?, may_rewrite)
}

/// New writes reuse free pages. Compactions at equal intervals free up to half of the file, and the next interval fills that
/// again. So the pages stay until they have gone unused, are most of the file, or bring it near the quota.
#[derive(Default)]
struct Schedule {
    sparse_since: Option<Instant>,
}

impl Schedule {
    fn is_due(&mut self, size: u64, in_use: u64, quota: u64, now: Instant) -> bool {
        let free = size.saturating_sub(in_use);
        let is_sparse = free >= limit(FREE_BYTES_MIN, 0) && free > size / 5 * 2;
        self.sparse_since = is_sparse.then(|| self.sparse_since.unwrap_or(now));

        let is_unused = self.sparse_since.is_some_and(|since| now >= since + UNUSED_AFTER);
        let is_near_quota = size > quota / 10 * 9 && free > quota / 50;
        let is_mostly_free = is_sparse && free > size / 3 * 2;
        is_unused || is_mostly_free || is_near_quota
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handle::{Components, Node};
    use crate::test_nodes::{alone, eventually, wait_for};
    use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use netsy_api::ids::Position;
    use netsy_api::log::Mutation;
    use netsy_mvcc::WriteRequest;
    use std::path::Path;
    use std::sync::atomic::Ordering;

    #[test]
    fn free_pages_are_kept_for_reuse_until_they_go_unused_or_an_alert_is_near() {
        let mut schedule = Schedule::default();
        let start = Instant::now();
        let mut is_due_at = |minute: u64, size: u64, in_use: u64| {
            schedule.is_due(size << 20, in_use << 20, 1_000 << 20, start + Duration::from_secs(60 * minute))
        };
        assert!(is_due_at(0, 400, 100) && is_due_at(0, 940, 900));
        assert!(!is_due_at(0, 400, 300) && !is_due_at(0, 10, 1) && !is_due_at(0, 990, 985));
        assert!(
            (0..60).all(|minute| !is_due_at(minute, 400, 200 + minute % 5 * 40)),
            "a compaction every five minutes"
        );
        assert_eq!([60, 65, 66].map(|minute| is_due_at(minute, 400, 220)), [false, false, true]);
    }

    #[test]
    fn a_defragmentation_takes_the_cheapest_long_step_that_fits_the_disk() {
        let choose = |size: u64, in_use: u64, available: u64| {
            LongStep::choose(size << 20, in_use << 20, Disk { size: u64::MAX, available: available << 20 }, true)
        };
        assert_eq!(choose(1_000, 100, 300), Some(LongStep::Rewrite));
        assert_eq!(choose(1_000, 900, 5_000), Some(LongStep::Vacuum));
        assert_eq!(choose(10, 1, 5_000), Some(LongStep::Vacuum));
        assert_eq!([choose(1_000, 100, 150), choose(1_000, 900, 250)], [None, None]);
    }

    #[test]
    fn steps_grow_slowly_and_shrink_at_once() {
        let next = |pages, micros| Pace::BACKGROUND.next_step(pages, Duration::from_micros(micros));
        assert_eq!([next(1, 0), next(16, 100), next(32, 100)], [2, 19, 32]);
        assert_eq!([next(32, 8_000), next(32, 500_000), next(1, 5_000)], [8, 1, 1]);
    }

    /// A node that has stored 20 MiB, deleted and compacted them, and has the key "kept".
    async fn mostly_free(directory: &Path) -> Node {
        let node = alone(directory, |config| config.copies_min = 1).await;
        let put = |key: Vec<u8>, value: Vec<u8>| {
            node.write(WriteRequest::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }))
        };
        for key in 1..=20_u8 {
            put(vec![key], vec![key; 1 << 20]).await.expect("a write");
        }
        eventually("the file to grow", || node.metrics().db_bytes.load(Ordering::Relaxed) > FREE_BYTES_MIN).await;

        let all = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), ..DeleteRangeRequest::default() };
        node.write(WriteRequest::DeleteRange(all)).await.expect("a delete");
        let revision = put("kept".into(), "value".into()).await.expect("a write").revision;
        node.write(WriteRequest::Compact { revision }).await.expect("a compaction");
        node
    }

    #[tokio::test]
    async fn the_file_shrinks_by_itself_after_a_large_delete() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = mostly_free(directory.path()).await;
        eventually("the size to fall", || node.metrics().db_bytes.load(Ordering::Relaxed) < FREE_BYTES_MIN / 2).await;
        let file = node.config().data_dir.join("db.sqlite3");
        eventually("the file to shrink", || file.metadata().is_ok_and(|file| file.len() < FREE_BYTES_MIN / 2)).await;
        node.finish().await;
    }

    #[tokio::test]
    async fn a_primary_keeps_writing_and_reading_after_its_database_is_rewritten() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = mostly_free(directory.path()).await;
        let Components { local, log_thread, state, .. } = &*node.components;
        eventually("the rows to be deleted", || local.readers.footprint() < FREE_BYTES_MIN / 16).await;

        // A background read may be in the way.
        let rewrite = async || log_thread.with(|db| db.rewrite()).await.expect("the log thread").expect("no error");
        wait_for("a rewrite", async || rewrite().await == Rewritten::Done).await;
        assert!(local.readers.file_bytes().expect("a size") < FREE_BYTES_MIN / 8);

        let put = PutRequest { key: "later".into(), value: "v".into(), ..PutRequest::default() };
        node.write(WriteRequest::Put(put)).await.expect("a write");
        local.wait_durable(state.applied_index()).await.expect("durable");
        let rows = local.readers.rows_after(Position(0), usize::MAX, usize::MAX).expect("rows");
        let keys = rows.iter().filter(|row| row.mutation.is_key_change()).filter_map(|row| match &row.mutation {
            Mutation::Put { key, .. } => Some(&key[..]),
            _ => None,
        });
        assert_eq!(Vec::from_iter(keys), [&b"kept"[..], b"later"]);
        node.finish().await;
    }
}
