//! What `netsy status --check` and `--can-stop` conclude from a status. An error is a sentence for the operator.

use super::fields::{Bucket, ClusterStatus, Node};
use super::release::Release;
use netsy_api::printable;
use netsy_node::RestoreState;
use std::time::Duration;

/// The nodes of earlier releases make no restart check.
const FIRST_WITH_RESTART_CHECK: Release = Release(0, 5);

/// The conditions other than a move that make a bucket unrestorable.
const BUCKET_FAULTS: [&str; 4] =
    ["bucket_damaged", "bucket_metadata_damaged", "bucket_ignores_conditions", "data_key_unusable"];

impl ClusterStatus {
    /// Whether the voters that are not connected suffice for an election, without the `stopped` node. They may still
    /// run and reach the bucket, and could then take the next election from the connected voters.
    pub(super) fn could_disconnected_voters_elect(&self, stopped: Option<&str>) -> bool {
        let others = self.nodes.iter().filter(|node| Some(node.name.as_str()) != stopped);
        let disconnected = others.filter(|node| node.voter && !node.connected).count();
        self.cluster.needed_voters.flatten().is_some_and(|needed| disconnected >= needed)
    }

    /// Fails unless the status has no problem, evidence that the bucket is restorable, and a restart check of each
    /// connected node that began at most `age_max` ago.
    pub fn check(&self, age_max: Duration) -> Result<(), String> {
        match self.trouble.len() {
            0 => {}
            1 => return Err("the cluster has a problem".to_owned()),
            count => return Err(format!("the cluster has {count} problems")),
        }

        self.bucket.require_restorable()?;
        require_restart_checks(&self.without_recent_restart_check(age_max))
    }

    /// Fails unless the cluster keeps serving without the node that has this ID, and that node could rejoin. The restart
    /// checks that show this must have begun at most `age_max` ago.
    pub fn can_stop(&self, id: &str, age_max: Duration) -> Result<(), String> {
        self.require_node(id)?;

        let Some(needed) = self.cluster.needed_voters else {
            return Err("the responding node is too old to tell: ask an upgraded one".to_owned());
        };
        if self.is_unconfirmed() {
            let why = "the Primary has not confirmed that the responding node knows the current voters";
            return Err(format!("{why}: fix any problem above, or ask the Primary"));
        }
        if self.bucket.is_unrestorable() && !self.awaits_only_move() {
            let why = "the bucket is not restorable, so the disks may hold the only copy";
            return Err(format!("{why}: keep the nodes running, and fix the problem above"));
        }

        for condition in &self.conditions {
            if condition.blocks_restart_of.iter().any(|blocked| blocked == id) {
                let name = printable::line(&condition.name);
                return Err(format!("that node could not rejoin after a stop: fix the problem {name} above"));
            }
        }

        let others = self.nodes.iter().filter(|node| node.name != id && node.is_healthy()).count();
        let keeps_serving = needed.is_some_and(|needed| others >= needed);
        if !keeps_serving {
            let why = "the cluster may stop serving without that node";
            return Err(format!("{why}: fix any problem above, or add a voter"));
        }

        if self.could_disconnected_voters_elect(Some(id)) {
            let why = "the voters that are not connected could elect a Primary that the others cannot reach";
            return Err(format!("{why}: reconnect or remove those voters first"));
        }

        // A peer may be the only one to notice that the node cannot be dialed.
        let mut unchecked = self.without_recent_restart_check(age_max);
        unchecked.retain(|node| node.name == id || node.is_healthy());
        require_restart_checks(&unchecked)
    }

    /// Whether a move to another bucket is all that keeps the cluster from being restorable. Only restarts end that.
    fn awaits_only_move(&self) -> bool {
        let has = |name: &str| self.conditions.iter().any(|condition| condition.name == name);
        has("bucket_moved") && !BUCKET_FAULTS.into_iter().any(has)
    }

    /// The connected nodes that report no restart check, or only one that began more than `age_max` ago.
    pub fn without_recent_restart_check(&self, age_max: Duration) -> Vec<&Node> {
        self.nodes.iter().filter(|node| node.owes_restart_check(age_max)).collect()
    }

    /// Whether there is no problem so far, and the Primary has yet to reach a verdict on the bucket.
    pub fn lacks_only_bucket_verdict(&self) -> bool {
        let Some(verdict) = &self.bucket.verdict else { return false };
        let is_pending = verdict.state == RestoreState::Unknown.name() && !verdict.primary_too_old;
        is_pending && self.trouble.is_empty()
    }

