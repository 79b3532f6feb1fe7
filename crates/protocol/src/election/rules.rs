//! The decisions around an election: promises (R2), the takeover (R4), and when an election or a recovery is requested.

use super::Promise;
use crate::command::LocalOp;
use crate::config::Millis;
use crate::manifest::Manifest;
use crate::message::TransferReason;
use crate::reconcile::Run;
use crate::replication::primary::Seal;
use crate::witness::{Stamp, Stamps};
use netsy_api::ids::{LogIndex, NodeId, Nonce, Term};
use netsy_mutants::{Mutant, is_mutant};

/// After losing the race for the seal this many times, notify the old Primary that it is deposed.
const SEAL_LOSSES_BEFORE_NOTICE: u32 = 1;
/// The longest pause of a Primary's uploads after a report of a later term.
const UPLOAD_PAUSE: Millis = 1_000;

/// R1: every write of the manifest carries a `fresh` nonce, so that its contents never repeat.
pub(crate) fn nonce_of(new: &Manifest, fresh: Nonce) -> Nonce {
    if is_mutant(Mutant::AbaEtag) {
        return content_nonce(new);
    }
    fresh
}

/// Simulates a manifest without a nonce, on a store whose ETag is a hash of the contents.
fn content_nonce(manifest: &Manifest) -> Nonce {
    let contents = Manifest { config_version: 0, nonce: Nonce(0), ..manifest.clone() };
    Nonce(netsy_api::hash::fnv1a(format!("{contents:?}").as_bytes()).into())
}

/// R21: the driver withholds an Elector's swap for as long as the voters of a resumed cluster may elect. Those would wait for
/// the Elector's election, so it ends once the Elector holds their delegation.
pub(super) fn yields_to_resumed_voters(is_delegated: bool) -> bool {
    is_delegated && !is_mutant(Mutant::ElectorBlocksResumedVoters)
}

/// R2: a node accepts and acknowledges nothing of a term below its promise.
pub(crate) fn may_accept(term: Term, promised: Term) -> bool {
    term >= promised || is_mutant(Mutant::AcceptBelowPromise)
}

/// R2: the same term may be promised again. Otherwise a lost response would block the election forever.
pub(super) fn may_grant(term: Term, promised: Term) -> bool {
    if is_mutant(Mutant::PromiseOnce) {
        return term > promised;
    }
    term >= promised
}

/// R2: a promise is stored as it was given.
pub(super) fn stored_promise(promise: LocalOp) -> LocalOp {
    if is_mutant(Mutant::PromiseNotDurable) {
        return LocalOp::Promise(Term(0));
    }
    promise
}

/// R2: always `None`, except in a mutant. A promise must not report the `durable` end of the log before its own sync,
/// because entries that were accepted earlier may still become durable.
pub(super) fn end_before_sync(durable: Run) -> Option<Run> {
    if is_mutant(Mutant::PromiseBeforeSync) {
        return Some(durable);
    }
    None
}

/// R4: a snapshot counts as a chunk of the term of the last chunk that it `covers`.
pub(crate) fn snapshot_term(covers: Term) -> Term {
    if is_mutant(Mutant::SnapshotWithoutTerm) {
        return Term(0);
    }
    covers
}

/// R4: before it uploads anything, a Primary-elect must create a seal, the empty chunk that fences its predecessor.
pub(super) fn needs_seal(seal: Seal) -> bool {
    seal != Seal::Valid && !is_mutant(Mutant::NoSeal)
}

/// R4: a seal that was just created is valid only if a second listing shows nothing after it.
pub(super) fn needs_check(seal: Seal) -> bool {
    seal != Seal::Valid && !is_mutant(Mutant::NoCheckAfterSeal)
}

/// Section 4: unless it is notified, a previous Primary that still uploads could win the race for the seal forever.
pub(super) fn notifies_previous(seal_losses: u32) -> bool {
    seal_losses >= SEAL_LOSSES_BEFORE_NOTICE && !is_mutant(Mutant::SealRaceUntold)
}

/// R4: a Primary-elect serves only once its log is uploaded `through` the index at which the log ended when it sealed.
pub(super) fn is_tail_uploaded(uploaded: LogIndex, through: LogIndex) -> bool {
    uploaded >= through || is_mutant(Mutant::NoTailUpload) || is_mutant(Mutant::NoTailNoTermCheck)
}

/// Section 4: a new term is at least every healthy node's promise, or that node could not follow. A voter would refuse
/// a lower term, but a learner gets no request that it could refuse.
pub(super) fn followable_term(least: Term, greatest_promise: Term) -> Term {
    if is_mutant(Mutant::LearnerPromiseIgnored) {
        return least;
    }
    least.max(greatest_promise)
}

/// R6: an election keeps the manifest's quorum, whatever is `configured` on the Elector.
pub(super) fn elected_quorum(manifest: &Manifest, configured: i32) -> i32 {
    if is_mutant(Mutant::ElectionWritesQuorum) {
        return configured;
    }
    manifest.quorum
}

/// R11: the stamp, if any, that shows `promise` to be from an earlier process or from a restored backup. A stamp
/// identifies a start without the bucket, and `stamps` has the newest that any promiser knows for each voter.
pub(super) fn newer_stamp<'a>(promise: &Promise, stamps: &'a Stamps) -> Option<&'a Stamp> {
    if is_mutant(Mutant::StampsIgnored) {
        return None;
    }
    stamps.of(&promise.process.voter()).filter(|stamp| stamp.supersedes(promise.stamp.as_ref()))
}

/// R12: no timer declares voters lost, however long they are `missing`.
pub(super) fn lost_by_timeout(missing: &[NodeId]) -> Option<&[NodeId]> {
    if is_mutant(Mutant::RecoverByTimer) {
        return Some(missing);
    }
    None
}

/// R12: an operator's declaration starts no recovery if anything that this node knows contradicts it.
pub(super) fn declined_recovery(contradiction: Option<String>) -> Option<String> {
    if is_mutant(Mutant::RecoverByTimer) {
        return None;
    }
    contradiction
}

/// Section 4: a Primary requests an election if a later promise blocks it, or else if it cannot reach object storage.
pub(super) fn transfer_reason(is_blocked: bool, lacks_bucket: bool) -> Option<TransferReason> {
    let blocked = is_blocked.then_some(TransferReason::Refused);
    let unreachable = lacks_bucket.then_some(TransferReason::BucketUnreachable);
    if is_mutant(Mutant::HalfElectionLeft) {
        return unreachable;
    }
    if is_mutant(Mutant::StoreLossKept) {
        return blocked;
    }
    blocked.or(unreachable)
}

/// Section 4: a Primary that hears of a later term pauses its uploads until this time, or until a manifest read.
pub(super) fn upload_pause_end(now: Millis) -> Millis {
    if is_mutant(Mutant::HigherTermUnheeded) {
        return now;
    }
    now + UPLOAD_PAUSE
}

/// Section 4: a Primary that stops with its vote uploads every acknowledged write, so that a stopped cluster's bucket is
/// complete.
pub(super) fn uploads_before_exit() -> bool {
    !is_mutant(Mutant::KeptVoteSkipsUpload)
}
