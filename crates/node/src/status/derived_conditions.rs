//! Derives conditions from the state that the components keep anyway, so that no component has to clear one.

use crate::handle::{Components, Node};
use crate::telemetry::conditions::{Found, Kind, Occurrence};
use crate::telemetry::probes::Probed;
use netsy_api::ids::NodeId;
use netsy_api::log::AlarmKind;
use netsy_peer::Peers;
use netsy_protocol::quorum::Voter;
use std::collections::BTreeMap;

/// With less free space, a node stores writes only until it has filled its preallocated WAL.
const DISK_FREE_BYTES_MIN: u64 = 1 << 20;

pub(super) const QUORUM_LATE: &str = "the quorum is slow: writes commit through the bucket";

impl Node {
    /// Brings the derived conditions up to date. Does no I/O.
    pub(crate) fn refresh_conditions(&self) {
        let node = &*self.components;
        node.conditions.refresh(|| {
            let mut occurrences = of_bucket(node);
            occurrences.extend(of_database(self));
            occurrences.extend(of_upkeep(node));
            occurrences.extend(of_limits(node));
            occurrences.extend(of_voters(node));
            occurrences.extend(node.probes.occurrences());
            occurrences
        });
    }

    /// Reports a condition for as long as `probe` returns a message, which the unauthenticated status shows.
    ///
    /// The node keeps `probe` and calls it at least once a second, so it must neither block nor hold the node.
    pub fn probe_condition(&self, probed: Probed, probe: impl Fn() -> Option<String> + Send + 'static) {
        self.components.probes.set(probed, Box::new(probe));
    }
}

fn of_bucket(node: &Components) -> Found {
    let mut occurrences = node.bucket_checker.problems();
    if let Some(fault) = node.health.fault() {
        occurrences.push((Kind::BucketUnavailable, Occurrence::new("bucket", fault)));
    }

    // Only the Primary reports a pending move, because the other nodes would only repeat it.
    if node.driver.role().is_primary()
        && let Some(destination) = node.registry.pending_move()
    {
        let message = format!("the cluster moves to {} once a voter starts with that bucket", destination.url);
        occurrences.push((Kind::BucketMovePending, Occurrence::new("bucket", message)));
    }

    if !node.registry.is_registered() {
        let message = "the node started from its disk, and uploads nothing until it has registered in the bucket";
        occurrences.push((Kind::NodeUnregistered, Occurrence::new("bucket", message)));
    }

    // A cluster that is still forming may have no data key yet.
    let registry = &node.registry;
    if node.driver.role().has_leader() && registry.awaits_conversion() {
        let cause = registry.conversion_obstacle().or_else(|| registry.conversion.failure.lock().clone());
        let cause = cause.unwrap_or_else(|| "the Primary has yet to turn encryption on".to_owned());
        let message = format!("wrapping keys are configured, but the cluster does not encrypt: {cause}");
        occurrences.push((Kind::EncryptionOff, Occurrence::new("bucket", message)));
    }

    if let Some(defect) = node.object_log.bucket().known_defect() {
        let message = format!("{defect}, so a failover can lose writes, and no node can start without its disk");
        occurrences.push((Kind::StoreUnsafe, Occurrence::new("bucket", message)));
    }

    if node.metrics.store.is_credentials_renewal_failing() {
        let message = "the node cannot refresh its credentials for the bucket";
        occurrences.push((Kind::CredentialsRenewalFailing, Occurrence::new("bucket", message)));
    }
    occurrences
}

/// The background work that is retried, and that no client waits for.
fn of_upkeep(node: &Components) -> Found {
    let readers = &node.local.readers;
    let on_disk = [
        ("checkpoint", "cannot checkpoint the WAL", readers.checkpoint_error()),
        ("cluster cache", "cannot write cluster-cache.json", node.cache.error.get()),
        ("compaction", "cannot delete compacted rows", node.row_deleter.error.get()),
        ("index cache", "cannot update the index cache", node.index_cache_error.get()),
    ];

    let mut occurrences = Vec::new();
    for (subject, failure, error) in on_disk {
        let Some(error) = error else { continue };
        occurrences.push((Kind::DiskUpkeepFailing, Occurrence::new(subject, format!("{failure}: {error}"))));
    }

    if let Some(blockage) = readers.checkpoint_blockage() {
        occurrences.push((Kind::CheckpointBlocked, Occurrence::new("database", blockage)));
    }

    if let Some(error) = node.bucket_checker.snapshotter.errors.first() {
        let message = format!("background work on the bucket has failed: {error}");
        occurrences.push((Kind::BucketUpkeepFailing, Occurrence::new("bucket", message)));
    }
    if let Some(error) = node.refill_error.get() {
        let message = format!("this node cannot compare, refill or move the bucket: {error}");
        occurrences.push((Kind::BucketUpkeepFailing, Occurrence::new("refill", message)));
    }
    occurrences
}

