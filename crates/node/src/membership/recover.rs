//! Recovery from quorum loss, at an operator's request (R12).

use super::OperatorError;
use crate::cluster::manifest::convert::from_stored;
use crate::cluster::members::registrations::mark_lost;
use crate::cluster::peers::description::responding_voters;
use crate::cluster::recovery_token::confirmation_token;
use crate::driver::requests::OperatorRequest;
use crate::error::StartError;
use crate::handle::{Components, Node};
use crate::membership::operator::{ClusterView, LogEnd, end_at};
use netsy_api::ids::{ChunkSeq, LogIndex, NodeId, Term};
use netsy_api::printable;
use netsy_bucket::log::ObjectLog;
use netsy_bucket::read::ReadError;
use netsy_protocol::manifest::Manifest;
use netsy_protocol::quorum::Voter;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a request waits for a recovery, which may continue afterwards.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The most chunks that are searched backwards for the newest entry.
const CHUNKS_SEARCHED_MAX: u64 = 64;
/// In a plan's [`ClusterView::quorum_lost`], begins each line that has a sign that the lost voters are running. The command
/// of every release prints that field.
pub const RECOVERY_WARNING: &str = "WARNING: ";

/// What a recovery would keep if the given voters were declared lost.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// The current state of the cluster.
    pub view: ClusterView,
    /// The end of the object log.
    pub object_log: LogEnd,
    /// The recovery keeps at least the entries up to here, judging by the object log and this node's log.
    pub kept: LogEnd,
    /// The confirmation token for [`Node::recover`].
    pub confirm: String,
}

/// The databases that are declared lost along with these nodes.
fn lost_databases<'a>(manifest: &'a Manifest, lost: &[NodeId]) -> BTreeSet<&'a Voter> {
    manifest.election_participants().filter(|v| lost.contains(&v.node_id)).collect()
}

impl Node {
    /// Reports what a recovery without the voting databases of the `lost` nodes would keep. Changes nothing.
    pub async fn plan_recovery(&self, lost: &[NodeId]) -> Result<RecoveryPlan, OperatorError> {
        let node = &self.components;
        let manifest = node.read_manifest().await?;
        check(node, &manifest, lost)?;
        check_silent(node, &manifest, lost).await?;
        let (object_log, term) = end_of(&node.object_log).await.map_err(OperatorError::LogUnreadable)?;
        let confirm = confirmation_token(&node.config.cluster_id, manifest.term, &lost_databases(&manifest, lost));
        let mut view = self.cluster_view().await;
        add_warnings(node, lost, &mut view);
        let own_term = node.driver.term_at(object_log.index);
        let kept = longer(object_log, term, view.own_log, own_term);
        Ok(RecoveryPlan { view, object_log, kept, confirm })
    }

    /// Declares the voting databases of the `lost` nodes lost, and waits until the cluster serves again. `confirm` is
    /// the token from [`RecoveryPlan`].
    pub async fn recover(&self, lost: Vec<NodeId>, confirm: &str) -> Result<ClusterView, OperatorError> {
        let node = &self.components;
        let manifest = node.read_manifest().await?;
        let cluster = &node.config.cluster_id;
        let term = manifest.term;
        if !confirm.starts_with(&format!("{cluster}/{term}/")) {
            return Err(OperatorError::ConfirmsOtherTerm {
                confirm: confirm.to_owned(),
                cluster: cluster.clone(),
                term,
            });
        }

        // These fail if the cluster has a Primary, or if a `lost` node takes no part in elections or its voting
        // database still responds.
        check(node, &manifest, &lost)?;
        check_silent(node, &manifest, &lost).await?;

        let databases = lost_databases(&manifest, &lost);
        if confirm != confirmation_token(cluster, term, &databases) {
            // The same format as in the printed plan.
            let describe = |voter: &&Voter| format!("{} ({:08x})", voter.node_id, voter.incarnation.0 >> 96);
            let databases = databases.iter().map(describe).collect();
            return Err(OperatorError::ConfirmsOtherDatabases { confirm: confirm.to_owned(), databases });
        }

        tracing::warn!(
            event = "voters_given_up",
            lost = ?lost.iter().map(NodeId::as_str).collect::<Vec<_>>(),
            term = term.0,
            "an operator declared voters lost"
        );

        let has_recovered = || {
            let recovered = node.registry.manifest().and_then(|m| m.recovered).filter(|r| r.term > term);
            (recovered.is_some() && node.driver.role().has_leader()).then_some(())
        };
        let recovery = async {
            node.driver.operate(OperatorRequest::Recover { lost: lost.clone() }, has_recovered).await?;
            // Wait until this node serves, so that its own log determines what was kept.
            self.serving().await.map_err(OperatorError::PrimarySilent)
        };

        let Ok(outcome) = tokio::time::timeout(RECOVERY_TIMEOUT, recovery).await else {
            let kept = node.registry.manifest().filter(|m| m.term > term).and_then(|m| m.kept.clone());
            return Err(OperatorError::NotServing { waited: RECOVERY_TIMEOUT, kept: kept.map(|voter| voter.node_id) });
        };
        outcome?;

        self.unlist(&lost).await.map_err(OperatorError::StillListed)?;

        let mut view = self.cluster_view().await;
        if let Some(recovered) = &mut view.recovered {
            // The manifest may still name the end of the elected log, which the object log may have replaced since
            // (R4).
            let index = node.driver.log_before(recovered.term);
            recovered.kept = end_at(node, index).await;
        }
        Ok(view)
    }

