//! The elector lock, whose holder monitors the nodes and runs elections (section 4). Two concurrent Electors are safe.

mod claim;

use crate::command::{BucketCall, Report};
use crate::config::{Config, Millis};
use crate::election::failover::Failover;
use crate::election::steady::Steadiness;
use crate::engine::Engine;
use crate::event::BucketResult;
use crate::lifecycle::Lifecycle;
use crate::manifest::{ElectorLock, ProcessId};
use crate::manifest_view::ManifestView;
use crate::membership::registry::Registry;
use crate::message::{ElectorHeartbeat, Message};
use crate::outbox::{Outbox, Purpose};
use crate::random::Random;
use crate::replication::replica::Replica;
use claim::Claim;
use netsy_api::ids::{NodeId, Nonce, Session};
use std::collections::BTreeSet;

/// The lock's renewal interval. Google Cloud Storage allows one write per second to an object. This interval plus a
/// request's latency must stay below [`LOCK_STALE_AFTER`].
const RENEW: Millis = 1_100;
/// How much later a steady cluster renews the lock, and other nodes read it.
const STEADY_DELAY: Millis = 300_000;
/// How often a steady holder without peers reads the lock, to notice a challenge.
const READ_ALONE: Millis = 1_000;
/// Time for the holder to renew the lock once it has read a challenge, and for the challenger to read the renewal.
const CHALLENGE_RESPONSE: Millis = 1_500;
/// Minimum spacing of writes to one object on Google Cloud Storage and Cloudflare R2.
const WRITE_INTERVAL: Millis = 1_000;
/// How often other nodes read the lock. They use `READ_MISSED` while the holder appears to be gone.
const READ: Millis = 2_000;
const READ_MISSED: Millis = 300;
/// The only other node may take the lock once its counter has not advanced for this long.
const LOCK_STALE_AFTER: Millis = 2_000;
/// Delay before a node that does not hold the lock retries a swap that was rejected or had no response.
const TAKE_RETRY: Millis = 300;

/// A heartbeat that this node received from an Elector.
#[derive(Clone, Debug)]
struct Heartbeat {
    elector: ProcessId,
    /// The lock's counter, which every renewal and takeover increments.
    counter: u64,
    received_at: Millis,
}

/// This node's view of the lock.
#[derive(Clone, Debug)]
pub(crate) struct Lock {
    /// This process believes that it holds the lock.
    pub(crate) held: bool,
    /// The lock as this node last read or wrote it.
    known: Option<ElectorLock>,
    absent: bool,
    /// When a change of the counter or the holder was last seen.
    changed_at: Millis,
    read_at: Millis,
    next_read: Millis,
    next_renew: Millis,
    swap_sent: Millis,
    /// The nonce that the last swap tried to write.
    swap_nonce: Option<Nonce>,
    /// A swap succeeded while a read was in flight, so that read may be stale.
    read_is_stale: bool,
    /// No takeover or challenge is attempted before this time.
    next_claim: Millis,
    /// When the last renewal that succeeded was sent.
    renewal_sent: Option<Millis>,
    /// When a response last showed that renewal to be in the bucket.
    confirmed_at: Millis,
    next_beat: Millis,
    last_heartbeat: Option<Heartbeat>,
    resigned: Option<Session>,
    /// Since when the holder has appeared to be gone.
    missed_since: Option<Millis>,
    /// When this node last challenged the holder: it rewrote the lock unchanged but for the nonce.
    challenged_at: Option<Millis>,
    query: u64,
    query_at: Millis,
    /// The peers that agree that the holder is gone.
    missed_by: BTreeSet<NodeId>,
    pub(crate) held_since: Millis,
}

impl Lock {
    pub(crate) fn new(now: Millis) -> Self {
        Self {
            held: false,
            known: None,
            absent: false,
            changed_at: now,
            read_at: now,
            next_read: now,
            next_renew: now,
            swap_sent: now,
            swap_nonce: None,
            read_is_stale: false,
            next_claim: now,
            renewal_sent: None,
            confirmed_at: now,
            next_beat: now,
            last_heartbeat: None,
            resigned: None,
            missed_since: None,
            challenged_at: None,
            query: 0,
            query_at: 0,
            missed_by: BTreeSet::new(),
            held_since: now,
        }
    }