fn of_database(node: &Node) -> Found {
    let components = &*node.components;
    let mut occurrences = node.integrity_status().problems();
    if let Some(damage) = damage(node) {
        occurrences.push((Kind::DatabaseDamaged, Occurrence::new("database", damage)));
    }

    let write_fault = components.metrics.local_fault().map(|fault| format!("local database: {fault}"));
    let load_fault = components.health.faults.of_local_database();
    if let Some(full) = write_fault.or(load_fault).or(full_disk(components)) {
        occurrences.push((Kind::DiskFull, Occurrence::new("data directory", full)));
    }

    if let Some(message) = components.state.stall.hung_disk() {
        occurrences.push((Kind::DiskHangs, Occurrence::new("data directory", message)));
    }

    let refusal = node.refuses_writes().then_some("it stores no writes");
    if let Some(reason) = node.stall().or(refusal) {
        occurrences.push((Kind::NodeStalled, Occurrence::new("database", format!("local database: {reason}"))));
    }
    occurrences
}

fn of_limits(node: &Components) -> Found {
    let mut occurrences = Vec::new();
    let alarms = node.state.store.read().alarms();
    for (member_id, kind) in alarms {
        occurrences.push((Kind::AlarmActive, alarm(node, member_id, kind)));
    }

    for pattern in node.log_thread.overdraft.refusing() {
        let message = quota_refusal(&pattern, &node.config.node_id);
        occurrences.push((Kind::QuotaRefusing, Occurrence::new(pattern, message)));
    }

    if node.peers.get().is_some_and(Peers::is_full) {
        let message = "this node has met too many node IDs, and connects to no new node";
        occurrences.push((Kind::PeerLimitReached, Occurrence::new("peers", message)));
    }
    occurrences
}

fn alarm(node: &Components, member_id: u64, kind: AlarmKind) -> Occurrence {
    let members = node.registry.members();
    let member = members.known().find(|member| node.registry.member_id(&member.id) == member_id);
    let member = member.map_or("a removed node", |member| member.id.as_str());

    let name = kind.name();
    let effect = match kind {
        AlarmKind::NoSpace => "writes that add data are rejected: free space or raise the quota, then disarm it",
        AlarmKind::Corrupt => "writes are rejected until it is disarmed",
    };
    let message = format!("alarm {name} of {member}: {effect} (`etcdctl alarm disarm`)");
    Occurrence::new(format!("{name} of member {member_id:x}"), message)
}

fn quota_refusal(pattern: &str, node: &NodeId) -> String {
    format!("the quota {pattern:?} of limits.prefix_bytes_max refuses writes on node {node}: see `netsy usage`")
}

fn of_voters(node: &Components) -> Found {
    let mut occurrences = Vec::new();
    if let Some((explanation, _)) = node.driver.quorum_lost() {
        occurrences.push((Kind::QuorumLost, Occurrence::new("cluster", explanation)));
    }

    // A node that leaves expects to lose its Primary and its peers.
    if node.host.is_stopping() {
        return occurrences;
    }

    let role = node.driver.role();
    if !role.has_leader() {
        occurrences.push((Kind::PrimaryMissing, Occurrence::new("cluster", "no Primary: writes are blocked")));
    }
    if role.is_primary() && node.driver.status().quorum_late {
        occurrences.push((Kind::QuorumLate, Occurrence::new("cluster", QUORUM_LATE)));
    }

    for voter in disconnected_voters(node) {
        let message = format!("voter {voter} is not connected to this node");
        occurrences.push((Kind::VoterDisconnected, Occurrence::new(voter.as_str(), message)));
    }
    for voter in voters_with_new_database(node) {
        let message =
            format!("voter {voter} has a new database: it cannot vote until it has caught up with the Primary");
        occurrences.push((Kind::VoterDatabaseLost, Occurrence::new(voter.as_str(), message)));
    }
    occurrences
}

