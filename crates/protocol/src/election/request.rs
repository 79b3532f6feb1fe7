//! A Primary's request for an election through the bucket (section 4): when it is sent, and when it is granted.

use super::candidates::Candidates;
use super::failover::{ElectionRequest, Failover};
use super::health::BUCKET_TIMEOUT;
use super::lock::Lock;
use super::{INCOMPLETE_REASON, rules};
use crate::bucket_health::BucketHealth;
use crate::command::Command;
use crate::config::{Config, Millis};
use crate::delegation::Elections;
use crate::engine::Engine;
use crate::manifest::Manifest;
use crate::message::{Message, TransferReason};
use crate::outbox::Outbox;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use netsy_api::ids::{NodeId, Term};
use netsy_mutants::{Mutant, is_mutant};

/// A Primary that needs its uploads to take over or to commit requests a transfer once they have failed for this long,
/// even if its other requests succeed.
const UPLOAD_FAILURE_TIMEOUT: Millis = 10_000;

impl Primary {
    /// Requests an election if this Primary is blocked by a later promise or cannot reach object storage (section 4).
    pub(crate) fn request_transfer_if_needed(
        &mut self,
        now: Millis,
        lock: &Lock,
        log: &LocalLog,
        bucket: &BucketHealth,
        config: &Config,
        outbox: &mut Outbox,
    ) {
        let Some(elector) = lock.elector() else { return };
        if now < self.next_transfer_request {
            return;
        }

        // An incomplete election leaves nodes with a promise that keeps them from taking part in this term.
        let interval = config.settings.heartbeat_interval;
        let peer_keeps_refusing = self.refused.is_some_and(|(since, _)| now.saturating_sub(since) >= interval);
        let is_blocked = self.promised_later_term(log) || peer_keeps_refusing;

        // A late quorum may mean that voters are missing. An election could then fail, and its promises would block
        // this Primary without electing a successor.
        let quorum_is_late = self.late;
        let yields_for_bucket = self.has_lost_bucket(now, bucket) && !quorum_is_late;

        let Some(reason) = rules::transfer_reason(is_blocked, yields_for_bucket) else { return };
        self.next_transfer_request = now + interval;
        outbox.send(elector, Message::HandOver { term: self.term, to: None, reason });
    }

    /// R33: requests an election if this Primary-elect cannot upload its seal or its tail, although the Elector sees its
    /// other requests succeed.
    pub(super) fn request_relief_if_stalled(&mut self, now: Millis, lock: &Lock, config: &Config, outbox: &mut Outbox) {
        let Some(elector) = lock.elector() else { return };
        if now < self.next_transfer_request || !self.has_stalled_takeover(now) {
            return;
        }

        self.next_transfer_request = now + config.settings.heartbeat_interval;
        let reason = TransferReason::BucketUnreachable;
        outbox.send(elector, Message::HandOver { term: self.term, to: None, reason });
    }

    fn has_stalled_takeover(&self, now: Millis) -> bool {
        if is_mutant(Mutant::StalledTakeoverKept) {
            return false;
        }
        !self.replicates() && self.uploads_failing_since.is_some_and(|since| now >= since + UPLOAD_FAILURE_TIMEOUT)
    }

    /// Whether this Primary's requests to object storage have failed for so long that another node should lead.
    fn has_lost_bucket(&self, now: Millis, bucket: &BucketHealth) -> bool {
        let has_lasted = |since: Option<Millis>, period| since.is_some_and(|at| now.saturating_sub(at) >= period);

        let only_uploads_commit = self.tracker.as_ref().is_some_and(|tracker| tracker.only_object_log());
        if only_uploads_commit {
            let all_requests_fail = has_lasted(bucket.failing_since(), BUCKET_TIMEOUT);
            let uploads_fail = has_lasted(self.uploads_failing_since, UPLOAD_FAILURE_TIMEOUT);
            // The store's client retries for seconds before it reports a failure, and writes wait from the first attempt.
            let has_failure = self.uploads_failing_since.is_some() || bucket.are_writes_in_doubt();
            let is_write_stuck = has_failure && self.is_overdue(now, UPLOAD_FAILURE_TIMEOUT);
            return all_requests_fail || uploads_fail || is_write_stuck;
        }

        // A quorum commits the writes, so only requests other than uploads count: a successor would have to upload the
        // same entries before it serves, and might fail too.
        has_lasted(bucket.calls_failing_since(), BUCKET_TIMEOUT)
    }
}

