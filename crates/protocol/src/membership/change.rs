//! Changes of the voters, `quorum` or `copies_min` by joint consensus (R10).
//!
//! A change stays joint from its start until the outcome of its manifest swap is known.

use crate::bucket_health::BucketHealth;
use crate::command::{BucketCall, Command, Report};
use crate::commit::{CommitTracker, VoterConfig};
use crate::config::{Config, Millis};
use crate::delegation::authority::Authority;
use crate::delegation::{Delegation, Elections};
use crate::election::rules::nonce_of;
use crate::engine::Engine;
use crate::event::BucketResult;
use crate::lifecycle::Lifecycle;
use crate::manifest::Manifest;
use crate::manifest_view::{ManifestRead, ManifestView};
use crate::membership::registry::Registry;
use crate::membership::rules;
use crate::outbox::{Outbox, Purpose};
use crate::random::Random;
use crate::read::rules::may_lease;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::witness::Stamps;
use netsy_api::ids::{LogIndex, Nonce};
use netsy_mutants::{Mutant, is_mutant};

/// A change whose swap has not been sent is cancelled after this long, unless the node is shutting down.
const CHANGE_TIMEOUT: Millis = 5_000;
/// Delay before retrying the manifest read that determines a swap's outcome.
const RETRY: Millis = 300;

/// Manifest changes that were requested and are not in effect yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RequestedChanges {
    pub(crate) quorum: Option<i32>,
    pub(crate) copies_min: Option<usize>,
    pub(crate) elections: Option<Elections>,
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
    elections: Elections,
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
    fn may_swap(&self, old: &Manifest, uploaded: LogIndex, on_new_quorum: Option<LogIndex>) -> bool {
        if is_mutant(Mutant::ChangeSkipsCatchUp) {
            return true;
        }
        if is_mutant(Mutant::QuorumChangeUnchecked) && self.new.voters == old.voters {
            return true;
        }

        let is_all_uploaded = uploaded >= self.target;
        let is_witnessed_part_uploaded = uploaded >= self.upload_target;
        let is_on_new_quorum = on_new_quorum.is_some_and(|index| index >= self.target);
        is_all_uploaded || (is_witnessed_part_uploaded && is_on_new_quorum)
    }

    /// R10 (2): applies [`may_swap`](Self::may_swap) to the tracker's indexes. Without a tracker, nothing is durable.
    fn has_caught_up(&self, old: &Manifest, tracker: Option<&CommitTracker>, config: &Config) -> bool {
        if is_mutant(Mutant::ChangeBeforeReady) && tracker.is_none() {
            return true;
        }
        tracker.is_some_and(|tracker| {
            let on_new_quorum = tracker.quorum_index_of(&VoterConfig::of(&self.new, config));
            self.may_swap(old, tracker.in_object_log(), on_new_quorum)
        })
    }

    /// R10: a swap that was sent may still take effect, even after a read has returned the old manifest.
    fn may_cancel(&self) -> bool {
        self.step == Step::Waiting || is_mutant(Mutant::OldManifestMeansFailed)
    }

    fn swap(&mut self, manifest: &ManifestView, outbox: &mut Outbox) {
        self.step = Step::Swapping;
        let expected = rules::expected_nonce(self.from, manifest.latest());
        outbox.swap_manifest(Purpose::ChangeSwap(self.new.nonce), expected, self.new.clone(), Some(self.elections));
    }

    fn read_outcome(&mut self, outbox: &mut Outbox) {
        self.step = Step::Swapping;
        outbox.call_bucket(Purpose::ChangeRead(self.new.nonce), BucketCall::ReadManifest);
    }
}

impl Primary {
    /// Swaps the manifest once step (2) is complete: the log as of step (1) is durable under the new rule.
    pub(crate) fn advance_change(
        &mut self,
        log: &LocalLog,
        manifest: &ManifestView,
        config: &Config,
        outbox: &mut Outbox,
    ) {
        let bound = self.promised_later_term(log);
        let Some(change) = self.change.as_mut().filter(|change| change.step == Step::Waiting && !bound) else { return };
        if change.has_caught_up(&self.manifest, self.tracker.as_ref(), config) {
            change.swap(manifest, outbox);
        }
    }

    fn change_of(&mut self, nonce: Nonce) -> Option<&mut Change> {
        self.change.as_mut().filter(|change| change.new.nonce == nonce)
    }
}

