//! Changes of the voters, `quorum` or `copies_min` by joint consensus (R10).
//!
//! A change stays joint from its start until the outcome of its manifest swap is known.

use crate::command::{Command, Report, StoreCall};
use crate::commit::VoterConfig;
use crate::config::Millis;
use crate::engine::Engine;
use crate::event::StoreResult;
use crate::manifest::Manifest;
use crate::mutant::{Mutant, is_mutant, mutant};
use crate::outbox::Purpose;
use crate::replication::primary::Phase;
use netsy_api::ids::{LogIndex, Nonce};

/// A change whose swap has not been sent is cancelled after this long, unless the node is shutting down.
const CHANGE_TIMEOUT: Millis = 5_000;
/// Delay before retrying the manifest read that determines a swap's outcome.
const RETRY: Millis = 300;

/// Manifest changes that were requested and are not in effect yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestedChanges {
    pub(crate) quorum: Option<i32>,
    pub(crate) copies_min: Option<usize>,
    /// The driver wants a write even if nothing changes.
    pub(crate) rewrite: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// R10 (2): waits until the log as of step (1) is durable on the new quorum or is in the object log.
    Waiting,
    /// R10 (3): the swap, or the read that determines its outcome, is in flight.
    Swapping,
    ReadAt(Millis),
}

/// A change in progress.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) new: Manifest,
    /// The nonce of the manifest that the swap replaces.
    from: Nonce,
    /// The last index of the log at step (1).
    target: LogIndex,
    /// Must be in the object log, because unregistered voters acknowledged it with witnesses under the old rule (R11).
    upload_target: LogIndex,
    since: Millis,
    step: Step,
    flushed: bool,
    outcome_was_unknown: bool,
}

impl Change {
    /// R10 (2): everything in the log as of step (1) must be in the object log, or durable on the new rule's quorum.
    /// What unregistered voters acknowledged must be in the object log in any case (R11).
    fn may_swap(
        &self,
        old: &Manifest,
        uploaded: LogIndex,
        on_new_quorum: Option<LogIndex>,
        mutant: Option<Mutant>,
    ) -> bool {
        if is_mutant!(mutant, ChangeSkipsCatchUp)
            || is_mutant!(mutant, QuorumChangeUnchecked) && self.new.voters == old.voters
        {
            return true;
        }
        uploaded >= self.target
            || uploaded >= self.upload_target && on_new_quorum.is_some_and(|index| index >= self.target)
    }
}

impl Engine {
    /// Starts a change, in which `apply` edits a copy of the current manifest. Returns false if none may start now.
    pub(crate) fn begin_change(&mut self, apply: impl FnOnce(&mut Manifest)) -> bool {
        let bound = self.promised_later_term();
        let mut nonce = self.random.nonce();
        let target = self.log.end().last_index;
        let (now, committed) = (self.now, self.committed());
        let (early, keeps_witnesses) =
            (mutant!(self.config, ChangeBeforeReady), mutant!(self.config, WitnessesSurviveChange));
        let Some(primary) = &mut self.primary else { return false };
        // Only after the takeover (R4), one at a time, and never after promising a later term (R2).
        let ready = primary.phase == Phase::Ready || early && primary.uploads();
        if primary.change.is_some() || bound || !ready {
            return false;
        }
        let mut new = primary.manifest.clone();
        apply(&mut new);
        // R12: the takeover (R4) has uploaded the log that a recovery kept.
        new.kept = None;
        new.config_version = primary.manifest.config_version + 1;
        if mutant!(self.config, AbaEtag) {
            nonce = crate::mutant_support::content_nonce(&new);
        }
        new.nonce = nonce;
        let target = if early { committed } else { target };
        let from = primary.manifest.nonce;
        let mut upload_target = LogIndex(0);
        if !keeps_witnesses {
            upload_target = primary.stamped.acknowledged;
            primary.stamped.revoke();
        }
        let step = Step::Waiting;
        primary.change = Some(Change {
            new: new.clone(),
            from,
            target,
            upload_target,
            since: now,
            step,
            flushed: false,
            outcome_was_unknown: false,
        });
        // R9 (iii): no read lease until the change has finished. Under the new rule a successor might not wait for it.
        if !mutant!(self.config, LeaseDuringChange)
            && let Some(primary) = &mut self.primary
        {
            primary.lease.invalidate();
        }
        let voter_config = self.voter_config(&new);
        if !mutant!(self.config, NoJoint)
            && let Some(tracker) = self.primary.as_mut().and_then(|p| p.tracker.as_mut())
        {
            tracker.begin_joint(voter_config);
        }
        self.outbox.report(Report::ChangeBegan);
        self.request_witnesses();
        self.update_upload_mode();
        self.advance_change();
        true
    }

