//! A Primary delegates elections to the voters (R15), and revokes that when it needs the bucket alone (R16).

use super::rules::{self, revocations_needed};
use super::{Delegation, DelegationMessage, Delegations, Elections};
use crate::bucket_health::BucketHealth;
use crate::command::Command;
use crate::config::{Config, Millis};
use crate::election::transfer::TransferCause;
use crate::engine::Engine;
use crate::lifecycle::Lifecycle;
use crate::manifest_view::ManifestView;
use crate::outbox::Outbox;
use crate::quorum::Voter;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::{Phase, Primary, Seal};
use netsy_api::destination::Destination;
use netsy_api::ids::{LogIndex, NodeId, Session, Term};
use std::collections::{BTreeMap, BTreeSet};

/// The retry interval of a revocation's requests.
const REVOKE_RETRY: Millis = 200;
/// A serving Primary gives up an incomplete revocation after this long, and delegates again.
const REVOKE_TIMEOUT: Millis = 2_000;
/// A revocation starts only this soon after a response from the bucket. Without the bucket it would stop elections.
const BUCKET_AGE_MAX: Millis = 100;
/// How long a Primary without a quorum waits for the test of a slow bucket, which would break the tie.
const TEST_WAIT: Millis = 4_000;
/// How long the result of a test of the bucket stands.
const TEST_AGE_MAX: Millis = 500;
/// How long a Primary without a quorum waits for a voter that is loading a snapshot. A new term would not help it.
const LOAD_WAIT: Millis = 60_000;

/// What a Primary may do through the bucket alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Authority {
    /// No election by the voters can succeed. The Primary may commit, confirm reads and change the voters.
    #[default]
    Revoked,
    /// It uploads only committed entries, and delegates once `Qc` voters hold its log through this index.
    Preparing { through: LogIndex },
    /// The voters may elect.
    Delegated,
    /// It waits for `Qr` voters to store its revocation.
    Revoking { since: Millis },
}

impl Authority {
    /// Whether the voters may have elected another Primary that the manifest does not show.
    pub(crate) fn voters_may_elect(self) -> bool {
        matches!(self, Self::Delegated | Self::Revoking { .. })
    }
}

/// The driver's latest test of the bucket, which a revocation waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum BucketTest {
    #[default]
    None,
    Running,
    Ended {
        passed: bool,
        at: Millis,
    },
}

/// A Primary's state for R15 and R16.
#[derive(Clone, Debug, Default)]
pub(crate) struct Delegating {
    /// This Primary's disk has stalled, and the voters could elect no successor without a promise on that disk.
    pub(crate) cannot_promise: bool,
    /// The setting in the Primary's manifest.
    pub(crate) elections: Elections,
    pub(crate) authority: Authority,
    /// What each of its records names (R31).
    pub(super) destination: Option<Destination>,
    /// `Qv` voters have stored one of its records with that destination.
    pub(super) is_move_complete: bool,
    /// A revocation is to start once the bucket has responded.
    pub(crate) wants_revocation: bool,
    /// Only an entry of this term is missing for a delegation.
    pub(super) needs_entry: bool,
    /// The nodes that have stored this Primary's newest record.
    stored: BTreeSet<Voter>,
    next_request: Millis,
    bucket_test: BucketTest,
    /// Since when fewer than `Qc` voters have been connected.
    no_quorum_since: Option<Millis>,
    /// The voter that was last directed to load the object log and has not reconnected, and when.
    pub(crate) loading: Option<(Voter, Millis)>,
    /// The last unregistered process of each node that counts without witnesses (R11).
    pub(crate) trusted: BTreeMap<NodeId, Session>,
}

impl Delegating {
    /// For a new Primary. It must assume that a predecessor's delegation is still in force.
    pub(crate) fn new(elections: Elections, destination: Option<Destination>) -> Self {
        let authority = if elections == Elections::Voters { Authority::Delegated } else { Authority::Revoked };
        Self { elections, authority, destination, ..Self::default() }
    }
}

impl Primary {
    /// The voters whose stream is live, and this node if it is a voter.
    fn connected_voters(&self, now: Millis, config: &Config) -> usize {
        let live = self.streams.values().filter(|r| now.saturating_sub(r.last_heard) <= config.heartbeat_timeout());
        let processes = live.map(|replica| &replica.process).chain([&config.me]);
        processes.filter(|process| self.manifest.is_voter(&process.voter())).count()
    }

