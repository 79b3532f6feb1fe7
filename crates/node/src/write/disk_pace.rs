//! How long the log thread's disk work takes.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Disk work that takes this long makes the disk slow.
const SLOW: Duration = Duration::from_millis(20);
/// How long the disk counts as slow afterwards.
const SLOW_FOR: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct DiskPace(Mutex<State>);

#[derive(Default)]
struct State {
    busy_since: Option<Instant>,
    slow_at: Option<Instant>,
    /// The commits since the last sample, and their total time.
    commits: (u32, Duration),
}

impl DiskPace {
    pub(super) fn begin(&self) {
        self.0.lock().busy_since = Some(Instant::now());
    }

    /// Ends the current disk work, and returns how long it took. Long work marks the disk as slow for a while.
    pub(super) fn end(&self) -> Duration {
        let now = Instant::now();
        let mut state = self.0.lock();
        let took = state.busy_since.take().map_or(Duration::ZERO, |since| now - since);
        if took >= SLOW {
            state.slow_at = Some(now);
        }
        took
    }

    /// Like [`end`](Self::end), for a commit of entries.
    pub(super) fn end_commit(&self) -> Duration {
        let took = self.end();
        let (count, total) = &mut self.0.lock().commits;
        *count = count.saturating_add(1);
        *total = total.saturating_add(took);
        took
    }

    /// Whether the current work is slow, or recent work was.
    pub(super) fn is_slow(&self) -> bool {
        let state = self.0.lock();
        state.busy_since.is_some_and(|since| since.elapsed() >= SLOW)
            || state.slow_at.is_some_and(|at| at.elapsed() < SLOW_FOR)
    }

    /// The mean time of the commits since the last call, or the age of the current work if that is greater. `None` if
    /// the disk was idle.
    pub(crate) fn sample(&self) -> Option<Duration> {
        let mut state = self.0.lock();
        let (count, total) = std::mem::take(&mut state.commits);
        let mean_commit_time = total.checked_div(count);
        let current_work_age = state.busy_since.map(|since| since.elapsed());
        mean_commit_time.max(current_work_age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn a_disk_is_slow_during_long_work_and_for_a_while_afterwards() {
        let pace = DiskPace::default();
        for took in [SLOW / 4, SLOW / 2] {
            pace.begin();
            advance(took).await;
            pace.end_commit();
        }
        assert_eq!((pace.is_slow(), pace.sample(), pace.sample()), (false, Some(SLOW * 3 / 8), None));
        pace.begin();
        advance(SLOW).await;
        assert_eq!((pace.is_slow(), pace.sample()), (true, Some(SLOW)));
        pace.end();
        advance(SLOW_FOR / 2).await;
        assert!(pace.is_slow());
        advance(SLOW_FOR / 2).await;
        assert!(!pace.is_slow());
    }
}
