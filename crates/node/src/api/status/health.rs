//! What is wrong with each node, as that node itself knows it. A verdict on the cluster must not rest on one node's view.

use super::tolerance::Voters;
use crate::api::Node;
use crate::cluster::peer_call::PeerCall;
use crate::latency::Slowness;
use crate::telemetry::conditions::Condition;
use bytes::Bytes;
use futures::future::join_all;
use netsy_api::ids::NodeId;
use netsy_peer::ForwardReply;
use parking_lot::Mutex;
use prost::Message;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The status port is unauthenticated: this bounds the load that its clients put on the other nodes.
const CACHE_TIME: Duration = Duration::from_secs(1);
/// With less free space, a node stores writes only until it has filled its preallocated WAL.
const DISK_FREE_BYTES_MIN: u64 = 1 << 20;

/// One node's report on itself.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NodeHealth {
    /// Why it cannot store writes or serve clients.
    #[prost(string, optional, tag = "1")]
    pub unfit: Option<String>,
    /// What else an operator must attend to.
    #[prost(string, repeated, tag = "2")]
    pub problems: Vec<String>,
    /// The patterns of the quotas by prefix that have lately refused a write.
    #[prost(string, repeated, tag = "3")]
    pub refusing_quotas: Vec<String>,
    /// Why it cannot use the bucket. A replica stays ready meanwhile, but no Elector could make it the Primary.
    #[prost(string, optional, tag = "4")]
    pub bucket_trouble: Option<String>,
    /// Only from the Primary, which makes every change of them (R10).
    #[prost(message, optional, tag = "5")]
    pub(super) voters: Option<Voters>,
    /// Why it is clearly slower than the other voters.
    #[prost(string, optional, tag = "6")]
    pub slow: Option<String>,
    /// Its conditions. `problems` repeats those that are problems, for the nodes of earlier releases.
    #[prost(message, repeated, tag = "7")]
    pub conditions: Vec<Condition>,
    /// The time since the start of its last complete restart check. `None` if it has made no such check.
    #[prost(uint64, optional, tag = "8")]
    pub restart_check_age_ms: Option<u64>,
}

/// How recent the restart check's result is.
#[derive(Default)]
pub(crate) struct Freshness {
    /// Somebody has read the result, and may be waiting for a newer one.
    pub(crate) requested: Notify,
    began: Mutex<Option<Instant>>,
}

impl Freshness {
    /// Records that a check that `began` then is complete.
    pub(crate) fn record(&self, began: Instant) {
        *self.began.lock() = Some(began);
    }

    /// The age of the last result. Also requests the next check.
    fn age_ms(&self) -> Option<u64> {
        let age = self.began.lock().map(|began| began.elapsed());
        self.requested.notify_one();
        age.map(|age| age.as_millis() as u64)
    }
}

type Reports = BTreeMap<NodeId, NodeHealth>;

#[derive(Default)]
pub(crate) struct Cache(tokio::sync::Mutex<Option<(Instant, Reports)>>);

impl Node {
    /// The reports of this node and of every connected one, except those of a release that makes none.
    #[doc(hidden)]
    pub async fn health_of_nodes(&self) -> BTreeMap<NodeId, NodeHealth> {
        let mut cache = self.0.status_cache.health.0.lock().await;
        if cache.as_ref().is_none_or(|(at, _)| at.elapsed() >= CACHE_TIME) {
            let remotes = self.0.peers.connected();
            let requested = Instant::now();
            let reports = join_all(remotes.iter().map(|remote| self.request_health(&remote.node_id))).await;

            // A report may have waited for the slowest one.
            let mut reports: Reports = reports.into_iter().flatten().collect();
            add_to_ages(&mut reports, requested.elapsed());
            *cache = Some((Instant::now(), reports));
        }

        let (received, mut reports) = cache.clone().unwrap_or_else(|| (Instant::now(), Reports::new()));
        add_to_ages(&mut reports, received.elapsed());
        reports.insert(self.0.config.node_id.clone(), self.own_health());
        reports
    }

    /// The name and the severity of every kind of condition, and how many of that kind this node has.
    #[doc(hidden)]
    pub fn condition_counts(&self) -> Vec<(&'static str, &'static str, usize)> {
        self.0.conditions.counts()
    }

    /// Whether this node is clearly slower than the other voters, for each possible reason.
    #[doc(hidden)]
    pub fn slow_by_reason(&self) -> [(&'static str, bool); 2] {
        let slowness = self.0.latency.slowness();
        [
            ("disk", matches!(slowness, Some(Slowness::Disk(..)))),
            ("round_trip", matches!(slowness, Some(Slowness::Responses(..)))),
        ]
    }

    async fn request_health(&self, of: &NodeId) -> Option<(NodeId, NodeHealth)> {
        // A refusal is prompt, so only silence outlasts the shorter timeout.
        let call = self.0.peers.call(of, PeerCall::Health, Bytes::new(), 2 * REQUEST_TIMEOUT);
        let mut health = match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
            Ok(response) => NodeHealth::decode(response?).ok()?,
            Err(_) => {
                NodeHealth { unfit: Some(format!("no response within {REQUEST_TIMEOUT:?}")), ..Default::default() }
            }
        };
        // The status has this node's own trouble in another field.
        health.problems.extend(health.bucket_trouble.iter().map(|trouble| format!("object storage: {trouble}")));
        Some((of.clone(), health))
    }

    fn own_health(&self) -> NodeHealth {
        let damage = self.damage().map(|damage| format!("the local database is damaged: {damage}"));
        let full =
            self.0.metrics.disk().lacks(DISK_FREE_BYTES_MIN).then(|| "its disk is full: free some space".to_owned());

        // The age is read first, so that the conditions are at least as recent.
        let restart_check_age_ms = self.0.status_cache.restart_check.age_ms();
        let conditions = self.0.conditions.all();

        let mut problems = [self.archive_status().trouble(), self.integrity_status().trouble()].concat();
        problems.extend(conditions.iter().filter(|condition| condition.is_problem()).map(Condition::sentence));
        NodeHealth {
            unfit: damage.or(self.status().ready.err()).or(full),
            problems,
            refusing_quotas: self.0.log_thread.overdraft.refusing(),
            slow: self.0.latency.slowness().map(|slowness| slowness.to_string()),
            bucket_trouble: self.0.health.faults.of_bucket().or_else(|| self.0.health.outage()),
            voters: Voters::of_primary(self),
            conditions,
            restart_check_age_ms,
        }
    }
}

fn add_to_ages(reports: &mut Reports, time: Duration) {
    for age_ms in reports.values_mut().filter_map(|report| report.restart_check_age_ms.as_mut()) {
        *age_ms = age_ms.saturating_add(time.as_millis() as u64);
    }
}

/// Responds to another node's request.
pub(crate) fn serve(node: &Node) -> ForwardReply {
    ForwardReply::Answer(node.own_health().encode_to_vec().into())
}