    /// Whether step (2) is complete: the log as of step (1) is durable under the new rule.
    fn change_is_durable(&self) -> bool {
        let Some(primary) = &self.primary else { return false };
        let (Some(change), Some(tracker)) = (&primary.change, &primary.tracker) else {
            return primary.change.is_some() && mutant!(self.config, ChangeBeforeReady);
        };
        let on_new_quorum = tracker.quorum_index_of(&self.voter_config(&change.new));
        change.may_swap(&primary.manifest, tracker.in_object_log(), on_new_quorum, self.config.mutant)
    }

    pub(crate) fn advance_change(&mut self) {
        let waiting = self.primary.as_ref().and_then(|p| p.change.as_ref()).is_some_and(|c| c.step == Step::Waiting);
        if waiting && !self.promised_later_term() && self.change_is_durable() {
            self.swap_change();
        }
    }

    fn swap_change(&mut self) {
        let blind = mutant!(self.config, BlindManifestWrite);
        let Some(change) = self.primary.as_mut().and_then(|p| p.change.as_mut()) else { return };
        change.step = Step::Swapping;
        let nonce = change.new.nonce;
        let expected = if blind { self.manifest.latest().map(|m| m.nonce) } else { Some(change.from) };
        let what = StoreCall::SwapManifest { expected, manifest: Box::new(change.new.clone()) };
        self.outbox.store(Purpose::ChangeSwap(nonce), what);
    }

    fn change_of(&mut self, nonce: Nonce) -> Option<&mut Change> {
        self.primary.as_mut()?.change.as_mut().filter(|change| change.new.nonce == nonce)
    }

    pub(crate) fn on_change_swap(&mut self, nonce: Nonce, result: StoreResult) {
        if self.change_of(nonce).is_none() {
            return;
        }
        match result {
            StoreResult::Done => self.change_done(nonce),
            _ => {
                // A read determines the outcome. Even `Lost` may be the response to a retry of a swap that succeeded.
                if let Some(change) = self.change_of(nonce) {
                    change.outcome_was_unknown |= result == StoreResult::Unknown;
                }
                self.read_change(nonce);
            }
        }
    }

    fn read_change(&mut self, nonce: Nonce) {
        if let Some(change) = self.change_of(nonce) {
            change.step = Step::Swapping;
            self.outbox.store(Purpose::ChangeRead(nonce), StoreCall::ReadManifest);
        }
    }

    pub(crate) fn on_change_read(&mut self, nonce: Nonce, result: StoreResult) {
        let now = self.now;
        let failed = mutant!(self.config, OldManifestMeansFailed);
        let Some(change) = self.change_of(nonce) else { return };
        let from = change.from;
        match result {
            StoreResult::Manifest(Some(found)) if found.nonce == nonce => self.change_done(nonce),
            // The swap may still take effect, so stay joint and retry the same swap.
            StoreResult::Manifest(Some(found)) if found.nonce == from => {
                if failed {
                    self.cancel_change();
                } else {
                    self.swap_change();
                }
            }
            StoreResult::Manifest(Some(found)) => {
                // Another write won, so this swap can no longer succeed.
                self.outbox.report(Report::ChangeLost);
                let (term, same) = (found.term, self.primary.as_ref().is_some_and(|p| p.term == found.term));
                self.observe_manifest(found.clone());
                if let Some(primary) = self.primary.as_mut().filter(|p| p.term == term && same) {
                    primary.manifest = found.clone();
                    let voter_config = self.voter_config(&found);
                    self.end_joint(voter_config);
                }
            }
            _ => change.step = Step::ReadAt(now + RETRY),
        }
    }

