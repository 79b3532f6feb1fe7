//! MemberRemove, on the Primary (R26).
//!
//! A tombstone needs only the voters' disks, but a change of the voters needs the bucket. A removed member never returns,
//! so votes that outlive their members could cost the quorum for good. A removal therefore takes the vote first.
//!
//! One vote may outlive its member. Of n voters, the other n - 1 then still survive as many losses as n - 1 voters would.
//! That lets an operator remove a dead member during an outage of the bucket, and lets the Primary remove itself.

use super::MemberError;
use super::change::{VOTERS_TIMEOUT, VotingCount};
use crate::cluster::members::{Member, Members};
use crate::cluster::wait_until;
use crate::handle::Node;
use crate::host::clock::unix_millis;
use netsy_api::ids::NodeId;
use netsy_mutants::{Mutant, is_mutant};
use std::time::Duration;

/// How much longer a removal waits for a bucket that is slow, but not known to fail.
const SLOW_BUCKET_TIMEOUT: Duration = Duration::from_secs(30);

impl Node {
    /// Removes a member permanently. One that is running stops by itself; the Primary first transfers leadership.
    pub async fn remove_member(&self, node_id: &NodeId, strict: bool) -> Result<(), MemberError> {
        let node = &self.components;
        let draft = self.draft().await?;
        let (mut record, member) = draft.record_of(node_id).ok_or(MemberError::NotFound)?;

        let is_self = *node_id == node.config.node_id;
        let can_lead = |other: &Member| self.is_connected(&other.id) && !other.is_learner();
        if is_self && !draft.members.current().any(can_lead) {
            return Err(MemberError::LastMember);
        }

        // The counts exclude the member to be removed.
        let VotingCount { voting, healthy } = self.count_voting(&draft.members, Some(node_id));
        let is_running = is_self || self.is_connected(node_id);
        let would_lack_majority = healthy * 2 <= voting;
        if strict && !member.learner && is_running && would_lack_majority {
            return Err(MemberError::Unhealthy);
        }

        // If the call fails or is cancelled, the member stays listed and regains its vote.
        // `must_take_vote` is false only in a mutant.
        let _withheld = must_take_vote().then(|| node.driver.withhold_vote(node_id));
        if must_take_vote() && !member.learner {
            self.take_vote(node_id, &draft.members).await?;
        }

        record.remove(unix_millis());
        draft.commit(vec![record]).await?;
        self.log_change("removed", node_id);

        // A member that is down cannot mark its registration as stopped, and its peers would keep dialing it.
        let is_down = !is_self && !self.is_connected(node_id);
        if is_down
            && !self.has_vote(node_id)
            && let Ok(Err(reason)) = tokio::time::timeout(VOTERS_TIMEOUT, self.remove_node(node_id.clone())).await
        {
            tracing::debug!(%node_id, %reason, "could not mark a removed member as stopped");
        }
        Ok(())
    }

    /// Waits until the engine has taken the withheld vote of `node_id`, unless that vote may outlive its member.
    async fn take_vote(&self, node_id: &NodeId, members: &Members) -> Result<(), MemberError> {
        // The Primary gives up its own vote when it stops, for which it needs the bucket.
        if *node_id == self.components.config.node_id {
            let tested = tokio::time::timeout(VOTERS_TIMEOUT, self.test_bucket()).await;
            let tested = tested.map_err(|_| self.why_voters_stay())?;
            tested.map_err(|fault| MemberError::VoteStays(fault.to_string()))?;
            return self.await_votes_of_removed(members).await;
        }

        // A change that is in progress may be about to give a connected member a vote.
        let may_get_vote = || self.is_connected(node_id) && self.components.driver.status().changing;
        let is_taken = || !may_get_vote() && !self.has_vote(node_id);
        if wait_until(VOTERS_TIMEOUT, is_taken).await {
            return Ok(());
        }

        // The vote of one member that is down may outlive that member.
        let is_down = !self.is_connected(node_id);
        if is_down && !self.has_removed_voter(members) {
            return Ok(());
        }

        let cannot_change_voters = || self.bucket_fault().is_some() || !self.is_primary();
        wait_until(SLOW_BUCKET_TIMEOUT, || is_taken() || cannot_change_voters()).await;
        if is_taken() { Ok(()) } else { Err(self.why_voters_stay()) }
    }

    /// Waits until no removed member has a vote.
    async fn await_votes_of_removed(&self, members: &Members) -> Result<(), MemberError> {
        let are_taken = wait_until(VOTERS_TIMEOUT, || !self.has_removed_voter(members)).await;
        if are_taken { Ok(()) } else { Err(self.why_voters_stay()) }
    }

    fn has_removed_voter(&self, members: &Members) -> bool {
        members.known().any(|member| member.is_removed() && self.has_vote(&member.id))
    }

    fn why_voters_stay(&self) -> MemberError {
        let without_failure = "a change of the voters needs the bucket, and has not finished in time";
        MemberError::VoteStays(self.bucket_fault().unwrap_or_else(|| without_failure.to_owned()))
    }
}

/// R26: a removal takes the vote before it commits the tombstone.
fn must_take_vote() -> bool {
    !is_mutant(Mutant::RemovalKeepsVote)
}
