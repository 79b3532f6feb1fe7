//! The status's list of problems, as sentences for an operator.

use crate::alarm_name;
use netsy_api::ids::NodeId;
use netsy_api::log::AlarmKind;
use netsy_node::{ClusterView, NodeHealth, NodeStatus, NodeView, Overview};
use std::collections::BTreeMap;

/// Each node's report on itself.
pub(super) type Health = BTreeMap<NodeId, NodeHealth>;

/// The problems that this node knows without the reports of the others.
pub(super) fn seen_here(status: &NodeStatus, overview: &Overview) -> Vec<String> {
    let cluster = &overview.cluster;
    let mut found: Vec<String> = status.ready.clone().err().into_iter().collect();
    if cluster.primary.is_none() {
        found.push("no Primary: writes are blocked".to_owned());
    }
    if overview.quorum_late == Some(true) {
        found.push("the quorum is slow: writes commit through the bucket".to_owned());
    }
    found.extend(status.alarms.iter().map(|(member_id, kind)| describe_alarm(cluster, *member_id, *kind)));

    let missed = cluster.nodes.iter().filter(|node| node.votes_with.is_some() && !node.answers);
    found.extend(missed.map(|node| format!("voter {} is not connected to this node", node.node_id)));

    let replaced = cluster.nodes.iter().filter(|node| node.answers && has_lost_vote(node));
    found.extend(replaced.map(|node| {
        format!("voter {} has a new database: it cannot vote until it has caught up with the Primary", node.node_id)
    }));

    // Avoid a duplicate: if the node depends on the bucket, its readiness error is the same message.
    let bucket = status.storage_missed.as_ref().or(overview.bucket.trouble.as_ref());
    if let Some(problem) = bucket
        && !found.contains(problem)
    {
        found.push(problem.clone());
    }
    found
}

fn describe_alarm(cluster: &ClusterView, member_id: u64, kind: AlarmKind) -> String {
    let node = cluster.nodes.iter().find(|node| node.member_id == member_id);
    let node = node.map_or("a removed node", |node| node.node_id.as_str());
    let effect = match kind {
        AlarmKind::NoSpace => "writes that add data are rejected: free space or raise the quota, then disarm it",
        AlarmKind::Corrupt => "writes are rejected until it is disarmed",
    };
    format!("alarm {} of {node}: {effect} (`etcdctl alarm disarm`)", alarm_name(kind))
}

/// Adds what the nodes report about themselves. A problem of the whole cluster appears once.
pub(super) fn with_reports(mut found: Vec<String>, overview: &Overview, health: &Health) -> Vec<String> {
    let cluster = &overview.cluster;
    let mut reported = vec![];
    for (name, report) in health {
        // The line about a voter that is not connected says enough.
        if cluster.nodes.iter().any(|node| node.node_id == *name && !node.answers) {
            continue;
        }
        let is_new = |problem: &&String| !found.contains(problem);
        let problems = report.unfit.iter().chain(&report.problems).filter(is_new);
        reported.extend(problems.map(|problem| format!("node {name} reports: {problem}")));
        reported.extend(report.refusing_quotas.iter().map(|pattern| {
            format!(
                "the quota {pattern:?} of limits.prefix_bytes_max refuses writes on node {name}: see `netsy usage`, then delete \
                 keys and compact, or raise it"
            )
        }));
    }
    found.append(&mut reported);
    found
}

/// Whether the node runs a different database from the one that holds its vote (R11).
pub(super) fn has_lost_vote(node: &NodeView) -> bool {
    node.votes_with.zip(node.database).is_some_and(|(votes, runs)| votes != runs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Incarnation, LogIndex, Revision, Term};
    use netsy_node::{BucketView, LogEnd};

    fn voter(name: &str, runs: u128) -> NodeView {
        NodeView {
            node_id: NodeId::new(name).unwrap(),
            member_id: 1,
            client_urls: vec![],
            peer_urls: vec![],
            version: String::new(),
            database: Some(Incarnation(runs)),
            votes_with: Some(Incarnation(1)),
            kept: None,
            answers: true,
            stopped: false,
            log_end: None,
        }
    }

    #[test]
    fn a_voter_whose_database_is_missing_and_an_alarm_are_trouble() {
        let primary = NodeId::new("n1").unwrap();
        let mut overview = Overview {
            cluster: ClusterView {
                cluster_id: "c".into(),
                seen_by: primary.clone(),
                term: Term(1),
                primary: Some(primary),
                elector: None,
                quorum: -1,
                copies_min: 2,
                survives: String::new(),
                quorum_lost: None,
                nodes: vec![voter("n1", 1), voter("n2", 1)],
                recovered: None,
                store: String::new(),
                own_log: LogEnd::default(),
            },
            progress: vec![None, None],
            committed: LogIndex(1),
            quorum_late: None,
            elections: vec![],
            bucket: BucketView {
                answered: None,
                trouble: None,
                last_index: LogIndex(1),
                revision: Revision(1),
                snapshots: None,
                restorable: None,
                damage: None,
            },
            keys: 0,
        };
        let mut status = NodeStatus {
            db_size: 0,
            db_size_in_use: 0,
            db_quota: 0,
            leader_member_id: 1,
            index: LogIndex(1),
            applied_index: LogIndex(1),
            term: Term(1),
            alarms: vec![],
            keys: 0,
            leases: 0,
            ready: Ok(()),
            storage_missed: None,
            quorum_lost: None,
            missing_voters: 0,
        };
        assert_eq!(seen_here(&status, &overview), Vec::<String>::new());
        overview.cluster.nodes[1] = voter("n2", 2);
        status.alarms = vec![(1, AlarmKind::NoSpace)];
        let found = seen_here(&status, &overview);
        let [alarm, missing] = &found[..] else { panic!("{found:?}") };
        assert!(alarm.starts_with("alarm NOSPACE of n1: ") && alarm.contains("etcdctl alarm disarm"), "{alarm}");
        assert!(missing.starts_with("voter n2 has a new database"), "{missing}");
    }
}
