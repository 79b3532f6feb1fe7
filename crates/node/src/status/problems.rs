//! The status's list of problems: the table of conditions of every node, as sentences.

use super::derived_conditions::{QUORUM_LATE, quota_refusal};
use super::health::NodeHealth;
use super::view::StatusView;
use crate::upkeep::verdict::Restorability;
use netsy_api::ids::NodeId;
use std::collections::BTreeMap;

impl StatusView {
    /// One sentence for each problem in the nodes' `reports`. A problem that this node sees too appears once.
    pub fn problems(&self, verdict: &Restorability, reports: &BTreeMap<NodeId, NodeHealth>) -> Vec<String> {
        let mut lines = reports.get(&self.cluster.seen_by).map(NodeHealth::lines).unwrap_or_default();
        let mut reported = Vec::new();
        for node in &self.cluster.nodes {
            // The cached report of a node that has gone since is outdated.
            let Some(report) = reports.get(&node.node_id) else { continue };
            if !node.answers {
                continue;
            }

            let new_lines = report.lines().into_iter().filter(|line| !has_line(&lines, line));
            reported.extend(new_lines.map(|line| format!("node {} reports: {line}", node.node_id)));
        }
        lines.extend(reported);

        // These lack a remedy, so they only stand in for a report that is missing.
        let mut of_cluster = self.of_cluster(verdict, reports);
        of_cluster.retain(|line| !has_line(&lines, line));
        of_cluster.extend(lines);
        of_cluster
    }

    /// The problems that concern every node. Releases without conditions report them only in these fields.
    fn of_cluster(&self, verdict: &Restorability, reports: &BTreeMap<NodeId, NodeHealth>) -> Vec<String> {
        let mut lines = verdict.problems.clone();
        if self.quorum_late == Some(true) {
            lines.push(QUORUM_LATE.to_owned());
        }
        for (node, report) in reports {
            lines.extend(report.refusing_quotas.iter().map(|pattern| quota_refusal(pattern, node)));
        }
        lines
    }
}

/// Whether one of the `lines` has this `message`, with or without its node and its remedy.
fn has_line(lines: &[String], message: &str) -> bool {
    lines.iter().any(|line| line.contains(message))
}

impl NodeHealth {
    /// The node's problems, each once. A release without conditions lists neither of the two fields among them.
    fn lines(&self) -> Vec<String> {
        let mut lines = self.problems.clone();
        for line in self.unfit.iter().chain(&self.bucket_fault) {
            if !has_line(&lines, line) {
                lines.push(line.clone());
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::operator::NodeView;
    use crate::telemetry::conditions::{Kind, Occurrence};
    use crate::test_nodes::alone;

    fn id(name: &str) -> NodeId {
        NodeId::new(name).expect("valid")
    }

    #[tokio::test]
    async fn every_problem_of_every_connected_node_is_listed_once() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let mut status_view = node.status_view().await;
        let verdict = node.restorability().await;
        node.finish().await;

        let me = status_view.cluster.nodes[0].clone();
        for (name, answers) in [("peer", true), ("gone", false)] {
            status_view.cluster.nodes.push(NodeView { node_id: id(name), answers, ..me.clone() });
        }

        let own = NodeHealth { problems: vec!["shared".into()], unfit: Some("shared".into()), ..Default::default() };
        let of_earlier_release = NodeHealth {
            problems: vec!["shared".into(), "its own".into()],
            bucket_fault: Some("no bucket".into()),
            refusing_quotas: vec!["/a/".into()],
            ..Default::default()
        };
        let outdated = NodeHealth { unfit: Some("stopping".into()), ..Default::default() };
        let reports = [(me.node_id, own), (id("peer"), of_earlier_release), (id("gone"), outdated)].into();

        let quota = quota_refusal("/a/", &id("peer"));
        let expected = [&quota, "shared", "node peer reports: its own", "node peer reports: no bucket"];
        assert_eq!(status_view.problems(&verdict, &reports), expected);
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
            let has_line = conditions.problems().iter().any(|line| line.starts_with("the message"));
            assert_eq!(has_line, condition.is_problem(), "{kind:?}");
        }
    }
}