impl Engine {
    /// Handles a request for an election from the Primary of `term`, which prefers `to` as its successor.
    ///
    /// This node should be able to write the manifest. Otherwise the promises would block the Primary without electing
    /// a successor. Ignoring a request is harmless, because the Primary repeats it.
    pub(crate) fn on_transfer_request(&mut self, from: NodeId, term: Term, to: Option<NodeId>, reason: TransferReason) {
        // A successor may elect itself without the lock, as two Electors are safe. That saves it
        // a read of the new manifest. An unregistered process may not use the bucket.
        let is_successor = reason == TransferReason::Planned && to.as_ref() == Some(&self.config.me.node_id);
        let elects_itself = is_successor && !self.witness.unregistered;
        let is_elector = self.failover.lock.held;
        let may_elect = is_elector || elects_itself;
        let is_about_to_exit = self.lifecycle.is_finishing();
        if !may_elect || self.failover.election.is_some() || is_about_to_exit {
            return;
        }

        // The Elector of a steady cluster rarely renews its lock. Once disturbed, it renews the lock before the Primary
        // repeats the request.
        let is_recent_write_expected = is_elector && !self.steadiness.is_steady(self.now);
        self.steadiness.disturb(self.now);

        let Some(manifest) = self.manifest.latest() else { return };
        if manifest.term < term {
            return self.manifest.refresh_for(self.now, term, &mut self.outbox);
        }
        let is_from_current_primary = manifest.term == term && manifest.primary.node_id == from;
        if !is_from_current_primary {
            return;
        }

        let wrote_recently = self.bucket.wrote_recently(self.now);
        match reason {
            TransferReason::Planned => {
                // A successor that had nothing to write is trusted unless its requests to the bucket fail.
                let is_presumed_writable = elects_itself && !is_recent_write_expected && !self.bucket.is_failing();
                if !wrote_recently && !is_presumed_writable {
                    return;
                }

                self.election_handler().start("the Primary is transferring leadership", to, Some(from));
                if elects_itself {
                    // Listing the object log during the election shortens the takeover.
                    self.outbox.push(Command::ListAhead);
                }
            }
            // The Primary may still be serving with its quorum during a bucket outage.
            TransferReason::Refused if self.manifest.elections() == Elections::Voters => self.elect_after_renewal(term),
            // `Refused` means that a promise of a later term blocks the Primary, which may be elected again.
            TransferReason::Refused => self.election_handler().start(INCOMPLETE_REASON, None, None),
            TransferReason::BucketUnreachable => {
                let has_better_node = self.has_relief_for(&from, manifest);
                // After an outage for all nodes, the bucket may respond here just before it responds to the Primary.
                // This node's own failed uploads do not count as an outage, because it may be that Primary.
                let had_recent_outage = !self.bucket.is_stable(self.now);
                if has_better_node && wrote_recently && !had_recent_outage {
                    self.failover.peers.record_failed_uploader(from.clone(), self.now);
                    self.election_handler().start("the Primary cannot reach object storage", None, Some(from));
                }
            }
        }
    }

    /// R33: whether a node other than `primary` may lead, and has had a recent response from object storage. A peer must
    /// have reported that lately.
    fn has_relief_for(&self, primary: &NodeId, manifest: &Manifest) -> bool {
        let candidates = Candidates { manifest, nodes: &self.nodes };
        let own_report = self.my_report();
        let reports = self.failover.peers.fresh_reports(self.now, self.config.heartbeat_timeout());
        reports.chain([&own_report]).any(|report| {
            let reaches_bucket = report.bucket_age.is_some_and(|age| age <= BUCKET_TIMEOUT);
            report.process.node_id != *primary && reaches_bucket && candidates.may_relieve(&report.process.voter())
        })
    }

    /// Holds the request of the Primary of `term` for an election until a renewal of the elector lock has shown that
    /// this node can write to the bucket. A repeated request only keeps the pending request from expiring.
    fn elect_after_renewal(&mut self, term: Term) {
        if let Some(pending) = &mut self.failover.election_request
            && pending.term == term
        {
            pending.repeated_at = self.now;
            return;
        }

        self.failover.election_request = Some(ElectionRequest { term, since: self.now, repeated_at: self.now });
        self.lock_handler().renew();
    }

    /// Starts the election that the Primary requested, once a renewal of the elector lock after the request has shown
    /// that this node can write to the bucket.
    pub(super) fn start_requested_election(&mut self) {
        let Failover { election_request, lock, election, .. } = &mut self.failover;
        let Some(ElectionRequest { term, since, repeated_at }) = *election_request else { return };

        let is_current_term = self.manifest.latest().is_some_and(|manifest| manifest.term == term);
        let is_still_requested = self.now.saturating_sub(repeated_at) <= self.config.heartbeat_timeout();
        let is_about_to_exit = self.lifecycle.is_finishing();
        let may_elect = lock.held && election.is_none() && !is_about_to_exit;
        if !is_current_term || !is_still_requested || !may_elect {
            *election_request = None;
            return;
        }

        if lock.written_since(since) {
            *election_request = None;
            self.election_handler().start(INCOMPLETE_REASON, None, None);
        }
    }

    /// Handles a peer's report that `term` is promised or, if `exists`, already in the manifest.
    pub(crate) fn on_higher_term(&mut self, term: Term, exists: bool) {
        self.delegations.observe_term(term);

        if let Some(primary) = &mut self.primary
            && primary.term < term
        {
            if exists {
                // Further uploads would race with the seal by which the successor fences this Primary.
                primary.uploads_paused_until = rules::upload_pause_end(self.now);
                self.manifest.refresh_for(self.now, term, &mut self.outbox);
            } else {
                // Unlike in Raft, a peer's promise deposes nobody. This Primary later requests an election.
                primary.on_refused(self.now, term);
                self.manifest.refresh(self.now, &mut self.outbox);
            }
            return;
        }

        let is_new_term = self.replica.target.as_ref().is_none_or(|(followed_term, _)| *followed_term < term);
        if exists && is_new_term {
            self.manifest.refresh_for(self.now, term, &mut self.outbox);
        }
    }
}
