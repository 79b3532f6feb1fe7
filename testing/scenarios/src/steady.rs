//! Clients with all endpoints, like a typical etcd client. Each writes and reads continuously, fails over to the next
//! node when it cannot send a request, and measures its latency.

use crate::record::{Recorder, Shared};
use netsy_harness::ops;
use netsy_history::{Outcome, Request};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The pause between two requests.
const EVERY: Duration = Duration::from_millis(5);
/// The pause after no node accepted a request.
const BACK_OFF: Duration = Duration::from_millis(10);
/// The timeout of a request, which is longer than the server's own.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The first client number of these clients.
const FIRST_NUMBER: u32 = 500;

/// The statistics of one or more of these clients.
#[derive(Clone, Debug, Default)]
pub struct LatencyStats {
    /// The highest latency, from the first attempt to the response.
    pub longest: Duration,
    /// When that request began, in the run's time.
    pub longest_at: u64,
    /// The number of requests that did not succeed.
    pub failed: usize,
}

impl LatencyStats {
    /// Merges another client's statistics.
    pub fn add(&mut self, other: &LatencyStats) {
        self.failed += other.failed;
        if other.longest > self.longest {
            (self.longest, self.longest_at) = (other.longest, other.longest_at);
        }
    }
}

/// Sends requests until the clients are stopped.
pub async fn run(shared: Arc<Shared>, number: usize) -> LatencyStats {
    let mut recorder = Recorder::new(Arc::clone(&shared), FIRST_NUMBER + number as u32, REQUEST_TIMEOUT);
    let nodes = shared.nodes.len();
    let (mut node, mut waits) = (number % nodes, LatencyStats::default());
    while recorder.await_resume().await {
        if !shared.targets.lock().contains(&node) {
            tokio::time::sleep(BACK_OFF).await;
            continue;
        }
        let key = format!("steady/{number}");
        let request = match shared.next() % 3 {
            0 => Request::Range(ops::get(key)),
            value => Request::Put(ops::put(key, format!("{value}:{}", shared.next()))),
        };
        let (began, at) = (Instant::now(), shared.now());
        let mut tries = 0;
        let outcome = loop {
            match recorder.request(node, request.clone()).await {
                Some(outcome) => break outcome,
                None if recorder.stopped() => return waits,
                None => {
                    node = (node + 1) % nodes;
                    tries += 1;
                    if tries % nodes == 0 {
                        tokio::time::sleep(BACK_OFF).await;
                    }
                }
            }
        };
        waits.failed += usize::from(!matches!(outcome, Outcome::Done(_)));
        let took = began.elapsed();
        if took > waits.longest {
            (waits.longest, waits.longest_at) = (took, at);
        }
        tokio::time::sleep(EVERY).await;
    }
    waits
}
