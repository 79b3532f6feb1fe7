//! MemberAdd, MemberPromote and MemberUpdate, on the Primary.

use super::{OperatorError, node_id_like, share_a_url, unstarted};
use crate::cluster::members::{Member, Members};
use crate::cluster::wait_until;
use crate::error::StartError;
use crate::handle::Node;
use crate::host::clock::unix_millis;
use crate::host::random::random_128;
use netsy_api::ids::NodeId;
use netsy_bucket::control::member::Membership;
use netsy_net::Url;
use std::time::Duration;

/// How long a member call waits for a change of the voters.
pub(super) const VOTERS_TIMEOUT: Duration = Duration::from_secs(3);
/// A strict check counts a member as healthy once it has been connected this long.
const HEALTHY_AFTER: Duration = Duration::from_secs(4);
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why a membership change was refused. The texts are etcd's.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error("etcdserver: member not found")]
    NotFound,
    #[error("etcdserver: given member URLs are invalid")]
    InvalidUrls,
    #[error("etcdserver: Peer URLs already exists")]
    UrlsExist,
    #[error("etcdserver: can only promote a learner member")]
    NotLearner,
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerBehind,
    /// No running member that may vote would remain.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    LastMember,
    /// Too few of the voting members would be healthy after the change.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy,
    #[error("netsy: cannot raise copies_min to 2 for a second member: {0}")]
    CopiesMin(OperatorError),
    /// The bucket or the quorum failed; the change may have been made.
    #[error("netsy: cannot change the membership: {0}")]
    Bucket(#[from] StartError),
    #[error("etcdserver: too many learner members in cluster")]
    TooManyLearners,
    /// The removal has changed nothing.
    #[error("netsy: the member was not removed, because its vote cannot be taken now ({0}): fix that, and try again")]
    VoteStays(String),
}

/// Fails unless `urls` are valid, and no current member other than `except` has one of them.
fn check_urls(members: &Members, urls: &[String], except: Option<&NodeId>) -> Result<(), MemberError> {
    if urls.is_empty() || !urls.iter().all(|url| url.parse::<Url>().is_ok()) {
        return Err(MemberError::InvalidUrls);
    }

    let mut others = members.current().filter(|member| Some(&member.id) != except);
    let is_taken = others.any(|member| share_a_url(&member.decided.peer_urls, urls));
    if is_taken { Err(MemberError::UrlsExist) } else { Ok(()) }
}

/// How many members are not learners, and how many of those are healthy.
pub(super) struct VotingCount {
    pub(super) voting: usize,
    pub(super) healthy: usize,
}

impl Node {
    /// Adds a member that will start with these peer URLs. Returns its member id. `strict` is etcd's
    /// `--strict-reconfig-check`.
    pub async fn add_member(&self, peer_urls: &[String], learner: bool, strict: bool) -> Result<u64, MemberError> {
        let node = &self.components;
        let draft = self.draft().await?;
        check_urls(&draft.members, peer_urls, None)?;

        let learners = draft.members.current().filter(|member| member.is_learner()).count();
        if learner && node.learners_max.is_some_and(|max| learners >= max) {
            return Err(MemberError::TooManyLearners);
        }

        // Another member is healthy once it has been connected for `HEALTHY_AFTER`.
        let VotingCount { voting, healthy } = self.count_voting(&draft.members, None);
        let would_lack_majority = voting > 1 && healthy * 2 <= voting + 1;
        if strict && would_lack_majority {
            return Err(MemberError::Unhealthy);
        }
        if !learner && voting == 1 {
            // This raises a `copies_min` below 2 before the member is added.
            self.require_second_copy().await?;
        }

        let url = peer_urls.first().and_then(|url| url.parse::<Url>().ok());
        let host = url.as_ref().map_or("", Url::server_name);
        let node_id = node_id_like(host, random_128().map_err(StartError::from)? as u32)?;

        // A lost member could otherwise return to a URL that is taken.
        let mut records = Vec::new();
        for lost in draft.members.lost().filter(|lost| share_a_url(&lost.decided.peer_urls, peer_urls)) {
            let (mut record, _) = draft.record_of(&lost.id).ok_or(MemberError::NotFound)?;
            record.remove(unix_millis());
            records.push(record);
        }

        let member = Membership { learner, ..Membership::default() };
        records.push(unstarted(&node.config.cluster_id, node_id.clone(), peer_urls, &member));
        draft.commit(records).await?;
        self.log_change("added", &node_id);
        Ok(node.registry.member_id(&node_id))
    }

