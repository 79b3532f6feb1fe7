//! What `netsy status --check` and `--can-stop` conclude from a status.

use super::fields::{Bucket, ClusterStatus, Node};
use crate::upkeep::verdict::RestoreState;
use netsy_api::printable;
use std::time::Duration;
use thiserror::Error;

/// The conditions other than a move that make a bucket unrestorable.
const BUCKET_FAULTS: [&str; 4] =
    ["bucket_damaged", "bucket_metadata_damaged", "bucket_ignores_conditions", "data_key_unusable"];

/// Why a status gives no all-clear. The command prints it below the status's problems.
#[derive(Debug, PartialEq, Eq, Error)]
pub enum NoAllClear {
    #[error("the cluster has a problem")]
    Problem,
    #[error("the cluster has {0} problems")]
    Problems(usize),
    #[error(
        "the store is inside the data directory, so losing that directory loses every key: move the cluster to a bucket \
         (docs/replace-etcd.md#move-a-single-member-to-a-bucket)"
    )]
    BucketInDataDirectory,
    #[error("the bucket is not known to be restorable: see bucket_check_failed in the Primary's log")]
    BucketUnchecked,
    #[error(
        "the bucket is not restorable, so the disks may hold the only copy: keep the nodes running, and fix the problem above"
    )]
    BucketUnrestorable,
    #[error("--can-stop {id:?} is not a node of this cluster: use one of {}", printable::line(&nodes.join(", ")))]
    UnknownNode { id: String, nodes: Vec<String> },
    #[error(
        "the Primary has not confirmed that the responding node knows the current voters: fix any problem above, or ask the \
         Primary"
    )]
    VotersUnconfirmed,
    #[error("that node could not rejoin after a stop: fix the problem {} above", printable::line(condition))]
    CannotRejoin { condition: String },
    #[error("the cluster may stop serving without that node: fix any problem above, or add a voter")]
    VoterNeeded,
    #[error(
        "the voters that are not connected could elect a Primary that the others cannot reach: reconnect or remove those \
         voters first"
    )]
    DisconnectedVotersCouldElect,
    #[error(
        "the rehearsal of a restart has no recent result on {}: check that node's disk, its load and its peer port",
        printable::line(&nodes.join(", "))
    )]
    RestartUnchecked { nodes: Vec<String> },
}

impl ClusterStatus {
    /// Whether the voters that are not connected suffice for an election, without the `stopped` node. They may still
    /// run and reach the bucket, and could then take the next election from the connected voters.
    pub fn could_disconnected_voters_elect(&self, stopped: Option<&str>) -> bool {
        let others = self.nodes.iter().filter(|node| Some(node.name.as_str()) != stopped);
        let disconnected = others.filter(|node| node.voter && !node.connected).count();
        self.cluster.needed_voters.is_some_and(|needed| disconnected >= needed)
    }

    /// Fails unless the status has no problem, evidence that the bucket is restorable, and a rehearsal of each
    /// connected node that began at most `age_max` ago.
    pub fn check(&self, age_max: Duration) -> Result<(), NoAllClear> {
        match self.trouble.len() {
            0 => {}
            1 => return Err(NoAllClear::Problem),
            count => return Err(NoAllClear::Problems(count)),
        }

        self.bucket.require_restorable()?;
        require_restart_checks(&self.without_recent_restart_check(age_max))
    }

