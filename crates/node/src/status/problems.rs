//! The status's list of problems: the table of conditions of every node, as sentences.

use super::derived_conditions::QUORUM_LATE;
use super::health::{NodeHealth, Reports};
use crate::membership::operator::ClusterView;
use crate::telemetry::conditions::{Kind, sentence};
use crate::upkeep::verdict::Restorability;

/// One sentence for each problem in the nodes' `reports`. A problem that this node sees too appears once.
pub(super) fn problems(
    cluster: &ClusterView,
    is_quorum_late: bool,
    verdict: &Restorability,
    reports: &Reports,
) -> Vec<String> {
    let own = reports.get(&cluster.seen_by).map(NodeHealth::lines).unwrap_or_default();
    let mut lines = unreported_problems(is_quorum_late, verdict, reports);
    lines.extend(own.iter().cloned());

    // The cached report of a node that has gone since is outdated.
    for node in cluster.nodes.iter().filter(|node| node.answers) {
        let Some(report) = reports.get(&node.node_id) else { continue };
        let new_lines = report.lines().iter().filter(|line| !own.contains(line));
        lines.extend(new_lines.map(|line| format!("node {} reports: {line}", node.node_id)));
    }
    lines
}

/// The problems that other fields of the status show, and that no report has: the Primary's may be older, or missing.
fn unreported_problems(is_quorum_late: bool, verdict: &Restorability, reports: &Reports) -> Vec<String> {
    let conditions = || reports.values().flat_map(|report| &report.conditions);
    let mut lines = verdict.problems.clone();
    lines.retain(|message| !conditions().any(|condition| condition.message == *message));

    let quorum_late = sentence(Kind::QuorumLate, QUORUM_LATE);
    let is_reported = reports.values().any(|report| report.problems.contains(&quorum_late));
    if is_quorum_late && !is_reported {
        lines.push(quorum_late);
    }
    lines
}

impl NodeHealth {
    /// The node's problems. An unfit node has at least one.
    fn lines(&self) -> &[String] {
        if self.problems.is_empty() { self.unfit.as_slice() } else { &self.problems }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::operator::NodeView;
    use crate::telemetry::conditions::Occurrence;
    use crate::test_nodes::alone;
    use netsy_api::ids::NodeId;

    fn id(name: &str) -> NodeId {
        NodeId::new(name).expect("valid")
    }

    #[tokio::test]
    async fn every_problem_of_every_connected_node_is_listed_once() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let mut cluster = node.cluster_view().await;
        let verdict = node.restorability().await;
        node.finish().await;

        let me = cluster.nodes[0].clone();
        for (name, answers) in [("peer", true), ("slow", true), ("gone", false)] {
            cluster.nodes.push(NodeView { node_id: id(name), answers, ..me.clone() });
        }

        // A fault's message has its duration, so two readings of one fault may differ.
        let own = NodeHealth {
            problems: vec!["no response for 5 s".into(), "shared".into()],
            unfit: Some("no response for 4 s".into()),
            bucket_fault: Some("no response for 4 s".into()),
            ..Default::default()
        };
        let of_peer = NodeHealth { problems: vec!["shared".into(), "its own".into()], ..Default::default() };
        let unfit = NodeHealth { unfit: Some("timed out".into()), ..Default::default() };
        let reports = [(me.node_id, own), (id("peer"), of_peer), (id("slow"), unfit.clone()), (id("gone"), unfit)];

        let expected = ["no response for 5 s", "shared", "node peer reports: its own", "node slow reports: timed out"];
        assert_eq!(problems(&cluster, false, &verdict, &reports.into()), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn each_kind_of_problem_has_a_line_and_no_warning_has() {
        for kind in Kind::ALL {
            let conditions = crate::telemetry::conditions::Conditions::new(id("n"));
            let find = || conditions.set(kind, [Occurrence::new("subject", "the message")]);
            find();
            tokio::time::advance(kind.grace_period()).await;
            find();

            let [condition] = &conditions.all()[..] else { panic!("{kind:?} is not raised") };
            let has_line = conditions.findings().problems.iter().any(|line| line.starts_with("the message"));
            assert_eq!(has_line, condition.is_problem(), "{kind:?}");
        }
    }
}