    /// Whether the responding node has a Primary, but may have missed a change of the voters.
    pub fn is_unconfirmed(&self) -> bool {
        let cluster = &self.cluster;
        // A release that does not count the voters never confirms them.
        let counts_voters = cluster.needed_voters.is_some();
        counts_voters && cluster.primary.is_some() && !cluster.voters_confirmed
    }

    fn require_node(&self, id: &str) -> Result<(), String> {
        if self.nodes.iter().any(|node| node.name == id) {
            return Ok(());
        }

        let names: Vec<&str> = self.nodes.iter().map(Node::name_for_operator).collect();
        let names = names.join(", ");
        Err(format!("--can-stop {id:?} is not a node of this cluster: use one of {}", printable::line(&names)))
    }
}

impl Bucket {
    /// Whether a check has found that a new node could not restore the cluster.
    pub fn is_unrestorable(&self) -> bool {
        self.verdict.as_ref().is_some_and(|verdict| verdict.state == RestoreState::Unrestorable.name())
    }

    fn require_restorable(&self) -> Result<(), String> {
        if self.in_data_directory {
            let why = "the store is inside the data directory, so losing that directory loses every key";
            return Err(format!(
                "{why}: move the cluster to a bucket (docs/replace-etcd.md#move-a-single-member-to-a-bucket)"
            ));
        }

        let refusal = match &self.verdict {
            None => "the node reports no verdict on the bucket: upgrade it, or run `netsy verify`",
            Some(verdict) if verdict.state == RestoreState::Restorable.name() => return Ok(()),
            Some(verdict) if verdict.primary_too_old => {
                "the Primary is too old to report a verdict on the bucket: upgrade it, or run `netsy verify`"
            }
            Some(_) => "the bucket is not known to be restorable: see bucket_check_failed in the Primary's log",
        };
        Err(refusal.to_owned())
    }
}

impl Node {
    /// Whether it is a voter that counts for maintenance.
    pub fn is_healthy(&self) -> bool {
        self.healthy == Some(Some(true))
    }

    fn name_for_operator(&self) -> &str {
        self.member_name.as_deref().unwrap_or(&self.name)
    }

    fn owes_restart_check(&self, age_max: Duration) -> bool {
        // A responding node of an earlier release lacks the field.
        let Some(age) = self.restart_checked_seconds_ago else { return false };

        let release = self.version.as_deref().and_then(Release::of);
        let makes_no_check = release.is_some_and(|release| release < FIRST_WITH_RESTART_CHECK);
        if makes_no_check || !self.connected {
            return false;
        }

        let is_recent = age.is_some_and(|age| age <= age_max.as_secs_f64());
        !is_recent
    }
}

