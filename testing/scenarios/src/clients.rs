//! All clients of a run: workers, multi-endpoint ("steady") clients and watchers.

use crate::record::Shared;
use crate::scenario::Workload;
use crate::steady::{self, LatencyStats};
use crate::watcher::Watcher;
use crate::workload::Worker;
use anyhow::{Context, Result};
use netsy_harness::random::Random;
use netsy_history::{Kind, Report, WatchRecord};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

/// How long the watches may take to catch up after the faults end.
const SETTLE_WITHIN: Duration = Duration::from_secs(60);

/// The running clients.
pub struct Clients {
    shared: Arc<Shared>,
    workers: JoinSet<()>,
    steady: JoinSet<LatencyStats>,
    watchers: JoinSet<Vec<WatchRecord>>,
    /// Each watcher's name and the revision that it has reached.
    reached: Vec<(String, Arc<AtomicI64>)>,
    /// See [`Watcher::run`].
    last: Arc<AtomicI64>,
    settle_within: Duration,
}

impl Clients {
    /// Starts the clients.
    ///
    /// Each of the first `homes` nodes gets a fixed watcher of all keys, and the other watchers roam between nodes. If
    /// `homes` is 0, two roaming watchers cover all keys.
    pub fn start(shared: &Arc<Shared>, workload: &Workload, homes: usize, random: &mut Random) -> Self {
        let mut this = Self {
            shared: Arc::clone(shared),
            workers: JoinSet::new(),
            steady: JoinSet::new(),
            watchers: JoinSet::new(),
            reached: Vec::new(),
            last: Arc::default(),
            settle_within: SETTLE_WITHIN,
        };
        for client in 0..workload.clients {
            let worker = Worker::new(Arc::clone(shared), client as u32 + 1, workload, random.fork());
            this.workers.spawn(worker.run());
        }
        for number in 0..workload.steady {
            this.steady.spawn(steady::run(Arc::clone(shared), number));
        }
        let of_nodes = (0..homes).map(|node| Watcher::of_node(Arc::clone(shared), node, random.fork()));
        let mut all: Vec<Watcher> = of_nodes.collect();
        let everything: &[&str] = if homes == 0 { &["", ""] } else { &[] };
        let some = (0..workload.watchers).map(|number| ["k/", "l/", "k/0"][number % 3]);
        for prefix in everything.iter().copied().chain(some) {
            all.push(Watcher::roaming(Arc::clone(shared), prefix, random.fork()));
        }
        for watcher in all {
            this.add_watcher(watcher);
        }
        this
    }

    /// Starts another watcher.
    pub fn add_watcher(&mut self, watcher: Watcher) {
        self.reached.push((watcher.name().to_owned(), watcher.reached()));
        self.watchers.spawn(watcher.run(Arc::clone(&self.last)));
    }

    /// Stops all clients but the watchers, and returns the statistics of the multi-endpoint clients.
    pub async fn stop(&mut self) -> Result<LatencyStats> {
        self.shared.stop.store(true, Ordering::SeqCst);
        while let Some(ended) = self.workers.join_next().await {
            ended.context("a client")?;
        }
        let mut waits = LatencyStats::default();
        while let Some(ended) = self.steady.join_next().await {
            waits.add(&ended.context("a client that knows all nodes")?);
        }
        Ok(waits)
    }

    /// Stops the watchers once they have reached `head`, or at once with `None`.
    ///
    /// A watcher that does not get there is reported here, because the history shows no gap for a watch that never
    /// started or that missed only progress notifications.
    pub async fn finish_watchers(mut self, head: Option<i64>, report: &mut Report) -> Result<Vec<WatchRecord>> {
        let wanted = head.unwrap_or(-1);
        self.last.store(wanted, Ordering::SeqCst);
        let watched = tokio::time::timeout(self.settle_within, async {
            while self.reached.iter().any(|(_, reached)| reached.load(Ordering::SeqCst) < wanted) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        if watched.await.is_err() {
            for (name, reached) in &self.reached {
                let reached = reached.load(Ordering::SeqCst);
                if reached < wanted {
                    let within = self.settle_within;
                    let text = format!("{name} knows of all up to {reached}, and not up to {wanted}, after {within:?}");
                    report.add(Kind::WatchGap, text);
                }
            }
            // Makes the watchers give up. The history check reports which events are missing.
            self.last.store(-1, Ordering::SeqCst);
        }
        let mut records = Vec::new();
        while let Some(ended) = self.watchers.join_next().await {
            records.extend(ended.context("a watcher")?);
        }
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_harness::NodeView;

    #[tokio::test]
    async fn a_watcher_that_never_connects_is_reported() {
        // Nothing listens on this port.
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
        let node = NodeView { address, starts: Arc::default() };
        let shared = Shared::new(vec![node]);
        let workload = Workload { clients: 0, steady: 0, watchers: 0, ..Workload::default() };
        let mut clients = Clients::start(&shared, &workload, 0, &mut Random::new(1));
        clients.settle_within = Duration::from_millis(50);
        let mut report = Report::default();
        let records = clients.finish_watchers(Some(2), &mut report).await.expect("they end");
        assert_eq!((records.len(), report.count(Kind::WatchGap)), (2, 2), "{report}");
    }
}