    /// Fails unless the cluster keeps serving without the node that has this ID, and that node could rejoin. The
    /// rehearsals that show this must have begun at most `age_max` ago.
    pub fn can_stop(&self, id: &str, age_max: Duration) -> Result<(), NoAllClear> {
        self.require_node(id)?;

        if self.is_unconfirmed() {
            return Err(NoAllClear::VotersUnconfirmed);
        }
        if self.bucket.is_unrestorable() && !self.awaits_only_move() {
            return Err(NoAllClear::BucketUnrestorable);
        }

        for condition in &self.conditions {
            if condition.blocks_restart_of.iter().any(|blocked| blocked == id) {
                return Err(NoAllClear::CannotRejoin { condition: condition.name.clone() });
            }
        }

        let healthy_others = self.nodes.iter().filter(|node| node.name != id && node.is_healthy()).count();
        let keeps_serving = self.cluster.needed_voters.is_some_and(|needed| healthy_others >= needed);
        if !keeps_serving {
            return Err(NoAllClear::VoterNeeded);
        }

        if self.could_disconnected_voters_elect(Some(id)) {
            return Err(NoAllClear::DisconnectedVotersCouldElect);
        }

        // A peer may be the only one to notice that the node cannot be dialed.
        let mut unchecked = self.without_recent_restart_check(age_max);
        unchecked.retain(|node| node.name == id || node.is_healthy());
        require_restart_checks(&unchecked)
    }

    /// Whether a move to another bucket is all that keeps the cluster from being restorable. Only restarts end that.
    fn awaits_only_move(&self) -> bool {
        let has = |name: &str| self.conditions.iter().any(|condition| condition.name == name);
        // The faults of a bucket that the cluster is about to leave must not hold up the restart that makes it leave.
        let is_about_to_leave = has("bucket_move_pending") && !has("data_key_unusable");
        let has_only_left = has("bucket_moved") && !BUCKET_FAULTS.into_iter().any(has);
        is_about_to_leave || has_only_left
    }

    /// The connected nodes that report no rehearsal, or only one that began more than `age_max` ago.
    pub fn without_recent_restart_check(&self, age_max: Duration) -> Vec<&Node> {
        self.nodes.iter().filter(|node| node.owes_restart_check(age_max)).collect()
    }

    /// Whether there is no problem so far, and the Primary has yet to reach a verdict on the bucket.
    pub fn lacks_only_bucket_verdict(&self) -> bool {
        self.bucket.verdict.state == RestoreState::Unknown.name() && self.trouble.is_empty()
    }

    /// Whether the responding node has a Primary, but may have missed a change of the voters.
    pub fn is_unconfirmed(&self) -> bool {
        self.cluster.primary.is_some() && !self.cluster.voters_confirmed
    }

    fn require_node(&self, id: &str) -> Result<(), NoAllClear> {
        if self.nodes.iter().any(|node| node.name == id) {
            return Ok(());
        }

        let nodes = self.nodes.iter().map(|node| node.name_for_operator().to_owned()).collect();
        Err(NoAllClear::UnknownNode { id: id.to_owned(), nodes })
    }
}

impl Bucket {
    /// Whether a check has found that a new node could not restore the cluster.
    pub fn is_unrestorable(&self) -> bool {
        self.verdict.state == RestoreState::Unrestorable.name()
    }

    fn require_restorable(&self) -> Result<(), NoAllClear> {
        if self.in_data_directory {
            return Err(NoAllClear::BucketInDataDirectory);
        }
        if self.verdict.state != RestoreState::Restorable.name() {
            return Err(NoAllClear::BucketUnchecked);
        }
        Ok(())
    }
}

impl Node {
    /// Whether it is a voter that counts for maintenance.
    pub fn is_healthy(&self) -> bool {
        self.healthy == Some(true)
    }

    fn name_for_operator(&self) -> &str {
        self.member_name.as_deref().unwrap_or(&self.name)
    }

    fn owes_restart_check(&self, age_max: Duration) -> bool {
        let is_recent = self.restart_checked_seconds_ago.is_some_and(|age| age <= age_max.as_secs_f64());
        self.connected && !is_recent
    }
}