/// The running voters whose database is not the one that holds their vote (R11).
fn voters_with_new_database(node: &Components) -> Vec<NodeId> {
    let Some(manifest) = node.registry.manifest() else { return vec![] };
    let connected = node.peers.connected();
    let mut running: BTreeMap<_, _> = connected.iter().map(|remote| (&remote.node_id, remote.incarnation)).collect();
    running.insert(&node.config.node_id, node.registry.me.incarnation);

    let runs_another = |voter: &&Voter| running.get(&voter.node_id).is_some_and(|runs| *runs != voter.incarnation);
    manifest.voters.iter().filter(runs_another).map(|voter| voter.node_id.clone()).collect()
}

pub(super) fn damage(node: &Node) -> Option<String> {
    node.damage().map(|damage| format!("the local database is damaged: {damage}"))
}

pub(super) fn full_disk(node: &Components) -> Option<String> {
    let is_full = node.metrics.disk().lacks(DISK_FREE_BYTES_MIN);
    is_full.then(|| "its disk is full: free some space".to_owned())
}

/// The voters of this node's manifest.
pub(super) fn voters(node: &Components) -> Vec<NodeId> {
    let Some(manifest) = node.registry.manifest() else { return vec![] };
    manifest.voters.iter().map(|voter| voter.node_id.clone()).collect()
}

/// The other voters with which this node has no connection.
pub(super) fn disconnected_voters(node: &Components) -> Vec<NodeId> {
    let connected = node.peers.connected();
    let is_connected = |voter: &NodeId| connected.iter().any(|remote| remote.node_id == *voter);

    let mut disconnected = voters(node);
    disconnected.retain(|voter| *voter != node.config.node_id && !is_connected(voter));
    disconnected
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{alone, eventually};
    use netsy_api::etcdserverpb::PutRequest;
    use netsy_mvcc::WriteRequest;
    use netsy_runtime::last_error::LastError;
    use std::sync::Arc;

    #[tokio::test]
    async fn an_alarm_is_a_condition_without_a_status_request() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let alarm = |active| WriteRequest::Alarm { member_id: 7, alarm: AlarmKind::NoSpace, active };
        let is_raised = || node.components.conditions.all().iter().any(|condition| condition.name == "alarm_active");

        node.components.proposer.submit(alarm(true)).await.expect("an alarm");
        eventually("the condition", is_raised).await;
        let problems = node.components.conditions.findings().problems;
        assert!(problems[0].starts_with("alarm NOSPACE of a removed node: "), "{problems:?}");

        node.components.proposer.submit(alarm(false)).await.expect("disarmed");
        eventually("the end of the condition", || !is_raised()).await;
        node.finish().await;
    }

    #[tokio::test]
    async fn a_probed_condition_lasts_while_its_probe_has_a_message() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let state = Arc::new(LastError::new());
        let probed = state.clone();
        node.probe_condition(Probed::LocalStore, move || probed.get());
        let condition = || {
            node.refresh_conditions();
            node.components.conditions.all().into_iter().find(|condition| condition.name == "bucket_not_configured")
        };

        state.set("another host");
        let raised = condition().expect("a condition");
        assert_eq!((raised.message.as_str(), raised.is_problem()), ("another host", false));

        state.clear();
        assert_eq!(condition(), None);
        node.finish().await;
    }

    #[tokio::test]
    async fn failed_upkeep_is_found_until_it_succeeds() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;

        node.components.row_deleter.error.set("no disk");
        let found = of_upkeep(&node.components);
        let [(Kind::DiskUpkeepFailing, occurrence)] = &found[..] else { panic!("{} occurrences", found.len()) };
        assert_eq!(occurrence.message, "cannot delete compacted rows: no disk");

        let put = || WriteRequest::Put(PutRequest { key: "k".into(), ..PutRequest::default() });
        node.write(put()).await.expect("a write");
        let revision = node.write(put()).await.expect("a write").revision;
        node.write(WriteRequest::Compact { revision }).await.expect("compacted");
        eventually("the deletion", || of_upkeep(&node.components).is_empty()).await;
        node.finish().await;
    }
}
