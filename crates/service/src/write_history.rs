//! Recent samples of the write counters, so that the status page opens with full charts.

use crate::Service;
use crate::metrics::WriteTimes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(2);
/// Two minutes.
const SAMPLES_MAX: usize = 61;

/// The write counters at one moment.
#[derive(Clone)]
pub struct WriteSample {
    /// The node's uptime.
    pub up: Duration,
    /// Entries stored on this node.
    pub entries: u64,
    /// Latencies of the writes that clients sent to this node.
    pub times: WriteTimes,
}

#[derive(Default)]
pub(crate) struct WriteHistory(Mutex<VecDeque<WriteSample>>);

impl WriteHistory {
    fn push(&self, sample: WriteSample) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }
}

impl Service {
    /// The write counters now.
    pub fn write_sample(&self) -> WriteSample {
        let entries = self.node.metrics().entries.load(Ordering::Relaxed);
        WriteSample { up: self.node.uptime(), entries, times: self.metrics.writes() }
    }

    /// The samples of the last two minutes, oldest first.
    pub fn write_history(&self) -> Vec<WriteSample> {
        self.write_history.0.lock().iter().cloned().collect()
    }
}

/// Takes samples until the server stops.
pub(crate) async fn record(service: Weak<Service>) {
    loop {
        match service.upgrade() {
            Some(service) if !service.is_draining() => service.write_history.push(service.write_sample()),
            _ => return,
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_samples_are_kept() {
        let history = WriteHistory::default();
        for entries in 0..100 {
            history.push(WriteSample { up: Duration::ZERO, entries, times: WriteTimes::default() });
        }
        assert!(history.0.lock().iter().map(|sample| sample.entries).eq(39..100));
    }
}