/// Fails if one of the `unchecked` nodes has not shown that it could restart.
fn require_restart_checks(unchecked: &[&Node]) -> Result<(), NoAllClear> {
    if unchecked.is_empty() {
        return Ok(());
    }

    Err(NoAllClear::RestartUnchecked { nodes: unchecked.iter().map(|node| node.name.clone()).collect() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::{Cluster, Verdict};
    use crate::telemetry::conditions::Condition;

    const AGE_MAX: Duration = Duration::from_secs(1);

    fn verdict(state: &str) -> Verdict {
        Verdict { state: state.to_owned(), ..Verdict::default() }
    }

    fn healthy_voter(name: &str) -> Node {
        Node {
            name: name.to_owned(),
            connected: true,
            healthy: Some(true),
            restart_checked_seconds_ago: Some(0.0),
            ..Node::default()
        }
    }

    fn healthy_cluster() -> ClusterStatus {
        ClusterStatus {
            cluster: Cluster { needed_voters: Some(2), ..Cluster::default() },
            nodes: Vec::from(["a", "b", "c"].map(healthy_voter)),
            bucket: Bucket { verdict: verdict("restorable"), ..Bucket::default() },
            ..ClusterStatus::default()
        }
    }

    #[test]
    fn no_node_can_stop_while_the_bucket_is_unrestorable() {
        for state in ["restorable", "behind", "unrestorable"] {
            let mut status = healthy_cluster();
            status.bucket.verdict = verdict(state);
            assert_eq!(status.can_stop("a", AGE_MAX).is_ok(), state != "unrestorable");
        }
    }

    #[test]
    fn nodes_can_stop_during_a_move_unless_the_bucket_has_another_fault() {
        let condition = |name: &str| Condition { name: name.to_owned(), ..Condition::default() };
        let mut status = healthy_cluster();
        status.bucket.verdict = verdict("unrestorable");
        status.conditions.push(condition("bucket_moved"));
        assert_eq!(status.can_stop("a", AGE_MAX), Ok(()));

        status.conditions.push(condition("bucket_damaged"));
        assert!(status.can_stop("a", AGE_MAX).is_err());
    }

    #[test]
    fn the_check_passes_only_without_problems_and_with_a_restorable_bucket() {
        for state in ["unknown", "behind", "stale", "unrestorable", "restorable"] {
            for (problems, is_inside) in [(0, false), (0, true), (1, false), (2, false)] {
                let mut status = healthy_cluster();
                status.trouble = vec!["a problem".to_owned(); problems];
                status.bucket.verdict = verdict(state);
                status.bucket.in_data_directory = is_inside;

                let expected = state == "restorable" && problems == 0 && !is_inside;
                assert_eq!(status.check(AGE_MAX).is_ok(), expected, "{status:?}");
            }
        }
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
        status.cluster.needed_voters = Some(1);
        status.nodes[2] = Node { voter: true, connected: false, healthy: Some(false), ..healthy_voter("c") };
        assert_eq!(["a", "b", "c"].map(|id| status.can_stop(id, AGE_MAX).is_ok()), [false, false, true]);
        assert!(status.could_disconnected_voters_elect(None));
    }

    #[test]
    fn a_restart_check_that_is_missing_or_predates_the_command_does_not_count() {
        let node = |name: &str, connected: bool, age: Option<f64>| Node {
            connected,
            restart_checked_seconds_ago: age,
            ..healthy_voter(name)
        };
        let mut status = healthy_cluster();
        status.nodes = vec![
            node("recent", true, Some(0.9)),
            node("old", true, Some(1.1)),
            node("silent", true, None),
            node("down", false, None),
        ];

        let unchecked = status.without_recent_restart_check(AGE_MAX);
        let names: Vec<&str> = unchecked.iter().map(|node| node.name.as_str()).collect();
        assert_eq!(names, ["old", "silent"]);
        assert!(status.check(AGE_MAX).is_err_and(|error| error.to_string().contains("old, silent")));
    }

    #[test]
    fn a_stop_needs_the_restart_checks_of_that_node_and_of_the_healthy_voters() {
        let mut status = healthy_cluster();
        let learner = Node { healthy: Some(false), restart_checked_seconds_ago: None, ..healthy_voter("d") };
        status.nodes.push(learner);
        assert_eq!(["a", "d"].map(|id| status.can_stop(id, AGE_MAX).is_ok()), [true, false]);

        status.nodes[1].restart_checked_seconds_ago = None;
        assert!(status.can_stop("a", AGE_MAX).is_err());
    }
}
