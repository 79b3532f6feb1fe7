//! What is wrong with each node, as that node itself knows it. A verdict on the cluster must not rest on one node's view.

use super::STOPPING;
use super::derived_conditions::{damage, disconnected_voters, full_disk, voters};
use super::tolerance::Voters;
use crate::cluster::peers::call::PeerCall;
use crate::handle::Node;
use crate::latency::Slowness;
use crate::telemetry::conditions::{Condition, Findings, Kind};
use crate::telemetry::rehearsals::{Depth, Step};
use bytes::Bytes;
use futures::future::join_all;
use netsy_api::ids::NodeId;
use netsy_peer::ForwardReply;
use prost::Message;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The status port is unauthenticated: this bounds the load that its clients put on the other nodes.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// One node's report on itself.
#[derive(Clone, PartialEq, prost::Message)]
pub struct NodeHealth {
    /// Why it cannot store writes or serve clients.
    #[prost(string, optional, tag = "1")]
    pub unfit: Option<String>,
    /// A line for each problem in its table of conditions.
    #[prost(string, repeated, tag = "2")]
    pub problems: Vec<String>,
    /// The patterns of the quotas by prefix that have lately refused a write.
    #[prost(string, repeated, tag = "3")]
    pub refusing_quotas: Vec<String>,
    /// Why it cannot use the bucket. A replica stays ready meanwhile, but no Elector could make it the Primary.
    #[prost(string, optional, tag = "4")]
    pub bucket_fault: Option<String>,
    /// Only from the Primary, which makes every change of them (R10).
    #[prost(message, optional, tag = "5")]
    pub(super) voters: Option<Voters>,
    /// Why it is clearly slower than the other voters.
    #[prost(string, optional, tag = "6")]
    pub slow: Option<String>,
    /// Its conditions. Each that is a problem is also in `problems`.
    #[prost(message, repeated, tag = "7")]
    pub conditions: Vec<Condition>,
    /// The time since the start of its last complete rehearsal of the requested depth. `None` if it has made none.
    #[prost(uint64, optional, tag = "8")]
    pub restart_check_age_ms: Option<u64>,
    /// The voters of its manifest with which it has no connection.
    #[prost(string, repeated, tag = "9")]
    pub(super) disconnected_voters: Vec<String>,
}

impl NodeHealth {
    /// The message of its condition `bucket_unavailable`.
    pub fn bucket_outage(&self) -> Option<&str> {
        let condition = self.conditions.iter().find(|condition| condition.is_of(Kind::BucketUnavailable))?;
        Some(&condition.message)
    }
}

pub(super) type Reports = BTreeMap<NodeId, NodeHealth>;

#[derive(Default)]
pub(crate) struct Cache {
    without_bucket: tokio::sync::Mutex<Option<(Instant, Reports)>>,
    with_bucket: tokio::sync::Mutex<Option<(Instant, Reports)>>,
}

impl Node {
    /// The reports of this node and of every connected one. Each node then begins a rehearsal of this `depth`.
    pub async fn health_of_nodes(&self, depth: Depth) -> BTreeMap<NodeId, NodeHealth> {
        let Cache { without_bucket, with_bucket } = &self.components.status_cache.health;
        let mut cache = if depth == Depth::Bucket { with_bucket } else { without_bucket }.lock().await;
        if cache.as_ref().is_none_or(|(at, _)| at.elapsed() >= CACHE_TIME) {
            let remotes = self.components.peers.connected();
            let requested = Instant::now();
            let reports = join_all(remotes.iter().map(|remote| self.request_health(&remote.node_id, depth))).await;

            // A report may have waited for the slowest one.
            let mut reports: Reports = reports.into_iter().flatten().collect();
            add_to_ages(&mut reports, requested.elapsed());

            // This node's own report is left out: a voter that it has just lost may still be in the cache.
            mark_disconnected_voters(&mut reports, &voters(&self.components));
            *cache = Some((Instant::now(), reports));
        }

        let (received, mut reports) = cache.clone().unwrap_or_else(|| (Instant::now(), Reports::new()));
        add_to_ages(&mut reports, received.elapsed());
        reports.insert(self.components.config.node_id.clone(), self.own_health(depth));
        reports
    }

    /// The name and the severity of every kind of condition, and how many of that kind this node has.
    pub fn condition_counts(&self) -> Vec<(&'static str, &'static str, usize)> {
        self.refresh_conditions();
        self.components.conditions.counts()
    }

    /// Whether this node is clearly slower than the other voters, for each possible reason.
    pub fn slow_by_reason(&self) -> [(&'static str, bool); 2] {
        let slowness = self.components.latency.slowness();
        [
            ("disk", matches!(slowness, Some(Slowness::Disk(..)))),
            ("round_trip", matches!(slowness, Some(Slowness::Responses(..)))),
        ]
    }

    async fn request_health(&self, of: &NodeId, depth: Depth) -> Option<(NodeId, NodeHealth)> {
        let body = if depth == Depth::Bucket { Bytes::from_static(b"bucket") } else { Bytes::new() };
        // A refusal is prompt, so only silence outlasts the shorter timeout.
        let call = self.components.peers.call(of, PeerCall::Health, body, 2 * REQUEST_TIMEOUT);
        let health = match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
            Ok(response) => NodeHealth::decode(response?).ok()?,
            Err(_) => {
                NodeHealth { unfit: Some(format!("no response within {REQUEST_TIMEOUT:?}")), ..Default::default() }
            }
        };
        Some((of.clone(), health))
    }