/// Decides on changes (in `voter_plan`) and starts them. It only reads the log.
pub(crate) struct ChangeHandler<'a> {
    pub(super) primary: &'a mut Primary,
    pub(super) manifest: &'a mut ManifestView,
    pub(super) random: &'a mut Random,
    pub(super) outbox: &'a mut Outbox,
    pub(super) log: &'a LocalLog,
    pub(super) stamps: &'a Stamps,
    pub(super) nodes: &'a Registry,
    pub(super) lifecycle: &'a Lifecycle,
    pub(super) bucket: &'a BucketHealth,
    pub(super) config: &'a Config,
    pub(super) now: Millis,
}

impl ChangeHandler<'_> {
    /// Starts a change, in which `apply` edits a copy of the current manifest. Does nothing if none may start now.
    pub(crate) fn begin(&mut self, apply: impl FnOnce(&mut Manifest)) {
        self.begin_with(self.primary.delegating.elections, apply);
    }

    /// Like [`begin`](Self::begin), and sets who elects.
    pub(super) fn begin_with(&mut self, elections: Elections, apply: impl FnOnce(&mut Manifest)) {
        let fresh_nonce = self.random.nonce();
        let may_change = rules::may_change(self.primary) && !self.primary.promised_later_term(self.log);
        // One at a time, and never after promising a later term (R2).
        if self.primary.change.is_some() || !may_change {
            return;
        }
        // R12: the takeover (R4) has uploaded the log that was kept.
        let mut new = Manifest { kept: None, ..self.primary.manifest.clone() };
        apply(&mut new);
        let delegating = &mut self.primary.delegating;
        let keeps_voters_and_quorums = Delegation::of(&new).matches(&Delegation::of(&self.primary.manifest));
        if elections != delegating.elections || !keeps_voters_and_quorums {
            // R16: such a change needs a complete revocation first. The caller tries again after it.
            if rules::must_revoke(delegating.authority.voters_may_elect()) {
                delegating.wants_revocation = true;
                return;
            }
            if matches!(delegating.authority, Authority::Preparing { .. }) {
                delegating.authority = Authority::Revoked;
            }
        }
        new.config_version = self.primary.manifest.config_version + 1;
        new.nonce = nonce_of(&new, fresh_nonce);
        let target = rules::catch_up_target(self.log.end().last_index, self.primary.committed());
        // R11: unregistered voters need new witnesses, and what they acknowledged must be uploaded before the swap.
        let mut upload_target = LogIndex(0);
        if !rules::witnesses_count(&self.primary.manifest, &new) {
            upload_target = self.primary.stamped.acknowledged;
            self.primary.stamped.revoke();
        }
        self.primary.change = Some(Change {
            new: new.clone(),
            elections,
            from: self.primary.manifest.nonce,
            target,
            upload_target,
            since: self.now,
            step: Step::Waiting,
            flushed: false,
            outcome_was_unknown: false,
        });
        // R9: no read lease is valid during a change.
        if !may_lease(self.primary.change.is_some()) {
            self.primary.lease.invalidate();
        }
        // R10 (1): commits and read confirmations now need a quorum under both the old and the new rule.
        if let (Some(tracker), Some(joint)) = (&mut self.primary.tracker, rules::joint_config(&new, self.config)) {
            tracker.begin_joint(joint);
        }
        self.outbox.report(Report::ChangeBegan);
        self.primary.request_witnesses(self.stamps, self.config, self.outbox);
        self.primary.update_upload_mode(self.outbox);
        // This may swap the manifest at once, but not before the log up to `target` is durable under the new rule.
        self.primary.advance_change(self.log, self.manifest, self.config, self.outbox);
    }
}

