//! What a driver queries for elections by the voters.

use super::Elections;
use super::authority::Authority;
use crate::engine::Engine;
use crate::manifest::Manifest;
use crate::quorum::Voter;
use crate::replication::primary::Primary;
use netsy_api::ids::{LogIndex, NodeId, Term};
use netsy_mutants::{Mutant, is_mutant};

/// R15: only a Primary that has revoked may upload entries that are not committed.
fn may_upload_uncommitted(primary: &Primary) -> bool {
    if is_mutant(Mutant::UploadsUncommitted) && primary.serves() {
        return true;
    }
    primary.delegating.authority == Authority::Revoked
}

impl Engine {
    /// Whether the driver should write an entry, because a delegation needs one of this term (R15).
    pub fn needs_entry(&self) -> bool {
        self.primary
            .as_ref()
            .is_some_and(|primary| primary.delegating.needs_entry && self.log.end().term < primary.term)
    }

    /// The last index that a chunk started now may hold (R15). Query it before selecting the chunk's entries.
    pub fn upload_limit(&self) -> LogIndex {
        match &self.primary {
            Some(primary) if !may_upload_uncommitted(primary) => primary.committed(),
            _ => self.log.end().last_index,
        }
    }

    /// The term and number of the delegation under which the voters can elect without the bucket, if there is one.
    pub fn delegation_in_force(&self) -> Option<(Term, u64)> {
        self.delegation().map(|_| self.delegations.record.rank())
    }

    /// Whether this node would still have its newest record after a crash.
    pub fn is_record_durable(&self) -> bool {
        self.delegations.saved_by <= self.log.done_seq()
    }

    /// The voters of that delegation. They may be newer than any manifest that this node has read.
    pub fn delegated_voters(&self) -> &[Voter] {
        self.delegation().map_or(&[], |delegation| &delegation.voters)
    }

    /// The node from which a replica's `LoadLog` should read a snapshot, because the bucket is unreachable. Such a load
    /// ends with `BucketResult::Unknown`, as it shows nothing about the bucket.
    pub fn snapshot_source(&self) -> Option<NodeId> {
        let primary = self.followed()?;
        let cannot_use_bucket = self.lacks_bucket() || self.witness.unregistered;
        if cannot_use_bucket { Some(primary) } else { None }
    }

    /// The Primary that this replica follows, or tries to.
    pub fn followed(&self) -> Option<NodeId> {
        if self.primary.is_some() {
            return None;
        }

        let (_, primary) = self.replica.target.as_ref()?;
        Some(primary.node_id.clone())
    }

    /// The term of this Primary if its log is final, so that the object log can add nothing to it (R18).
    pub fn leads_from_disks(&self) -> Option<Term> {
        self.primary.as_ref().filter(|primary| primary.replicates()).map(|primary| primary.term)
    }

    /// This Primary's manifest, or what stands in for it until its term is announced. `None` unless it serves in `term`, and
    /// an election needs the voters' promises (R19).
    pub fn manifest_for_refill(&self, term: Term) -> Option<&Manifest> {
        let primary = self.primary.as_ref().filter(|primary| primary.term == term && primary.serves())?;
        let rests_on_disks = primary.delegating.elections == Elections::Voters && primary.manifest.rule().election > 0;
        (rests_on_disks && !self.promised_later_term()).then_some(&primary.manifest)
    }

    /// The term of the delegation in force, and the version of the manifest that it was made from.
    pub fn delegated_version(&self) -> Option<(Term, u64)> {
        self.delegation().map(|delegation| (self.delegations.record.term, delegation.config_version))
    }

    /// The latest term in which this node knows that clients may have been served (R21). A promise of an odd term alone shows
    /// no more than a resumption that did not complete.
    pub fn last_served_term(&self) -> Term {
        let promised = self.log.promised();
        self.delegations.record.term.max(if promised.0.is_multiple_of(2) { promised } else { Term(0) })
    }

    /// Whether this node is stopping without having left the voters.
    pub fn stops_as_voter(&self) -> bool {
        self.lifecycle.keeps_vote()
    }
}
