//! Measures the voters' latencies, names a slow one, and moves leadership to the voter that would commit fastest.
//!
//! While the cluster takes writes, each voter probes the others. A probe's duration is a round trip, and its response has
//! the peer's own measurements. None of this bears on safety: the transfer is the one that an operator can request.

mod compare;
mod hold;
mod report;

pub(crate) use compare::Slowness;

use crate::apply::AppliedState;
use crate::cluster::Registry;
use crate::cluster::peers::PeerLinks;
use crate::cluster::peers::call::PeerCall;
use crate::driver::Driver;
use crate::driver::requests::OperatorRequest;
use crate::error::RequestError;
use crate::write::LogThread;
use bytes::Bytes;
use compare::{Gain, Latencies, Voters};
use futures::future::join_all;
use hold::Hold;
use netsy_api::ids::NodeId;
use netsy_peer::ForwardReply;
use netsy_protocol::rejection::Rejection;
use parking_lot::Mutex;
use prost::Message;
use report::{Report, Samples};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The mean pause between probes. It varies, so that probes cannot fall in step with a process that is throttled.
const INTERVAL: Duration = Duration::from_millis(500);
/// A probe that takes longer counts as this long.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The probes end this long after the last write, so that an idle cluster stays idle.
const IDLE_AFTER: Duration = Duration::from_secs(20);
/// How long another voter must stay clearly better before it gets the leadership.
const BETTER_FOR: Duration = Duration::from_secs(3);
/// The share of a core from which a process is busy.
const BUSY_CORES: f64 = 0.25;
/// Of fewer voters, each one is needed for every commit.
const VOTERS_MIN: usize = 3;

pub(crate) struct LatencyMonitor {
    pub(crate) state: Arc<AppliedState>,
    pub(crate) log_thread: Arc<LogThread>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) peers: Arc<PeerLinks>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) comparison: Mutex<Comparison>,
}

#[derive(Default)]
pub(crate) struct Comparison {
    own: Option<Latencies>,
    slowness: Option<Slowness>,
    hold: Hold,
}

/// What the probing task remembers.
#[derive(Default)]
struct Measurements {
    syncs: Samples,
    round_trips: BTreeMap<NodeId, Samples>,
    /// Since when another voter has been clearly better.
    better_since: Option<Instant>,
}

impl LatencyMonitor {
    /// Why this node is clearly slower than the other voters, if it is.
    pub(crate) fn slowness(&self) -> Option<Slowness> {
        self.comparison.lock().slowness
    }

    /// An operator has chosen `primary`, so leadership stays there for a while. This node sends the hold to that node at once, because
    /// it may stop before the next probe.
    pub(crate) async fn hold_for_operator(&self, primary: &NodeId) {
        self.comparison.lock().hold.after_operators_transfer(Instant::now());
        if *primary != self.registry.me.node_id {
            self.peers.call(primary, PeerCall::Latency, self.report(), TIMEOUT).await;
        }
    }

    /// Responds to another voter's probe, which is empty unless it announces a hold.
    pub(crate) fn serve(&self, request: Bytes) -> ForwardReply {
        let (remaining, length) = Report::decode(request).unwrap_or_default().hold();
        self.comparison.lock().hold.adopt(Instant::now(), remaining, length);
        ForwardReply::Answer(self.report())
    }

    fn report(&self) -> Bytes {
        let comparison = self.comparison.lock();
        let hold = (comparison.hold.remaining(Instant::now()), comparison.hold.length);
        Report::new(comparison.own.as_ref(), hold).encode_to_vec().into()
    }

    pub(crate) async fn run(self: Arc<Self>) {
        let mut measurements = Measurements::default();
        let mut applied = self.state.applied_index();
        let mut written_at = None;
        loop {
            let began = Instant::now();
            let cpu_before = netsy_runtime::process_cpu_time();
            tokio::time::sleep(INTERVAL.mul_f64(0.5 + netsy_runtime::jitter())).await;
            let cpu = netsy_runtime::process_cpu_time().saturating_sub(cpu_before);
            let is_busy = cpu >= began.elapsed().mul_f64(BUSY_CORES);
            if std::mem::replace(&mut applied, self.state.applied_index()) != applied {
                written_at = Some(Instant::now());
            }
            self.log_thread.disk.sample().into_iter().for_each(|sample| measurements.syncs.push(sample));
            let is_active = written_at.is_some_and(|at| at.elapsed() < IDLE_AFTER);
            let (others, quorum) = if is_active { self.other_voters() } else { None }.unwrap_or_default();
            let voters = self.probe_all(&others, is_busy, &mut measurements).await;
            self.publish(&voters);
            let gain = compare::better_primary(&voters, &self.registry.me.node_id, quorum);
            self.transfer_if_due(gain, &mut measurements.better_since).await;
        }
    }

