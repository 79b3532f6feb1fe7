//! Starts a cluster that was stopped gracefully from its disks, without the bucket (R21).
//!
//! Such a cluster has no voters, and empty disks may have resumed it from the bucket. By setting `keep_vote_on_stop` on every
//! member, the operator declares that none did.

use crate::api::membership::name_of;
use crate::api::{Components, Node};
use crate::cluster::authority::Authority;
use crate::cluster::description::{Description, DiskState, describe_nodes};
use crate::lifecycle::rules;
use netsy_api::ids::Term;
use netsy_objects::manifest::Registration;
use netsy_objects::member::UNSTARTED;
use netsy_protocol::delegation::Delegation;
use netsy_protocol::manifest::Manifest;
use netsy_protocol::quorum::{QuorumRule, Voter};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Polls without a Primary before the node says what it is waiting for.
const POLLS_BEFORE_REPORT: u32 = 6;

/// Runs on a node that started without the bucket, until it has registered.
pub(super) async fn run(Node(node): Node) {
    let Some(manifest) = node.registry.manifest().filter(|_| node.registry.store.authority() != Authority::Bucket)
    else {
        return;
    };
    let was_last = manifest.voters.is_empty() && manifest.primary.voter() == node.registry.me.voter();
    let mut resumes = node.keeps_vote && was_last && manifest.kept.is_none();
    *node.registry.resumes_from.lock() = resumes.then_some(manifest.config_version);
    let mut polls = 0;
    let mut reported = String::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_registered = node.registry.is_registered();
        let is_delegated = node.driver.is_delegated();
        let leads = node.driver.leads_from_disks().is_some();
        if is_registered && (is_delegated || !leads) {
            *node.registry.resumes_from.lock() = None;
            return;
        }
        if is_delegated || leads || node.driver.role().has_leader() {
            polls = 0;
            continue;
        }
        polls += 1;
        let remedy = match (node.keeps_vote, resumes) {
            (_, true) => match gather(&node, &manifest).await {
                Ok((delegation, promised)) => {
                    tracing::warn!(event = "resuming_from_disks", "starting the stopped cluster without the bucket");
                    node.driver.resume(delegation, promised);
                    continue;
                }
                // That member resumes the cluster through the bucket, once this node no longer holds it back.
                Err(Obstacle::Registered(_)) if node.driver.disk_state().promised <= manifest.term => {
                    resumes = false;
                    *node.registry.resumes_from.lock() = None;
                    continue;
                }
                Err(obstacle) => obstacle.to_string(),
            },
            (true, false) => "if it was stopped gracefully, the member that stopped last starts it".to_owned(),
            (false, _) => "if it was stopped gracefully and has not run on other disks since, set \
                           replication.keep_vote_on_stop on every member, in its cluster file, and restart them. If \
                           there is no such file, create one and name it in NETSY_CONFIG"
                .to_owned(),
        };
        if polls >= POLLS_BEFORE_REPORT && remedy != reported {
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
enum Obstacle {
    #[error("start {0} with its data directory and replication.keep_vote_on_stop, like every other member")]
    Missing(String),
    #[error("{0} has been in a later term than this node, so only the bucket can tell where the log ends")]
    Later(String),
    #[error("{0} reaches the bucket: let this node reach it too")]
    Registered(String),
    #[error("its members are too few to commit without the bucket")]
    NoQuorum,
}

/// The voters to resume with and their greatest promise, once every member agrees.
async fn gather(node: &Components, manifest: &Manifest) -> Result<(Delegation, Term), Obstacle> {
    let me = &node.registry.me;
    let own = node.driver.disk_state();
    let registrations = node.registry.registrations();
    let has_run = |r: &&Registration| r.incarnation != UNSTARTED && !r.is_removed() && !r.is_lost();
    let others: Vec<_> = registrations.iter().filter(has_run).filter(|r| r.node_id != me.node_id).collect();
    let responses = describe_nodes(&node.peers, &others).await;
    let is_current = |disk: &DiskState| rules::is_still_stopped(disk, &own, manifest.term);
    if !is_current(&own) {
        return Err(Obstacle::Later("this database".to_owned()));
    }
    let is_registered =
        |found: &&Description| !found.unregistered && found.cluster_uid == node.registry.store.cluster_uid();
    if let Some(found) = responses.iter().find(is_registered) {
        return Err(Obstacle::Registered(found.node_id.to_string()));
    }
    let mut voters = vec![me.voter()];
    let mut promised = own.promised;
    for other in others {
        let found = responses.iter().find(|found| found.incarnation == other.incarnation);
        let disk = found.and_then(|found| found.disk).ok_or_else(|| Obstacle::Missing(name_of(other)))?;
        if !is_current(&disk) {
            return Err(Obstacle::Later(name_of(other)));
        }
        promised = promised.max(disk.promised);
        if !other.membership().is_some_and(|member| member.learner) {
            voters.push(Voter { node_id: other.node_id.clone(), incarnation: other.incarnation });
        }
    }
    let by_quorum = usize::try_from(manifest.quorum).ok().map_or(usize::MAX, |receipts| 2 * receipts + 1);
    voters.truncate(node.config.voters_max.min(by_quorum));
    let Manifest { quorum, copies_min, recovered, config_version, .. } = *manifest;
    if QuorumRule::new(voters.len(), quorum, copies_min).commit.is_none() {
        return Err(Obstacle::NoQuorum);
    }
    Ok((Delegation { voters, quorum, copies_min, recovered, config_version }, promised))
}