    /// Takes the lost nodes that are not running off the member list, until they start again.
    async fn unlist(&self, lost: &[NodeId]) -> Result<(), StartError> {
        let node = &self.components;
        let connected = self.components.peers.connected();
        let is_running = |name: &NodeId| *name == node.config.node_id || connected.iter().any(|to| to.node_id == *name);
        let members = node.registry.members();
        for member in members.known() {
            if lost.contains(&member.id) && !is_running(&member.id) {
                mark_lost(&node.registry.store, member).await?;
            }
        }
        self.announce_membership().await;
        Ok(())
    }
}

impl Components {
    /// Reads the manifest from the bucket, bypassing the cache.
    async fn read_manifest(&self) -> Result<Manifest, OperatorError> {
        let found = self.registry.store.read().await.map_err(OperatorError::ManifestUnreadable)?;
        let found = found.ok_or(OperatorError::NoManifest)?;
        let manifest = from_stored(&found);
        self.registry.observe_manifest(&manifest);
        Ok(manifest)
    }
}

/// Warns if the `lost` voters may be running. That is no reason to refuse: a proxy may keep a dead voter's port open.
fn add_warnings(node: &Components, lost: &[NodeId], view: &mut ClusterView) {
    let responds = |id: &NodeId| view.nodes.iter().any(|other| other.node_id == *id && other.answers);
    let silent: Vec<NodeId> = lost.iter().filter(|id| !responds(id)).cloned().collect();

    for sign in node.driver.signs_of_running(lost, &silent) {
        // A sign may quote a peer, which must not add lines of its own.
        let line = format!("\n{RECOVERY_WARNING}{}", printable::line(&sign));
        view.quorum_lost.get_or_insert_default().push_str(&line);
    }
}

/// Checks that these nodes can be declared lost, as far as this node knows. The engine checks the rest.
fn check(node: &Components, manifest: &Manifest, lost: &[NodeId]) -> Result<(), OperatorError> {
    let describe_voters = || {
        let voters = manifest.voters.iter().map(|voter| voter.node_id.as_str()).collect::<Vec<_>>().join(", ");
        // The cluster also waits for a kept database that is not a voter.
        let kept = manifest.election_participants().find(|voter| !manifest.is_voter(voter));
        let kept = kept.map(|voter| format!(", and the cluster needs the log of {}", voter.node_id));
        format!("the voters are {voters}{}", kept.unwrap_or_default())
    };

    if let Some(primary) = node.driver.role().leader() {
        return Err(OperatorError::HasPrimary { primary, term: manifest.term });
    }

    if lost.is_empty() {
        return Err(OperatorError::NoneLost { voters: describe_voters() });
    }
    let non_voter = lost.iter().find(|name| manifest.election_participants().all(|voter| voter.node_id != **name));
    if let Some(non_voter) = non_voter {
        return Err(OperatorError::NotVoter { node_id: non_voter.clone(), voters: describe_voters() });
    }

    let connected = node.peers.connected();
    let is_running = |voter: &&Voter| {
        let is_me = voter.node_id == node.config.node_id && voter.incarnation == node.registry.me.incarnation;
        is_me || connected.iter().any(|peer| peer.node_id == voter.node_id && peer.incarnation == voter.incarnation)
    };
    let running = manifest.election_participants().filter(|voter| lost.contains(&voter.node_id)).find(is_running);
    running.map_or(Ok(()), |voter| Err(OperatorError::VoterRuns(voter.node_id.clone())))
}