    /// Whether a write of the lock succeeded at or after `time`, which shows that this node can write to the bucket.
    /// The write that acquired the lock counts. A write sent long before `time` does not: its response may be stale.
    pub(crate) fn written_since(&self, time: Millis) -> bool {
        let was_sent_recently = self.renewal_sent.is_some_and(|sent| sent + LOCK_STALE_AFTER >= time);
        self.confirmed_at >= time && was_sent_recently
    }

    /// The Elector's node, according to the lock or the last heartbeat. The greater renewal counter is the newer.
    pub(crate) fn elector(&self) -> Option<&NodeId> {
        match (&self.known, &self.last_heartbeat) {
            (Some(lock), Some(heartbeat)) if heartbeat.counter > lock.counter => Some(&heartbeat.elector.node_id),
            (Some(lock), _) => Some(&lock.node_id),
            (None, Some(heartbeat)) => Some(&heartbeat.elector.node_id),
            (None, None) => None,
        }
    }

    /// The last heartbeat, if the Elector with `session` sent it.
    fn heartbeat_from(&self, session: Session) -> Option<&Heartbeat> {
        self.last_heartbeat.as_ref().filter(|heartbeat| heartbeat.elector.session == session)
    }

    /// Forgets the evidence that the holder is gone.
    fn clear_suspicion_of_holder(&mut self) {
        self.missed_since = None;
        self.missed_by.clear();
    }
}

impl Failover {
    /// Whether there is an Elector to receive a leadership transfer request.
    pub(crate) fn has_elector(&self, now: Millis, config: &Config) -> bool {
        if self.lock.held {
            return true;
        }

        let Some(heartbeat) = &self.lock.last_heartbeat else { return false };
        let is_fresh = now.saturating_sub(heartbeat.received_at) <= config.heartbeat_timeout();
        is_fresh && !self.peers.is_down(&heartbeat.elector.node_id)
    }
}

/// What a read of the lock showed.
enum LockState {
    Held,
    NotHeld,
    /// Another process has become the Elector.
    NewHolder,
    Unknown,
}

/// Takes, renews and gives up the lock, and exchanges the Elector's heartbeats. It has no access to the log.
pub(crate) struct LockHandler<'a> {
    failover: &'a mut Failover,
    steadiness: &'a mut Steadiness,
    nodes: &'a mut Registry,
    manifest: &'a mut ManifestView,
    random: &'a mut Random,
    outbox: &'a mut Outbox,
    lifecycle: &'a Lifecycle,
    replica: &'a Replica,
    config: &'a Config,
    now: Millis,
}