    /// The other voters and the commit quorum, if this node is one of enough voters.
    fn other_voters(&self) -> Option<(Vec<NodeId>, usize)> {
        let manifest = self.driver.status().manifest?;
        let me = self.registry.me.voter();
        let quorum = manifest.rule().commit?;
        let others = manifest.voters.iter().filter(|voter| **voter != me).map(|voter| voter.node_id.clone());
        (manifest.is_voter(&me) && manifest.voters.len() >= VOTERS_MIN).then(|| (others.collect(), quorum))
    }

    /// The latencies of this node and of the `others` that report theirs.
    async fn probe_all(&self, others: &[NodeId], is_busy: bool, measurements: &mut Measurements) -> Voters {
        let mut voters = Voters::new();
        let mut before = std::mem::take(&mut measurements.round_trips);
        for (name, took, latencies) in join_all(others.iter().map(|name| self.probe(name))).await.into_iter().flatten()
        {
            let mut samples = before.remove(name).unwrap_or_default();
            samples.push(took);
            measurements.round_trips.insert(name.clone(), samples);
            voters.extend(latencies.map(|latencies| (name.clone(), latencies)));
        }
        if let Some(syncs) = measurements.syncs.summary() {
            let trips = measurements.round_trips.iter();
            let round_trips = trips.filter_map(|(name, samples)| Some((name.clone(), samples.summary()?))).collect();
            let is_backlogged = self.log_thread.queue.is_backlogged();
            let own = Latencies { sync: syncs.median, round_trips, is_backlogged, is_busy };
            voters.insert(self.registry.me.node_id.clone(), own);
        }
        voters
    }

    /// `None` if the peer is not connected, or runs a release without probes.
    async fn probe<'a>(&self, peer: &'a NodeId) -> Option<(&'a NodeId, Duration, Option<Latencies>)> {
        let sent = Instant::now();
        let call = self.peers.call(peer, PeerCall::Latency, Bytes::new(), 2 * TIMEOUT);
        let Ok(response) = tokio::time::timeout(TIMEOUT, call).await else { return Some((peer, TIMEOUT, None)) };
        let report = Report::decode(response?).ok()?;
        let (remaining, length) = report.hold();
        self.comparison.lock().hold.adopt(sent, remaining, length);
        Some((peer, sent.elapsed(), report.latencies()))
    }

    fn publish(&self, voters: &Voters) {
        let me = &self.registry.me.node_id;
        let mut comparison = self.comparison.lock();
        comparison.own = voters.get(me).cloned();
        comparison.slowness = compare::slowness(voters, me);
    }

    /// Transfers leadership to the voter that `gain` names, once there has been a gain for [`BETTER_FOR`].
    async fn transfer_if_due(&self, gain: Option<Gain>, better_since: &mut Option<Instant>) {
        let now = Instant::now();
        let role = self.driver.role();
        let Gain { to, before, after } = match gain {
            Some(gain) if role.is_primary() => gain,
            _ => {
                *better_since = None;
                return;
            }
        };

        let has_gain_lasted = now >= *better_since.get_or_insert(now) + BETTER_FOR;
        if !has_gain_lasted || !self.comparison.lock().hold.remaining(now).is_zero() {
            return;
        }

        let has_moved = || (!role.is_primary()).then_some(());
        let result = self.driver.operate(OperatorRequest::MovePrimary(Some(to.clone())), has_moved).await;
        // These refusals pause no write, so the next probe may try again.
        if matches!(result, Err(RequestError::Rejected(Rejection::NotCaughtUp | Rejection::NoElector))) {
            return;
        }

        self.comparison.lock().hold.after_automatic_transfer(Instant::now());
        let commit_ms = before.as_millis() as u64;
        let expected_ms = after.as_millis() as u64;
        match result {
            Ok(()) => tracing::warn!(
                event = "slow_primary_replaced",
                %to,
                commit_ms,
                expected_ms,
                "transferred leadership to a voter that commits faster"
            ),
            Err(why) => tracing::warn!(
                event = "slow_primary_kept",
                %to,
                commit_ms,
                expected_ms,
                %why,
                "could not transfer leadership to a voter that would commit faster"
            ),
        }
    }
}
