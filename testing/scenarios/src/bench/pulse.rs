//! An open-loop load: writes at a fixed rate through every node, to measure when they are acknowledged.

use crate::connection::connect;
use anyhow::{Context, Result, anyhow};
use netsy_harness::NodeView;
use netsy_harness::{Client, ops};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The most writes in flight per node.
const IN_FLIGHT_MAX: usize = 400;
/// The timeout of a write.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// The number of distinct keys.
const KEYS: u64 = 1_000;
const VALUE_BYTES: usize = 256;

/// One write.
#[derive(Clone, Debug)]
pub struct Beat {
    /// When it was sent.
    pub sent: Instant,
    /// Its latency, or its error.
    pub took: Result<Duration, String>,
}

/// Running writers. They share one dedicated thread: on a multi-threaded runtime each response would wake other threads
/// and take CPU from the nodes.
pub struct Pulse {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<Vec<Beat>>>,
}

impl Pulse {
    /// Starts writing through each node at the interval `every`.
    pub fn start(nodes: &[NodeView], every: Duration) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, nodes) = (Arc::new(AtomicBool::new(false)), nodes.to_vec());
        let stopped = Arc::clone(&stop);
        let work = move || runtime.block_on(write(nodes, every, stopped));
        let thread = std::thread::Builder::new().name("pulse".into()).spawn(work)?;
        Ok(Self { stop, thread })
    }

    /// Stops the writers and returns every write.
    pub async fn finish(self) -> Result<Vec<Beat>> {
        self.stop.store(true, Ordering::SeqCst);
        let ended = tokio::task::spawn_blocking(|| self.thread.join()).await?;
        ended.map_err(|_| anyhow!("the writers panicked"))?
    }
}

async fn write(nodes: Vec<NodeView>, every: Duration, stop: Arc<AtomicBool>) -> Result<Vec<Beat>> {
    let number = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for node in nodes {
        writers.spawn(writer(node, every, Arc::clone(&stop), Arc::clone(&number)));
    }
    let mut beats = Vec::new();
    while let Some(ended) = writers.join_next().await {
        beats.extend(ended.context("a writer")?);
    }
    Ok(beats)
}

async fn writer(node: NodeView, every: Duration, stop: Arc<AtomicBool>, number: Arc<AtomicU64>) -> Vec<Beat> {
    let mut beats = Vec::new();
    let mut connection: Option<Client> = None;
    let mut unanswered = JoinSet::new();
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    while !stop.load(Ordering::SeqCst) {
        ticks.tick().await;
        while let Some(beat) = unanswered.try_join_next() {
            let Ok(beat) = beat else { continue };
            keep(beat, &mut beats, &mut connection);
        }
        if connection.is_none() {
            connection = connect(node.address).await.ok();
        }
        let Some(client) = connection.clone().filter(|_| unanswered.len() < IN_FLIGHT_MAX) else { continue };
        let key = number.fetch_add(1, Ordering::Relaxed) % KEYS;
        unanswered.spawn(async move {
            let sent = Instant::now();
            let put = ops::put(format!("beat/{key:04}"), vec![b'x'; VALUE_BYTES]);
            let took = match tokio::time::timeout(REQUEST_TIMEOUT, client.try_put(put)).await {
                Ok(Ok(_)) => Ok(sent.elapsed()),
                Ok(Err(status)) => Err(format!("{:?}: {}", status.code(), status.message())),
                Err(_) => Err(format!("no answer within {REQUEST_TIMEOUT:?}")),
            };
            Beat { sent, took }
        });
    }
    while let Some(beat) = unanswered.join_next().await {
        let Ok(beat) = beat else { continue };
        keep(beat, &mut beats, &mut connection);
    }
    beats
}

fn keep(beat: Beat, beats: &mut Vec<Beat>, connection: &mut Option<Client>) {
    // Reconnects after a transport error. etcd's own errors arrive over a working connection.
    if beat.took.as_ref().is_err_and(|why| !why.contains("etcdserver: ")) {
        *connection = None;
    }
    beats.push(beat);
}

/// The time from `since` to the first acknowledgment of a write sent after it.
pub fn next_acknowledged(beats: &[Beat], since: Instant) -> Option<Duration> {
    let acknowledged = beats.iter().filter(|beat| beat.sent > since);
    acknowledged.filter_map(|beat| Some(beat.sent + *beat.took.as_ref().ok()? - since)).min()
}

/// The highest latency of the writes sent in this interval, and the errors of those that failed.
pub fn longest(beats: &[Beat], from: Instant, to: Instant) -> (Option<Duration>, Vec<String>) {
    let within = || beats.iter().filter(|beat| beat.sent >= from && beat.sent <= to);
    let longest = within().filter_map(|beat| beat.took.clone().ok()).max();
    (longest, within().filter_map(|beat| beat.took.clone().err()).collect())
}

/// A latency quantile of the acknowledged writes sent in this interval.
pub fn quantile(beats: &[Beat], from: Instant, to: Instant, share: f64) -> Option<Duration> {
    let within = beats.iter().filter(|beat| beat.sent >= from && beat.sent <= to);
    let mut took: Vec<Duration> = within.filter_map(|beat| beat.took.clone().ok()).collect();
    took.sort_unstable();
    let at = ((took.len() as f64 * share).ceil() as usize).saturating_sub(1);
    took.get(at).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_statistics_select_the_right_writes() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let beat =
            |sent, took: Result<u64, &str>| Beat { sent: start + ms(sent), took: took.map(ms).map_err(str::to_owned) };
        // The first is sent before the event, the second fails, and the fourth is acknowledged before the third.
        let beats = [beat(5, Ok(20)), beat(11, Err("no")), beat(12, Ok(90)), beat(30, Ok(40))];
        assert_eq!(next_acknowledged(&beats, start + ms(10)), Some(ms(60)));
        assert_eq!(next_acknowledged(&beats, start + ms(31)), None);
        let (longest, failed) = longest(&beats, start, start + ms(20));
        assert_eq!((longest, failed.len()), (Some(ms(90)), 1));
        assert_eq!(quantile(&beats, start, start + ms(40), 0.5), Some(ms(40)));
        assert_eq!(quantile(&beats, start, start + ms(40), 0.99), Some(ms(90)));
    }
}