impl LockHandler<'_> {
    /// Maintains the elector lock if this node holds it, and otherwise monitors the holder.
    pub(crate) fn tick(&mut self) {
        if self.failover.lock.held {
            self.tick_as_holder();
        } else {
            self.read_if_due();
            self.claim_if_due();
        }
    }

    /// Renews the lock and sends the Elector's heartbeats, each when it is due.
    fn tick_as_holder(&mut self) {
        let now = self.now;
        let has_expired = now.saturating_sub(self.failover.lock.confirmed_at) > self.config.settings.leader_timeout;
        if has_expired {
            return self.failover.lose_lock(self.outbox);
        }

        // A holder that is about to exit resigns once its election is over. Nodes that miss the resignation notice the
        // lack of heartbeats.
        let has_resigned = self.lifecycle.is_finishing() && self.failover.election.is_none();
        if has_resigned {
            return;
        }

        // While all is well (steady), the holder renews rarely, and reads the lock instead to notice a challenge.
        let is_steady = self.steadiness.is_steady(now);
        let delay = if is_steady { STEADY_DELAY } else { 0 };
        let awaits_steady_read = is_steady && self.is_reading();
        if !self.is_swapping() && !awaits_steady_read {
            if now >= self.failover.lock.next_renew + delay {
                self.swap_lock();
            } else if is_steady && now >= self.failover.lock.next_read {
                let is_alone = self.nodes.running().count() <= 1;
                self.failover.lock.next_read = now + self.holder_read_interval(is_alone);
                self.outbox.call_bucket(Purpose::LockRead, BucketCall::ReadLock);
            }
        }

        if now >= self.failover.lock.next_beat {
            self.send_heartbeats();
        }
    }

    /// Reads the lock periodically, on a node that does not hold the lock.
    fn read_if_due(&mut self) {
        // While all is well (steady), reads are rare. But a takeover swaps from the known lock, so a renewal that a
        // heartbeat reports is read even then.
        let state = &self.failover.lock;
        let knows_last_renewal = match (&state.known, &state.last_heartbeat) {
            (Some(lock), Some(heartbeat)) => lock.counter == heartbeat.counter,
            _ => false,
        };
        let delay = if knows_last_renewal && self.steadiness.is_steady(self.now) { STEADY_DELAY } else { 0 };
        if self.now < state.next_read + delay || self.is_reading() {
            return;
        }

        let lacks_holder = state.missed_since.is_some() || state.known.is_none();
        let interval = if lacks_holder { READ_MISSED } else { READ };
        self.failover.lock.next_read = self.now + interval;
        self.outbox.call_bucket(Purpose::LockRead, BucketCall::ReadLock);
    }

    /// Takes the lock, or challenges its holder, if the holder appears to be gone.
    fn claim_if_due(&mut self) {
        if self.is_swapping() {
            return;
        }

        // Deciding also queries the peers, which continues during the backoff after a failed write.
        let claim = self.claim_on_lock();
        let is_backing_off = self.now < self.failover.lock.next_claim;
        if is_backing_off {
            return;
        }

        match claim {
            Claim::Take => self.swap_lock(),
            Claim::Challenge(lock) => {
                // A holder that is alive notices the new nonce, and responds by renewing the lock.
                let nonce = self.random.nonce();
                self.write_lock(ElectorLock { nonce, ..lock });
            }
            Claim::None => {}
        }
    }

    fn is_reading(&self) -> bool {
        self.outbox.in_flight(|purpose| matches!(purpose, Purpose::LockRead))
    }

    fn is_swapping(&self) -> bool {
        self.outbox.in_flight(|purpose| matches!(purpose, Purpose::LockSwap(_)))
    }

    /// How often the holder in a steady cluster reads the lock, to notice a challenge.
    fn holder_read_interval(&self, is_alone: bool) -> Millis {
        // A node that joins a lone holder is the only other node, and so may take the lock after a short timeout.
        if is_alone {
            return READ_ALONE;
        }

        // The holder reads often enough that a challenge does not delay a takeover after `leader_timeout`.
        let timeout = self.config.settings.leader_timeout;
        let challenge_duration = LOCK_STALE_AFTER + CHALLENGE_RESPONSE + 2 * READ_MISSED;
        let longest = timeout.saturating_sub(challenge_duration).min(timeout / 2);
        longest.max(READ_ALONE)
    }

    /// Takes or renews the lock, by writing this process as its holder with the next counter.
    fn swap_lock(&mut self) {
        self.failover.lock.swap_sent = self.now;
        self.failover.lock.next_renew = self.now + RENEW;

        let lock = ElectorLock {
            node_id: self.config.me.node_id.clone(),
            session: self.config.me.session,
            address: self.config.address.clone(),
            counter: self.failover.lock.known.as_ref().map_or(0, |lock| lock.counter) + 1,
            nonce: self.random.nonce(),
        };
        self.failover.lock.swap_nonce = Some(lock.nonce);
        self.write_lock(lock);
    }

    /// Sends a compare-and-swap from the known lock to `lock`. If no lock is known, the write is create-only.
    fn write_lock(&mut self, lock: ElectorLock) {
        let expected = self.failover.lock.known.as_ref().map(|lock| lock.nonce);
        let what = BucketCall::SwapLock { expected, lock: Box::new(lock.clone()) };
        self.outbox.call_bucket(Purpose::LockSwap(Box::new(lock)), what);
    }

    /// Renews the lock now, unless a renewal has just succeeded. The Elector must show in this way that it can write to
    /// the bucket before it deposes a Primary (section 4).
    pub(crate) fn renew(&mut self) {
        self.steadiness.disturb(self.now);
        if !self.failover.lock.written_since(self.now) {
            self.failover.lock.next_renew = self.now;
            self.tick();
        }
    }

    /// Handles the result of the compare-and-swap that wrote `lock`. Returns whether it took or renewed the lock.
    fn on_swap(&mut self, lock: ElectorLock, result: BucketResult) -> bool {
        if result != BucketResult::Done {
            self.on_failed_swap(&result);
            return false;
        }

        // A read that is still in flight may return the lock from before this swap.
        self.failover.lock.read_is_stale = self.is_reading();

        // A challenge rewrites the lock in its holder's name, to test whether the holder responds.
        let is_challenge = lock.session != self.config.me.session;
        self.failover.lock.known = Some(lock);
        if is_challenge {
            self.failover.lock.challenged_at = Some(self.now);
            return false;
        }

        self.record_renewal();
        self.hold_lock();
        true
    }

    /// Reads the lock after a swap that was rejected or whose outcome is unknown, to learn who holds the lock.
    fn on_failed_swap(&mut self, result: &BucketResult) {
        self.steadiness.disturb(self.now);

        // `Lost` means that another write came first, which is no reason to back off.
        let is_bucket_failure = *result != BucketResult::Lost;
        if is_bucket_failure {
            self.failover.lock.next_claim = self.now + TAKE_RETRY;
        }

        self.failover.lock.next_read = self.now;
        if !self.is_reading() {
            self.outbox.call_bucket(Purpose::LockRead, BucketCall::ReadLock);
        }
    }

    /// Records that the bucket has the lock that this node's last swap wrote, and schedules the next renewal.
    fn record_renewal(&mut self) {
        let state = &mut self.failover.lock;
        let sent = state.swap_sent;
        state.renewal_sent = Some(sent);
        state.confirmed_at = self.now;

        // Pace from the response, or one late write would get all later writes throttled. The upper bound keeps the
        // counter moving on a slow store.
        let longest = LOCK_STALE_AFTER.min(self.config.settings.leader_timeout / 2).max(RENEW);
        state.next_renew = (self.now + WRITE_INTERVAL).clamp(sent + RENEW, sent + longest);
    }

    /// Handles a lock that names this process, which becomes the Elector unless it already is.
    fn hold_lock(&mut self) {
        let state = &mut self.failover.lock;
        state.changed_at = self.now;
        if state.held {
            return;
        }

        state.held = true;
        state.held_since = self.now;
        state.clear_suspicion_of_holder();
        self.failover.peers.forget_suspicion();
        self.outbox.report(Report::BecameElector);

        // The new Elector must know the current Primary, and every node to monitor.
        self.manifest.refresh(self.now, self.outbox);
        let is_listing_nodes = self.outbox.in_flight(|purpose| matches!(purpose, Purpose::Nodes));
        if !is_listing_nodes {
            self.outbox.call_bucket(Purpose::Nodes, BucketCall::ListNodes);
        }
        self.send_heartbeats();
    }

    /// Handles the result of a read of the lock.
    fn on_read(&mut self, result: BucketResult) -> LockState {
        let state = &mut self.failover.lock;
        let was_overtaken_by_swap = std::mem::take(&mut state.read_is_stale);
        if was_overtaken_by_swap {
            // Read again: a stale result would make this node give up the lock that it has just taken.
            self.outbox.call_bucket(Purpose::LockRead, BucketCall::ReadLock);
            return LockState::Unknown;
        }

        let BucketResult::Lock(stored) = result else {
            // The read failed, so retry soon.
            state.next_read = state.next_read.min(self.now + READ_MISSED);
            return LockState::Unknown;
        };
        state.read_at = self.now;
        state.absent = stored.is_none();

        let Some(lock) = stored else {
            state.known = None;
            self.failover.lose_lock(self.outbox);
            return LockState::NotHeld;
        };
        self.observe_lock(lock)
    }

    /// Adopts the `lock` that a read returned, which can begin or end this node's role as Elector.
    fn observe_lock(&mut self, lock: ElectorLock) -> LockState {
        let state = &mut self.failover.lock;
        let names_this_process = lock.session == self.config.me.session;
        let is_from_last_swap = state.swap_nonce == Some(lock.nonce);
        let holder_changed = state.known.as_ref().is_none_or(|known| known.session != lock.session);
        let counter_changed = state.known.as_ref().is_none_or(|known| known.counter != lock.counter);
        let was_taken_or_renewed = holder_changed || counter_changed;

        state.known = Some(lock);
        if was_taken_or_renewed {
            state.changed_at = self.now;
        }
        if holder_changed {
            state.clear_suspicion_of_holder();
            self.steadiness.disturb(self.now);
        }

        if !names_this_process {
            self.failover.lose_lock(self.outbox);
            return if holder_changed { LockState::NewHolder } else { LockState::NotHeld };
        }
        if is_from_last_swap {
            self.record_renewal();
            self.hold_lock();
            return LockState::Held;
        }

        // A peer has challenged this process by rewriting the nonce, or the last swap failed. Only a successful swap
        // renews or regains the lock, because a node that cannot write could not finish an election.
        self.steadiness.disturb(self.now);
        if !state.held {
            return LockState::NotHeld;
        }
        if was_taken_or_renewed {
            // An earlier swap took effect late, so the last swap expected an outdated version. A retry may succeed.
            state.next_renew = self.now;
        }
        self.hold_lock();
        LockState::Held
    }

    /// Sends the Elector's heartbeat, with its view of the cluster, to every running peer.
    pub(crate) fn send_heartbeats(&mut self) {
        self.failover.lock.next_beat = self.now + self.config.settings.heartbeat_interval;
        let beat = ElectorHeartbeat {
            elector: self.config.me.clone(),
            address: self.config.address.clone(),
            counter: self.failover.lock.known.as_ref().map_or(0, |lock| lock.counter),
            primary: self.manifest.latest().map(|manifest| (manifest.term, manifest.primary.clone())),
            nodes: self.nodes.iter().cloned().collect(),
            quorum_lost: self.failover.quorum_lost.clone(),
        };

        for node in self.nodes.running() {
            if *node != self.config.me.node_id {
                self.outbox.send(node, Message::Beat(beat.clone()));
            }
        }
    }

    /// Records an Elector's heartbeat. Returns false if the heartbeat is not from the newest Elector, which is the
    /// Elector with the greatest lock counter.
    fn on_beat(&mut self, from: &NodeId, beat: ElectorHeartbeat) -> bool {
        if beat.elector.node_id != *from {
            return false; // A node may send only its own heartbeat.
        }

        if self.failover.lock.held
            && let Some(held_lock) = &self.failover.lock.known
        {
            if beat.counter <= held_lock.counter {
                return false;
            }
            // The sender has taken the lock from this node, which a read will confirm.
            self.failover.lock.next_read = self.now;
            self.failover.lose_lock(self.outbox);
        }

        let state = &mut self.failover.lock;
        let is_other_elector = state.heartbeat_from(beat.elector.session).is_none();
        if is_other_elector && let Some(last) = &state.last_heartbeat {
            let last_elector_is_newer = last.counter > beat.counter;
            let last_elector_is_alive = self.now.saturating_sub(last.received_at) <= self.config.heartbeat_timeout();
            if last_elector_is_newer && last_elector_is_alive {
                return false;
            }
        }

        self.failover.peers.up(from);
        state.last_heartbeat = Some(Heartbeat { elector: beat.elector, counter: beat.counter, received_at: self.now });
        state.clear_suspicion_of_holder();
        if is_other_elector {
            self.steadiness.disturb(self.now);
            state.next_read = self.now;
        }

        self.failover.quorum_lost = beat.quorum_lost;
        self.nodes.merge(beat.nodes, self.outbox);
        true
    }

    /// Handles the notice that the Elector with `session` is shutting down, so that its lock may be taken at once.
    pub(crate) fn on_elector_resigns(&mut self, session: Session) {
        self.failover.lock.resigned = Some(session);
        self.tick();
    }
}