    /// Applies a change of the setting. A trusted process then has to reconnect, and needs witnesses again (R11).
    pub(crate) fn set_elections(&mut self, elections: Elections, outbox: &mut Outbox) {
        self.delegating.elections = elections;
        if elections == Elections::Bucket {
            let trusted = std::mem::take(&mut self.delegating.trusted);
            for (stream, _) in
                self.streams.extract_if(.., |_, r| trusted.get(&r.process.node_id) == Some(&r.process.session))
            {
                outbox.push(Command::CloseStream(stream));
            }
        }
    }

    pub(super) fn has_connected_quorum(&self, now: Millis, config: &Config) -> bool {
        self.manifest.rule().commit.is_some_and(|quorum| self.connected_voters(now, config) >= quorum)
    }
}

/// Moves a Primary between the states of [`Authority`]. Of the log, it writes only the record.
struct AuthorityHandler<'a> {
    primary: &'a mut Primary,
    delegations: &'a mut Delegations,
    log: &'a mut LocalLog,
    manifest: &'a mut ManifestView,
    outbox: &'a mut Outbox,
    lifecycle: &'a Lifecycle,
    bucket: &'a BucketHealth,
    config: &'a Config,
    now: Millis,
}

impl AuthorityHandler<'_> {
    /// Delegates elections once the conditions of R15 hold, and revokes that if the bucket must break a tie (R16).
    fn tick(&mut self) {
        let now = self.now;
        let has_quorum = self.primary.has_connected_quorum(self.now, self.config);
        let delegating = &mut self.primary.delegating;
        delegating.no_quorum_since = if has_quorum { None } else { delegating.no_quorum_since.or(Some(now)) };
        let may_delegate = has_quorum && self.may_delegate();
        self.primary.delegating.needs_entry = may_delegate && !self.has_own_entry();
        match self.primary.delegating.authority {
            // `finish_preparing` delegates only once a quorum has the log up to `through`, which may be a later tick.
            Authority::Revoked if may_delegate && self.has_own_entry() => {
                self.primary.delegating.authority = Authority::Preparing { through: self.log.end().last_index };
                self.finish_preparing();
            }
            Authority::Preparing { .. } if may_delegate => self.finish_preparing(),
            Authority::Preparing { .. } => self.primary.delegating.authority = Authority::Revoked,
            // The voters elected this Primary. Its own record supersedes any incomplete revocation of an earlier term.
            Authority::Delegated if self.primary.serves() && self.delegations.record.term < self.primary.term => {
                self.outbox.local(self.log.led(self.config.me.session, self.primary.term));
                self.delegate();
            }
            Authority::Delegated if self.primary.serves() && self.needs_tie_break() => self.request_revocation(),
            // The revocation did not complete in time, so a new delegation supersedes it.
            Authority::Revoking { since } if self.primary.serves() && now >= since + REVOKE_TIMEOUT => self.delegate(),
            _ => {}
        }
        if now >= self.primary.delegating.next_request {
            self.send_record();
        }
    }

    /// R15: the conditions of a delegation, other than those on the log.
    fn may_delegate(&self) -> bool {
        self.primary.delegating.elections == Elections::Voters
            && self.primary.phase == Phase::Ready
            && self.primary.manifest.kept.is_none()
            && rules::voters_are_settled(self.primary.change.is_some())
            && !self.primary.late
            && !self.primary.delegating.cannot_promise
            && self.lifecycle.transfer.is_none()
            && !self.lifecycle.writes_paused()
    }

    /// R15: a delegation needs a log that ends in an entry of this Primary's term, or that has always been empty.
    fn has_own_entry(&self) -> bool {
        let was_recovered = self.primary.manifest.recovered.is_some();
        rules::has_own_entry(self.log.end(), self.primary.term, was_recovered)
    }

    fn finish_preparing(&mut self) {
        let Authority::Preparing { through } = self.primary.delegating.authority else { return };
        let on_quorum = self.primary.tracker.as_ref().and_then(|tracker| tracker.quorum_index());
        if rules::is_prepared(on_quorum, through) {
            self.delegate();
        }
    }

    fn delegate(&mut self) {
        self.issue(Authority::Delegated, Some(Delegation::of(&self.primary.manifest)));
    }

    fn revoke(&mut self) {
        self.issue(Authority::Revoking { since: self.now }, None);
    }

    fn issue(&mut self, authority: Authority, delegation: Option<Delegation>) {
        let delegating = &mut self.primary.delegating;
        delegating.authority = authority;
        delegating.wants_revocation = false;
        delegating.stored.clear();
        let destination = delegating.destination.clone();
        self.delegations.issue(self.primary.term, delegation, destination, self.log, self.outbox);
        self.send_record();
    }

    /// Sends the record to the voters and replicas that have not stored it.
    fn send_record(&mut self) {
        // The responses also show which voter could upload instead of this one.
        let asks_all = self.is_cut_off();
        let Primary { term, delegating, manifest, streams, .. } = &mut *self.primary;
        let is_revoking = matches!(delegating.authority, Authority::Revoking { .. });
        delegating.next_request =
            self.now + if is_revoking { REVOKE_RETRY } else { self.config.settings.heartbeat_interval };
        if self.delegations.record.term != *term {
            return;
        }
        let replicas = streams.values().map(|replica| replica.process.voter());
        let all: BTreeSet<Voter> = manifest.voters.iter().cloned().chain(replicas).collect();
        delegating.stored.retain(|voter| all.contains(voter) && !asks_all);
        for voter in all.difference(&delegating.stored) {
            self.outbox.send(&voter.node_id, DelegationMessage::Store(self.delegations.record.clone()));
        }
    }

    /// Whether this Primary has delegated, and should yield to a voter that can upload.
    fn is_cut_off(&self) -> bool {
        let delegating = &self.primary.delegating;
        if delegating.authority != Authority::Delegated || self.delegations.can_fill_destination(self.manifest) {
            return false;
        }

        let has_left_bucket = delegating.is_move_complete && !self.is_at_destination();
        has_left_bucket || self.bucket.is_unreachable(self.now)
    }

    /// R31: whether this Primary's bucket is the one that its records name.
    fn is_at_destination(&self) -> bool {
        self.manifest.moves() >= Destination::moves(self.primary.delegating.destination.as_ref())
    }

    /// Whether the commit quorum is missing or late, and fewer voters suffice to revoke. The bucket then breaks the tie.
    fn needs_tie_break(&self) -> bool {
        let rule = self.primary.manifest.rule();
        let timeout = self.config.settings.quorum_timeout;
        let is_missing = self.primary.delegating.no_quorum_since.is_some_and(|since| self.now >= since + timeout);
        let is_late = self.primary.is_overdue(self.now, timeout) || self.primary.delegating.cannot_promise;
        Some(revocations_needed(rule)) < rule.commit && (is_missing || is_late)
    }

    /// Revokes if that is likely to complete and to be of use. The caller repeats the request while it needs one.
    fn request_revocation(&mut self) {
        self.primary.delegating.wants_revocation = false;
        let needed = revocations_needed(self.primary.manifest.rule());
        if self.primary.delegating.authority != Authority::Delegated
            || !rules::may_revoke_in(self.is_at_destination())
            || self.primary.seal != Seal::Valid
            || self.primary.uploads_failing_since.is_some()
            || self.bucket.is_failing()
            || self.lifecycle.transfer.is_some()
            || self.primary.connected_voters(self.now, self.config) < needed
            || !self.has_passed_bucket_test()
        {
            return;
        }
        if self.bucket.age(self.now).is_some_and(|age| age <= BUCKET_AGE_MAX) {
            return self.revoke();
        }
        self.primary.delegating.wants_revocation = true;
        self.manifest.refresh(self.now, self.outbox);
    }

    /// Starts a test unless there is a recent result. A store can serve reads while it refuses every write.
    fn has_passed_bucket_test(&mut self) -> bool {
        match self.primary.delegating.bucket_test {
            _ if !rules::needs_bucket_test() => true,
            BucketTest::Ended { passed, at } if self.now <= at + TEST_AGE_MAX => passed,
            BucketTest::Running => false,
            BucketTest::None | BucketTest::Ended { .. } => {
                self.primary.delegating.bucket_test = BucketTest::Running;
                self.outbox.test_bucket(self.primary.term);
                false
            }
        }
    }

    /// How many voters have stored this Primary's newest record.
    fn stored_copies(&self) -> usize {
        let Primary { delegating, manifest, .. } = &*self.primary;
        manifest.voters.iter().filter(|voter| delegating.stored.contains(voter)).count()
    }

    /// R31: notes when a move becomes complete.
    fn finish_move(&mut self) {
        let needed = rules::move_copies_needed(self.primary.manifest.rule());
        self.primary.delegating.is_move_complete |= self.stored_copies() >= needed;
    }

    /// R16: returns true if the revocation has just become complete.
    fn finish_revocation(&mut self) -> bool {
        let stored = self.stored_copies();
        let Primary { delegating, manifest, .. } = &mut *self.primary;
        let is_complete =
            matches!(delegating.authority, Authority::Revoking { .. }) && stored >= revocations_needed(manifest.rule());
        if is_complete {
            delegating.authority = Authority::Revoked;
        }
        is_complete
    }

    /// Raft's CheckQuorum: a Primary that can neither commit nor revoke gives up, so that its clients go elsewhere.
    fn has_lost_quorum(&mut self) -> bool {
        let Delegating { authority, no_quorum_since: Some(since), .. } = self.primary.delegating else { return false };
        if !authority.voters_may_elect() || !self.primary.replicates() {
            return false;
        }
        // These entries may be on no other disk that survives.
        self.outbox.push(Command::Flush(self.primary.committed()));
        let is_testing = self.primary.delegating.bucket_test == BucketTest::Running && self.needs_tie_break();
        let patience = self.config.settings.quorum_timeout + if is_testing { TEST_WAIT } else { 0 };
        self.now >= since + self.config.heartbeat_timeout() + patience
            && self.primary.delegating.loading.as_ref().is_none_or(|(_, at)| self.now >= at + LOAD_WAIT)
    }
}