    /// R10 (4): switches to the new rule alone.
    fn change_done(&mut self, nonce: Nonce) {
        let Some(change) = self.primary.as_mut().and_then(|p| p.change.take_if(|c| c.new.nonce == nonce)) else {
            return;
        };
        if change.outcome_was_unknown {
            self.outbox.report(Report::LateSwap);
        }
        self.outbox.report(Report::ChangeDone);
        if let Some(primary) = &mut self.primary {
            primary.manifest = change.new.clone();
            let now = self.now;
            for voter in &change.new.voters {
                primary.voter_heard.entry(voter.clone()).or_insert(now);
            }
        }
        self.observe_manifest(change.new.clone());
        let voter_config = self.voter_config(&change.new);
        self.end_joint(voter_config);
        self.confirm_leaves();
        self.advance_transfer();
        self.advance_shutdown();
    }

    fn end_joint(&mut self, voter_config: VoterConfig) {
        let Some(primary) = &mut self.primary else { return };
        primary.change = None;
        primary.lease.invalidate();
        // Read confirmations collected under the old rule do not count.
        primary.round = None;
        let committed = primary.tracker.as_mut().and_then(|tracker| tracker.end_joint(voter_config));
        if let Some(committed) = committed {
            self.on_committed(committed);
        }
        self.update_upload_mode();
        if let Some(mut handler) = self.read_handler() {
            handler.start_reads();
        }
    }

    /// Cancels a change whose swap was not sent. Only a mutant cancels one after that.
    fn cancel_change(&mut self) {
        self.outbox.report(Report::ChangeLost);
        let Some(primary) = &mut self.primary else { return };
        primary.change = None;
        let committed = primary.tracker.as_mut().and_then(|tracker| tracker.cancel_joint());
        if let Some(committed) = committed {
            self.on_committed(committed);
        }
        self.update_upload_mode();
    }

    pub(crate) fn tick_change(&mut self) {
        self.plan_voters();
        let now = self.now;
        let timeout = self.config.settings.quorum_timeout;
        let Some(primary) = &mut self.primary else { return };
        let Some(change) = &mut primary.change else { return };
        let (target, nonce) = (change.target, change.new.nonce);
        match change.step {
            Step::Waiting => {
                let waited = now.saturating_sub(change.since);
                let only_object_log = change.new.rule().only_object_log();
                if !change.flushed && (only_object_log || waited >= timeout) {
                    change.flushed = true;
                    self.outbox.push(Command::Flush(target));
                }
                if waited >= CHANGE_TIMEOUT && !self.lifecycle.is_stopping() {
                    self.cancel_change();
                } else {
                    self.advance_change();
                }
            }
            Step::ReadAt(at) if now >= at => self.read_change(nonce),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::manifest;

    #[test]
    fn a_swap_waits_until_the_log_is_uploaded_or_on_the_new_quorum() {
        let old = manifest(&["a", "b"], -1);
        let change = Change {
            new: manifest(&["a", "b", "c"], -1),
            from: old.nonce,
            target: LogIndex(10),
            upload_target: LogIndex(4),
            since: 0,
            step: Step::Waiting,
            flushed: false,
            outcome_was_unknown: false,
        };
        let may_swap =
            |uploaded, copies: Option<u64>| change.may_swap(&old, LogIndex(uploaded), copies.map(LogIndex), None);
        assert!(may_swap(10, None));
        assert!(may_swap(4, Some(10)));
        assert!(!may_swap(9, Some(9)));
        assert!(!may_swap(3, Some(10)), "what unregistered voters acknowledged is not uploaded yet");
    }
}