impl Engine {
    pub(crate) fn change_handler(&mut self) -> Option<ChangeHandler<'_>> {
        let Self { primary, manifest, random, outbox, log, witness, nodes, lifecycle, bucket, config, now, .. } = self;
        let primary = primary.as_mut()?;
        let stamps = &witness.stamps;
        let now = *now;
        Some(ChangeHandler { primary, manifest, random, outbox, log, stamps, nodes, lifecycle, bucket, config, now })
    }

    pub(crate) fn on_change_swap(&mut self, nonce: Nonce, result: BucketResult) {
        let Some(change) = self.primary.as_mut().and_then(|p| p.change_of(nonce)) else { return };
        if result == BucketResult::Done {
            return self.change_done(nonce);
        }
        // A read determines the outcome. Even `Lost` may be the response to a retry of a swap that succeeded.
        change.outcome_was_unknown |= result == BucketResult::Unknown;
        change.read_outcome(&mut self.outbox);
    }

    /// Handles the read of the manifest that shows whether the swap of the change with `nonce` took effect.
    pub(crate) fn on_change_read(&mut self, nonce: Nonce, read: ManifestRead) {
        let Some(change) = self.primary.as_mut().and_then(|p| p.change_of(nonce)) else { return };
        match read {
            ManifestRead::Found(state) if state.manifest.nonce == nonce => self.change_done(nonce),
            // R10: the swap may still take effect, so it is repeated. Only a mutant cancels here.
            ManifestRead::Found(state) if state.manifest.nonce == change.from => {
                if !change.may_cancel() {
                    change.swap(&self.manifest, &mut self.outbox);
                } else if let Some(mut handler) = self.commit_handler() {
                    handler.cancel_change();
                }
            }
            ManifestRead::Found(state) => {
                // Another write won, so this swap can no longer succeed.
                let stored = state.manifest.clone();
                self.outbox.report(Report::ChangeLost);
                let is_same_term = self.primary.as_ref().is_some_and(|p| p.term == stored.term);
                self.observe_cluster(state);
                if is_same_term && let Some(primary) = self.primary.as_mut().filter(|p| p.term == stored.term) {
                    primary.manifest = stored.clone();
                    self.end_joint(&stored);
                }
            }
            ManifestRead::Absent | ManifestRead::Failed => change.step = Step::ReadAt(self.now + RETRY),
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
            primary.set_elections(change.elections, &mut self.outbox);
            let now = self.now;
            for voter in &change.new.voters {
                primary.voter_heard.entry(voter.clone()).or_insert(now);
            }
        }
        self.observe_cluster(self.manifest.replaced_by(change.new.clone(), change.elections));
        self.end_joint(&change.new);
        if let Some(primary) = &mut self.primary {
            primary.confirm_leaves(&mut self.outbox);
        }
        self.advance_transfer();
        self.advance_shutdown();
    }

    fn end_joint(&mut self, manifest: &Manifest) {
        if let Some(mut handler) = self.commit_handler() {
            handler.end_joint(manifest);
        }
        if let Some(mut handler) = self.read_handler() {
            handler.start_reads();
        }
    }

    /// Plans the next change, and runs the timeouts and retries of the change in progress.
    pub(crate) fn tick_change(&mut self) {
        if let Some(mut handler) = self.change_handler() {
            handler.plan_voters();
        }
        let now = self.now;
        let Some(primary) = &mut self.primary else { return };
        let Some(change) = &mut primary.change else { return };
        match change.step {
            Step::Waiting => {
                // The manifest swap waits until the log up to `target` is durable under the new rule.
                let waited = now.saturating_sub(change.since);
                let is_quorum_late = waited >= self.config.settings.quorum_timeout;
                let needs_upload = change.new.rule().only_object_log() || is_quorum_late;
                if needs_upload && !change.flushed {
                    change.flushed = true;
                    self.outbox.push(Command::Flush(change.target));
                }
                // A stopping node may need the change to give up its vote, and its shutdown has its own time limit.
                if waited < CHANGE_TIMEOUT || self.lifecycle.is_stopping() {
                    primary.advance_change(&self.log, &self.manifest, &self.config, &mut self.outbox);
                } else if let Some(mut handler) = self.commit_handler() {
                    handler.cancel_change();
                }
            }
            // Retry the manifest read that shows whether the swap took effect.
            Step::ReadAt(at) if now >= at => change.read_outcome(&mut self.outbox),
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
            elections: Elections::Bucket,
            from: old.nonce,
            target: LogIndex(10),
            upload_target: LogIndex(4),
            since: 0,
            step: Step::Waiting,
            flushed: false,
            outcome_was_unknown: false,
        };
        let may_swap = |uploaded, copies: Option<u64>| change.may_swap(&old, LogIndex(uploaded), copies.map(LogIndex));
        assert!(may_swap(10, None));
        assert!(may_swap(4, Some(10)));
        assert!(!may_swap(9, Some(9)));
        assert!(!may_swap(3, Some(10)), "what unregistered voters acknowledged is not uploaded yet");
    }
}