/// R20: a voter that responds is not lost, even if it is not connected. It may be serving from another copy of the bucket.
async fn check_silent(node: &Components, manifest: &Manifest, lost: &[NodeId]) -> Result<(), OperatorError> {
    let voters: Vec<_> = lost_databases(manifest, lost).into_iter().collect();
    let Some(running) = responding_voters(&node.registry, &node.peers, &voters).await.pop() else { return Ok(()) };
    Err(OperatorError::VoterResponds { node_id: running.node_id, store: running.store })
}

/// The end of the longer of the object log and this node's log.
///
/// `term` and `own_term` are their terms at the object log's last index. If those differ, the local log loses however
/// long it is, because it will be truncated (R7).
fn longer(object_log: LogEnd, term: Option<Term>, own: LogEnd, own_term: Option<Term>) -> LogEnd {
    let is_object_log_empty = object_log.index == LogIndex(0);
    let terms_match = own_term.is_some() && own_term == term;
    let is_prefix_of_own = is_object_log_empty || terms_match;
    if is_prefix_of_own && own.index > object_log.index { own } else { object_log }
}

/// The end of the object log, with its last entry's revision, time and term if a recent chunk contains that entry.
async fn end_of(log: &ObjectLog) -> Result<(LogEnd, Option<Term>), ReadError> {
    let newest = log.list(ChunkSeq(0)).await?.end();
    let mut end = LogEnd::default();
    let mut term = None;
    for seq in (1..=newest.0).rev().take(usize::try_from(CHUNKS_SEARCHED_MAX).unwrap_or(usize::MAX)) {
        // Chunks before the newest may have been merged into a segment.
        let Some(chunk) = log.read_chunk(ChunkSeq(seq)).await? else { break };
        if seq == newest.0 {
            end.index = LogIndex(chunk.meta.last_index.0);
        }
        if let Some(last) = chunk.entries.last() {
            end.revision = Some(last.revision);
            end.time = Some(last.time);
            term = Some(last.term);
            break;
        }
    }
    Ok((end, term))
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::Incarnation;

    #[test]
    fn a_recovery_plan_ignores_a_log_that_conflicts_with_the_object_log() {
        let end = |index| LogEnd { index: LogIndex(index), ..LogEnd::default() };
        let of = |object_log, term, own, own_term: Option<u64>| {
            longer(end(object_log), Some(Term(term)), end(own), own_term.map(Term)).index.0
        };
        assert_eq!(of(90, 2, 100, Some(2)), 100, "it goes on from the object log");
        assert_eq!(of(90, 2, 80, None), 90, "it is behind");
        assert_eq!(of(90, 2, 100, Some(1)), 90, "a Primary that was cut off went on alone");
        assert_eq!(longer(end(0), None, end(7), Some(Term(0))), end(7), "nothing was uploaded yet");
    }

    #[test]
    fn the_confirmation_token_is_specific_to_the_lost_databases() {
        let voter = |name: &str, database| Voter {
            node_id: NodeId::new(name).expect("a name"),
            incarnation: Incarnation(database),
        };
        let a = voter("a", 1);
        let b = voter("b", 2);
        let c = voter("c", 3);
        let b_replaced = voter("b", 4);
        let token = |lost: &[&Voter]| confirmation_token("dev", Term(7), &lost.iter().copied().collect());
        let planned = token(&[&a, &b]);
        assert!(planned.starts_with("dev/7/") && planned.len() == "dev/7/".len() + 8, "{planned}");
        assert_eq!(planned, token(&[&b, &a]), "in whatever order they are named");
        for other in [&[&a][..], &[&a, &b, &c], &[&a, &c], &[&a, &b_replaced]] {
            assert_ne!(planned, token(other), "{other:?}");
        }
    }
}