    /// Lets a learner that has caught up become a voter.
    pub async fn promote_member(&self, node_id: &NodeId) -> Result<(), MemberError> {
        let node = &self.components;
        let draft = self.draft().await?;
        let (mut record, member) = draft.record_of(node_id).ok_or(MemberError::NotFound)?;
        if !member.learner {
            return Err(MemberError::NotLearner);
        }

        // etcd's rule: it has 90 % of the log. The receipt of a learner that has just started may still be on its way.
        let committed = node.driver.committed();
        let durable = || node.driver.replica_durable_index(node_id);
        let in_sync =
            || *node_id == node.config.node_id || durable().is_some_and(|durable| durable.0 * 10 >= committed.0 * 9);
        wait_until(RECEIPT_TIMEOUT, || in_sync() || !self.is_connected(node_id)).await;
        if !in_sync() {
            return Err(MemberError::LearnerBehind);
        }

        if self.count_voting(&draft.members, None).voting == 1 {
            // This raises a `copies_min` below 2 before the promotion.
            self.require_second_copy().await?;
        }

        record.set_membership(&Membership { learner: false, ..member });
        draft.commit(vec![record]).await?;
        self.log_change("promoted", node_id);
        node.metrics.etcd.promotions.fetch_add(1, std::sync::atomic::Ordering::Relaxed);

        // The promotion is committed, so it succeeds even if the member has no vote yet after the timeout.
        wait_until(VOTERS_TIMEOUT, || self.has_vote(node_id)).await;
        Ok(())
    }

    /// Sets the URLs at which the other nodes reach a member.
    pub async fn update_member(&self, node_id: &NodeId, peer_urls: &[String]) -> Result<(), MemberError> {
        let draft = self.draft().await?;
        let (mut record, member) = draft.record_of(node_id).ok_or(MemberError::NotFound)?;
        check_urls(&draft.members, peer_urls, Some(node_id))?;
        record.set_membership(&Membership { peer_urls_updated: true, ..member });
        record.peer_urls = peer_urls.to_vec();
        draft.commit(vec![record]).await?;
        self.log_change("updated", node_id);
        Ok(())
    }

    /// Whether the node with this id runs in etcd mode, according to the registrations last read.
    pub fn is_etcd_member(&self, node_id: &NodeId) -> bool {
        self.components.registry.members().is_etcd_member(node_id)
    }

    /// Counts the members that are not learners, and the healthy ones among them.
    pub(super) fn count_voting(&self, members: &Members, except: Option<&NodeId>) -> VotingCount {
        let is_voting = |member: &&Member| Some(&member.id) != except && !member.is_learner();
        let voting: Vec<&Member> = members.current().filter(is_voting).collect();

        let is_healthy = |node_id: &NodeId| {
            *node_id == self.components.config.node_id
                || self.components.peers.connected_for(node_id).is_some_and(|time| time >= HEALTHY_AFTER)
        };
        let healthy = voting.iter().filter(|member| is_healthy(&member.id)).count();
        VotingCount { voting: voting.len(), healthy }
    }

    pub(super) fn is_connected(&self, node_id: &NodeId) -> bool {
        self.components.peers.get().and_then(|peers| peers.peer(node_id)?.remote()).is_some()
    }

    pub(super) fn log_change(&self, change: &'static str, node_id: &NodeId) {
        let member = format!("{:x}", self.components.registry.member_id(node_id));
        tracing::info!(event = "membership_changed", change, node = %node_id, member, "the membership has changed");
    }
}