    /// This node's health report, with refreshed conditions and the age of the last rehearsal of this `depth`. Also
    /// requests the next rehearsal, which should test the bucket if `depth` includes it.
    fn own_health(&self, depth: Depth) -> NodeHealth {
        let node = &*self.components;

        // These are read first, so that the conditions, which explain them, are at least as recent.
        let restart_check_age_ms = node.conditions.rehearsals.age_ms(depth);
        let disk_fault = full_disk(node).or(node.state.stall.hung_disk());
        // Such a node's copy of a write may end with its process.
        let lost_directory = node.conditions.rehearsal_failure(Step::DataDirectory);
        let unfit = damage(self).or(self.status().unready).or(disk_fault).or(lost_directory);
        let bucket_fault = self.bucket_fault().or_else(|| node.conditions.rehearsal_failure(Step::Bucket));

        self.refresh_conditions();
        let Findings { conditions, mut problems } = node.conditions.findings();
        // These states are intended, so they are no conditions.
        problems.extend(node.host.is_stopping().then(|| STOPPING.to_owned()));
        problems.extend(self.migration_refusal());

        NodeHealth {
            unfit,
            problems,
            refusing_quotas: node.log_thread.overdraft.refusing(),
            slow: node.latency.slowness().map(|slowness| slowness.to_string()),
            bucket_fault,
            voters: Voters::of_primary(self),
            conditions,
            restart_check_age_ms,
            disconnected_voters: disconnected_voters(node).iter().map(NodeId::to_string).collect(),
        }
    }
}

/// Marks a voter as unfit if it has no connection to another running voter: two voters that each reach only the Primary
/// cannot replace it.
fn mark_disconnected_voters(reports: &mut Reports, voters: &[NodeId]) {
    // A voter that is unfit already counts as lost. That includes one whose report timed out.
    let is_fit = |voter: &&NodeId| reports.get(*voter).is_some_and(|report| report.unfit.is_none());
    let fit_voters: Vec<&NodeId> = voters.iter().filter(is_fit).collect();

    for voter in &fit_voters {
        let Some(report) = reports.get_mut(*voter) else { continue };
        let is_fit_voter = |name: &&String| fit_voters.iter().any(|other| other.as_str() == name.as_str());
        if let Some(other) = report.disconnected_voters.iter().find(is_fit_voter) {
            let reason = format!("it is not connected to voter {other}: check the network between the two");
            report.problems.push(reason.clone());
            report.unfit = Some(reason);
        }
    }
}

fn add_to_ages(reports: &mut Reports, time: Duration) {
    for age_ms in reports.values_mut().filter_map(|report| report.restart_check_age_ms.as_mut()) {
        *age_ms = age_ms.saturating_add(time.as_millis() as u64);
    }
}

/// Responds to another node's request.
pub(crate) fn serve(node: &Node, body: &[u8]) -> ForwardReply {
    let depth = if body.is_empty() { Depth::Machine } else { Depth::Bucket };
    ForwardReply::Answer(node.own_health(depth).encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    fn missing(voter: &str) -> NodeHealth {
        NodeHealth { disconnected_voters: vec![voter.to_owned()], ..NodeHealth::default() }
    }

    /// Why each of the reporting nodes is unfit, where a, b and c vote.
    fn unfit(reports: [(&str, NodeHealth); 2]) -> Vec<Option<String>> {
        let mut reports: Reports = reports.into_iter().map(|(name, report)| (id(name), report)).collect();
        mark_disconnected_voters(&mut reports, &["a", "b", "c"].map(id));
        reports.into_values().map(|report| report.unfit).collect()
    }

    #[test]
    fn two_running_voters_without_a_connection_are_both_unfit() {
        let reasons = unfit([("b", missing("c")), ("c", missing("b"))]);
        let [Some(of_b), Some(of_c)] = &reasons[..] else { panic!("{reasons:?}") };
        assert!(of_b.contains("not connected to voter c"), "{of_b}");
        assert!(of_c.contains("not connected to voter b"), "{of_c}");
    }

    #[test]
    fn a_voter_stays_fit_if_it_misses_only_a_node_that_does_not_count() {
        let is_unfit = |reports| unfit(reports).iter().map(Option::is_some).collect::<Vec<_>>();
        assert_eq!(is_unfit([("a", missing("c")), ("b", missing("c"))]), [false, false], "c is down");
        assert_eq!(is_unfit([("b", missing("learner")), ("learner", missing("b"))]), [false, false]);

        let silent = NodeHealth { unfit: Some("no response".to_owned()), ..missing("b") };
        assert_eq!(unfit([("b", missing("c")), ("c", silent)]), [None, Some("no response".to_owned())]);
    }
}