/// Fails if one of the `unchecked` nodes has not shown that it could restart.
fn require_restart_checks(unchecked: &[&Node]) -> Result<(), String> {
    if unchecked.is_empty() {
        return Ok(());
    }

    let names: Vec<&str> = unchecked.iter().map(|node| node.name.as_str()).collect();
    let names = names.join(", ");
    Err(format!(
        "the check that {} could restart has no recent result: check that node's disk, its load and its peer port",
        printable::line(&names)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_status::{Cluster, Verdict};
    use netsy_node::Condition;

    const AGE_MAX: Duration = Duration::from_secs(1);

    fn verdict(state: &str) -> Verdict {
        Verdict { state: state.to_owned(), ..Verdict::default() }
    }

    fn healthy_voter(name: &str) -> Node {
        Node {
            name: name.to_owned(),
            connected: true,
            healthy: Some(Some(true)),
            restart_checked_seconds_ago: Some(Some(0.0)),
            ..Node::default()
        }
    }

    fn healthy_cluster() -> ClusterStatus {
        ClusterStatus {
            cluster: Cluster { needed_voters: Some(Some(2)), ..Cluster::default() },
            nodes: Vec::from(["a", "b", "c"].map(healthy_voter)),
            bucket: Bucket { verdict: Some(verdict("restorable")), ..Bucket::default() },
            ..ClusterStatus::default()
        }
    }

    #[test]
    fn no_node_can_stop_while_the_bucket_is_unrestorable() {
        for state in ["restorable", "behind", "unrestorable"] {
            let mut status = healthy_cluster();
            status.bucket.verdict = Some(verdict(state));
            assert_eq!(status.can_stop("a", AGE_MAX).is_ok(), state != "unrestorable");
        }
    }

    #[test]
    fn nodes_can_stop_during_a_move_unless_the_bucket_has_another_fault() {
        let condition = |name: &str| Condition { name: name.to_owned(), ..Condition::default() };
        let mut status = healthy_cluster();
        status.bucket.verdict = Some(verdict("unrestorable"));
        status.conditions.push(condition("bucket_moved"));
        assert_eq!(status.can_stop("a", AGE_MAX), Ok(()));

        status.conditions.push(condition("bucket_damaged"));
        assert!(status.can_stop("a", AGE_MAX).is_err());
    }

    #[test]
    fn the_check_passes_only_without_problems_and_with_a_restorable_bucket() {
        for state in [None, Some("unknown"), Some("behind"), Some("stale"), Some("unrestorable"), Some("restorable")] {
            for (problems, is_inside) in [(0, false), (0, true), (1, false), (2, false)] {
                let mut status = healthy_cluster();
                status.trouble = vec!["a problem".to_owned(); problems];
                status.bucket.verdict = state.map(verdict);
                status.bucket.in_data_directory = is_inside;

                let expected = state == Some("restorable") && problems == 0 && !is_inside;
                assert_eq!(status.check(AGE_MAX).is_ok(), expected, "{status:?}");
            }
        }

        let mut old = healthy_cluster();
        old.bucket.verdict = Some(Verdict { primary_too_old: true, ..verdict("unknown") });
        assert!(old.check(AGE_MAX).is_err_and(|error| error.contains("the Primary is too old")));
    }

    #[test]
    fn a_condition_keeps_only_the_nodes_that_it_blocks_from_stopping() {
        let mut status = healthy_cluster();
        status.conditions = vec![Condition { blocks_restart_of: vec!["a".into(), "c".into()], ..Condition::default() }];
        assert_eq!(["a", "b", "c"].map(|id| status.can_stop(id, AGE_MAX).is_ok()), [false, true, false]);
    }

    #[test]
    fn no_other_node_can_stop_while_the_disconnected_voters_could_elect() {
        let mut status = healthy_cluster();
        status.cluster.needed_voters = Some(Some(1));
        status.nodes[2] = Node { voter: true, connected: false, healthy: Some(Some(false)), ..healthy_voter("c") };
        assert_eq!(["a", "b", "c"].map(|id| status.can_stop(id, AGE_MAX).is_ok()), [false, false, true]);
        assert!(status.could_disconnected_voters_elect(None));
    }

    #[test]
    fn a_restart_check_that_is_missing_or_predates_the_command_does_not_count() {
        let node = |name: &str, version: &str, connected: bool, age: Option<f64>| Node {
            version: Some(version.to_owned()),
            connected,
            restart_checked_seconds_ago: Some(age),
            ..healthy_voter(name)
        };
        let mut status = healthy_cluster();
        status.nodes = vec![
            node("recent", "0.5.0", true, Some(0.9)),
            node("old", "0.5.0", true, Some(1.1)),
            node("silent", "0.10.0", true, None),
            node("down", "0.5.0", false, None),
            node("released", "0.4.0", true, None),
        ];

        let unchecked = status.without_recent_restart_check(AGE_MAX);
        let names: Vec<&str> = unchecked.iter().map(|node| node.name.as_str()).collect();
        assert_eq!(names, ["old", "silent"]);
        assert!(status.check(AGE_MAX).is_err_and(|error| error.contains("old, silent")));
    }

    #[test]
    fn a_stop_needs_the_restart_checks_of_that_node_and_of_the_healthy_voters() {
        let mut status = healthy_cluster();
        let learner =
            Node { healthy: Some(Some(false)), restart_checked_seconds_ago: Some(None), ..healthy_voter("d") };
        status.nodes.push(learner);
        assert_eq!(["a", "d"].map(|id| status.can_stop(id, AGE_MAX).is_ok()), [true, false]);

        status.nodes[1].restart_checked_seconds_ago = Some(None);
        assert!(status.can_stop("a", AGE_MAX).is_err());
    }

    #[test]
    fn a_node_of_an_earlier_release_lets_no_node_stop() {
        let mut status = healthy_cluster();
        status.cluster = Cluster { primary: Some("a".to_owned()), ..Cluster::default() };
        assert!(status.can_stop("a", AGE_MAX).is_err_and(|error| error.contains("too old")));
        assert!(!status.is_unconfirmed(), "the command would wait in vain");
    }
}
