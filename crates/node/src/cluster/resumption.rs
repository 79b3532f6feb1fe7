//! Decides whether a stopped cluster that resumes through its bucket must bump the revision (R32).
//!
//! The bucket says that the cluster stopped with everything uploaded. But the bucket may be an earlier copy, or the cluster may
//! have run without it since. Only the disks could show that, so without them no later revision is known to be unused.

use crate::cluster::manifest::convert::from_stored;
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_bucket::control::reach::LogReach;
use netsy_mutants::{Mutant, is_mutant};
use netsy_protocol::manifest::Manifest;
use netsy_protocol::quorum::QuorumRule;

/// Whether `next`, which replaces `stored`, resumes a stopped cluster that may have issued revisions which its bucket lacks.
/// `has_old_disk` is whether a node with entries takes part in the election.
pub(crate) fn needs_bump(stored: &ClusterManifest, next: &Manifest, has_old_disk: bool) -> bool {
    let has_entries = LogReach::of(&stored.extra).is_some();
    let stored = from_stored(stored);

    // The last Primary empties the voters and releases its read lease in one write. A restore has no voters either.
    let is_stopped = stored.voters.is_empty() && stored.released == Some(stored.primary.session);
    let resumes_through_bucket = next.term > stored.term && next.voters.is_empty();

    // The manifest lists every node that the cluster has had.
    let rule = QuorumRule::new(stored.members.len(), stored.quorum, stored.copies_min);
    let may_commit_on_disks = !rule.only_object_log();

    is_stopped && resumes_through_bucket && has_entries && may_commit_on_disks && lacks_evidence(has_old_disk)
}

/// R32: only one of the cluster's disks shows that the bucket has the end of its history.
fn lacks_evidence(has_old_disk: bool) -> bool {
    !has_old_disk && !is_mutant(Mutant::ResumptionReusesRevisions)
}
