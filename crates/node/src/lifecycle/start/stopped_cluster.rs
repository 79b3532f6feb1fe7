//! Starts a cluster that was stopped gracefully from its disks, without the bucket (R21).
//!
//! A cluster whose members all kept their votes needs none of this. But its last Primary empties the voters if it stops while
//! it commits through the bucket, as the second of two members does, or if it does not keep its vote.

use crate::cluster::manifest::authority::Authority;
use crate::cluster::peers::description::{Description, DiskState, describe_nodes};
use crate::handle::{Components, Node};
use crate::lifecycle::rules;
use crate::lifecycle::settings::NodeSettings;
use crate::membership::name_of;
use netsy_api::ids::Term;
use netsy_bucket::control::manifest::Registration;
use netsy_bucket::control::member::UNSTARTED;
use netsy_protocol::delegation::Delegation;
use netsy_protocol::manifest::Manifest;
use netsy_protocol::quorum::{QuorumRule, Voter};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Polls without a Primary before the node says what it is waiting for.
const POLLS_BEFORE_REPORT: u32 = 6;

/// Runs on a node that started without the bucket, until it has registered. The last Primary of a gracefully stopped
/// cluster resumes the cluster once every member agrees (R21). While there is no Primary, every node logs what an
/// operator can do.
pub(super) async fn run(Node { components: node }: Node, settings: NodeSettings) {
    let Some(manifest) = node.registry.manifest() else { return };
    let elects_through_bucket = node.registry.store.authority() == Authority::Bucket;
    if elects_through_bucket {
        return;
    }

    // The last Primary empties the voters when it stops.
    let was_last_primary = manifest.voters.is_empty() && manifest.primary.voter() == node.registry.me.voter();
    let disks_may_resume =
        node.registry.store.newest().is_some_and(|stopped| rules::may_resume_from_disks(&settings, &stopped));
    let mut may_resume = was_last_primary && disks_may_resume;

    // While `resumes_from` is set, other nodes hold back from resuming the cluster through the bucket.
    *node.registry.resumes_from.lock() = may_resume.then_some(manifest.config_version);

    let mut leaderless_polls = 0;
    let mut reported = String::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        // A resumption is complete only once its Primary has delegated elections to the voters.
        let is_registered = node.registry.is_registered();
        let voters_can_elect = node.driver.is_delegated();
        let leads_from_disks = node.driver.leads_from_disks().is_some();
        let is_resuming = leads_from_disks && !voters_can_elect;
        if is_registered && !is_resuming {
            *node.registry.resumes_from.lock() = None;
            return;
        }

        if voters_can_elect || leads_from_disks || node.driver.role().has_leader() {
            leaderless_polls = 0;
            continue;
        }
        leaderless_polls += 1;

        let remedy = if may_resume {
            let has_promised_since_stop = || node.driver.disk_state().promised > manifest.term;
            match collect_agreement(&node, &manifest).await {
                Ok((delegation, promised)) => {
                    tracing::warn!(event = "resuming_from_disks", "starting the stopped cluster without the bucket");
                    node.driver.resume(delegation, promised);
                    continue;
                }
                // A member reaches the bucket, and can resume the cluster there. This node makes way, unless it may
                // already have begun a term that the bucket does not show.
                Err(CannotResume::Registered(_)) if !has_promised_since_stop() => {
                    may_resume = false;
                    *node.registry.resumes_from.lock() = None;
                    continue;
                }
                Err(reason) => reason.to_string(),
            }
        } else if disks_may_resume || !manifest.voters.is_empty() {
            "start the other members with their data directories".to_owned()
        } else {
            "if it was stopped gracefully and has not run on other disks since, set \
             replication.keep_vote_on_stop on every member, in its cluster file, and restart them. If \
             there is no such file, create one and name it in NETSY_CONFIG"
                .to_owned()
        };

        if leaderless_polls >= POLLS_BEFORE_REPORT && remedy != reported {
            tracing::warn!(
                event = "start_needs_bucket",
                remedy,
                "the cluster has no Primary, and waits for the bucket"
            );
            reported = remedy;
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum CannotResume {
    #[error("start {0} with its data directory, and with the same replication.keep_vote_on_stop as this member")]
    Missing(String),
    #[error("{0} has been in a later term than this node, so only the bucket can tell where the log ends")]
    Later(String),
    #[error("{0} reaches the bucket: let this node reach it too")]
    Registered(String),
    #[error("its members are too few to commit without the bucket")]
    NoQuorum,
}

/// On the last Primary of a stopped cluster, returns the voters to resume with and the greatest term that a member has
/// promised.
///
/// R21: every member must respond that it is unregistered, has `keep_vote_on_stop`, and has not served since the stop.
async fn collect_agreement(node: &Components, manifest: &Manifest) -> Result<(Delegation, Term), CannotResume> {
    let me = &node.registry.me;
    let own_disk = node.driver.disk_state();
    let registrations = node.registry.known_registrations();

    // A member has no say if it has never run, was removed, or was declared lost by a recovery.
    let must_agree =
        |member: &Registration| member.incarnation != UNSTARTED && !member.is_removed() && !member.is_lost();
    let others: Vec<_> =
        registrations.iter().filter(|member| must_agree(member) && member.node_id != me.node_id).collect();
    let responses = describe_nodes(&node.peers, &others).await;

    let is_still_stopped = |disk: &DiskState| rules::is_still_stopped(disk, &own_disk, manifest.term);
    if !is_still_stopped(&own_disk) {
        return Err(CannotResume::Later("this database".to_owned()));
    }

    // A registered member reaches the bucket, and could resume the cluster there at the same time.
    let is_registered_member =
        |peer: &&Description| !peer.unregistered && peer.cluster_uid == node.registry.store.cluster_uid();
    if let Some(peer) = responses.iter().find(is_registered_member) {
        return Err(CannotResume::Registered(peer.node_id.to_string()));
    }

    let mut voters = vec![me.voter()];
    let mut promised = own_disk.promised;
    for other in others {
        // A member reports its disk only if it is unregistered and has `keep_vote_on_stop`.
        let response = responses.iter().find(|peer| peer.incarnation == other.incarnation);
        let Some(disk) = response.and_then(|peer| peer.disk) else {
            return Err(CannotResume::Missing(name_of(other)));
        };
        if !is_still_stopped(&disk) {
            return Err(CannotResume::Later(name_of(other)));
        }

        promised = promised.max(disk.promised);
        let is_learner = other.membership().is_some_and(|member| member.learner);
        if !is_learner {
            voters.push(Voter { node_id: other.node_id.clone(), incarnation: other.incarnation });
        }
    }

    // A `quorum` of N receipts allows 2N + 1 voters. A negative value means a majority, and sets no limit.
    let voters_allowed = usize::try_from(manifest.quorum).map_or(usize::MAX, |receipts| 2 * receipts + 1);
    voters.truncate(node.config.voters_max.min(voters_allowed));

    let Manifest { quorum, copies_min, recovered, config_version, .. } = *manifest;
    let voters_can_commit = QuorumRule::new(voters.len(), quorum, copies_min).commit.is_some();
    if !voters_can_commit {
        return Err(CannotResume::NoQuorum);
    }
    Ok((Delegation { voters, quorum, copies_min, recovered, config_version }, promised))
}