impl Engine {
    pub(crate) fn lock_handler(&mut self) -> LockHandler<'_> {
        let Self { failover, steadiness, nodes, manifest, random, outbox, lifecycle, replica, config, now, .. } = self;
        LockHandler { failover, steadiness, nodes, manifest, random, outbox, lifecycle, replica, config, now: *now }
    }

    /// Handles the result of a write of the elector lock. An election may have been waiting for that renewal.
    pub(crate) fn on_lock_swap(&mut self, lock: ElectorLock, result: BucketResult) {
        let took_or_renewed = self.lock_handler().on_swap(lock, result);
        if took_or_renewed {
            self.tick_health();
        }
    }

    /// Handles a read of the elector lock. The holder then checks the Primary, and any other node checks whether it may
    /// claim the lock. `Unknown` means that the read failed or was stale.
    pub(crate) fn on_lock_read(&mut self, result: BucketResult) {
        match self.lock_handler().on_read(result) {
            LockState::Held => self.tick_health(),
            LockState::NotHeld => self.lock_handler().tick(),
            LockState::NewHolder => {
                self.report_to_elector();
                self.lock_handler().tick();
            }
            LockState::Unknown => {}
        }
    }

    /// Handles an Elector's heartbeat: learns of the Primary that it names, and responds with this node's state.
    pub(crate) fn on_beat(&mut self, from: NodeId, mut beat: ElectorHeartbeat) {
        let primary = beat.primary.take();
        let is_from_newest_elector = self.lock_handler().on_beat(&from, beat);
        if !is_from_newest_elector {
            return;
        }

        if let Some((term, primary)) = primary {
            self.on_elected(term, primary);
        }
        self.outbox.send(&from, Message::Report(self.my_report()));
    }
}