impl Engine {
    /// `None` unless this process is a Primary that has promised no later term.
    fn authority_handler(&mut self) -> Option<AuthorityHandler<'_>> {
        let Self { primary, delegations, log, manifest, outbox, lifecycle, bucket, config, now, .. } = self;
        let primary = primary.as_mut().filter(|primary| !primary.promised_later_term(log))?;
        Some(AuthorityHandler { primary, delegations, log, manifest, outbox, lifecycle, bucket, config, now: *now })
    }

    pub(crate) fn tick_authority(&mut self) {
        let Some(mut handler) = self.authority_handler() else { return };
        if handler.primary.delegating.elections == Elections::Bucket && handler.delegations.record.number == 0 {
            return;
        }
        handler.tick();
        if handler.has_lost_quorum() {
            self.step_down();
        }
    }

    /// R31: issues a delegation that names a new `destination`.
    pub(super) fn delegate_with(&mut self, destination: Destination) {
        let Some(mut handler) = self.authority_handler() else { return };
        handler.primary.delegating.destination = Some(destination);
        handler.primary.delegating.is_move_complete = false;
        handler.delegate();
    }

    /// Starts the revocation that a change or a tie-break is waiting for, if the bucket has responded.
    pub(crate) fn revoke_if_wanted(&mut self) {
        if let Some(mut handler) = self.authority_handler().filter(|h| h.primary.delegating.wants_revocation) {
            handler.request_revocation();
        }
    }

    pub(crate) fn on_bucket_tested(&mut self, term: Term, passed: bool) {
        let Some(primary) = self.primary.as_mut().filter(|primary| primary.term == term) else { return };
        primary.delegating.bucket_test = BucketTest::Ended { passed, at: self.now };
        if passed {
            // Whatever needed the revocation requests it again.
            primary.next_plan = self.now;
            self.bucket.record_write(self.now);
            self.tick();
        }
    }

    pub(crate) fn on_bucket_ahead(&mut self, term: Term) {
        if self.primary.as_ref().is_some_and(|primary| primary.term == term) {
            self.abandon_delegation();
        }
    }

    /// R16: a Primary that the Elector chose revokes between its seal and the upload of its tail.
    pub(crate) fn revoke_after_seal(&mut self) {
        let Some(mut handler) = self.authority_handler() else { return };
        if !matches!(handler.primary.phase, Phase::Tail { .. })
            || handler.primary.delegating.authority != Authority::Delegated
        {
            return;
        }
        if !rules::revokes_after_seal() {
            handler.primary.delegating.authority = Authority::Revoked;
            return;
        }
        handler.revoke();
        handler.finish_revocation();
    }

    pub(super) fn on_record_stored(&mut self, voter: Voter, reaches_bucket: bool) {
        let Some(mut handler) = self.authority_handler().filter(|h| h.delegations.record.term == h.primary.term) else {
            return;
        };
        handler.primary.delegating.stored.insert(voter.clone());
        handler.finish_move();
        let is_cut_off = handler.is_cut_off();
        if handler.finish_revocation() {
            self.on_revoked();
        } else if is_cut_off && reaches_bucket && !self.lifecycle.is_stepping_down() {
            self.start_transfer(Some(&voter.node_id), TransferCause::Automatic);
        }
    }

    /// Continues whatever needed the revocation, before the next tick can delegate again.
    fn on_revoked(&mut self) {
        self.advance_after_tail_upload();
        self.tick_primary();
        if let Some(mut handler) = self.change_handler() {
            handler.plan_now();
        }
        self.advance_shutdown();
    }

    /// The object log has entries that this Primary lacks, so a voter's disk has lost writes. Only an election through
    /// the bucket adopts them (R4). During a move there may be no bucket that can elect, so the delegation stays.
    pub(crate) fn abandon_delegation(&mut self) {
        if let Some(mut handler) = self.authority_handler().filter(AuthorityHandler::is_at_destination) {
            handler.revoke();
        }
        self.step_down();
    }
}
