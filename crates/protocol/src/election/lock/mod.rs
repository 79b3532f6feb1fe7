//! The elector lock, whose holder monitors the nodes and runs elections (section 4). Two concurrent Electors are safe.

mod claim;

use crate::command::{Report, StoreCall};
use crate::config::{Config, Millis};
use crate::election::failover::Failover;
use crate::election::steady::Steadiness;
use crate::engine::Engine;
use crate::event::StoreResult;
use crate::lifecycle::Lifecycle;
use crate::manifest::{ElectorLock, ProcessId};
use crate::manifest_view::ManifestView;
use crate::membership::registry::Registry;
use crate::message::{ElectorHeartbeat, Message};
use crate::outbox::{Outbox, Purpose};
use crate::random::Random;
use crate::replication::follower::Follower;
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
/// This node's view of the lock.
#[derive(Clone, Debug)]
pub(crate) struct Lock {
    /// This process believes that it holds the lock.
    pub(crate) held: bool,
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
    take_at: Millis,
    /// When the last renewal that succeeded was sent.
    renewed: Option<Millis>,
    renewed_done: Millis,
    next_beat: Millis,
    /// The last Elector heartbeat: its sender, counter and arrival time.
    heard: Option<(ProcessId, u64, Millis)>,
    resigned: Option<Session>,
    missed_since: Option<Millis>,
    /// When this node last challenged the holder: it rewrote the lock unchanged but for the nonce.
    challenged_at: Option<Millis>,
    query: u64,
    query_at: Millis,
    gone: BTreeSet<NodeId>,
    pub(crate) since: Millis,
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
            take_at: now,
            renewed: None,
            renewed_done: now,
            next_beat: now,
            heard: None,
            resigned: None,
            missed_since: None,
            challenged_at: None,
            query: 0,
            query_at: 0,
            gone: BTreeSet::new(),
            since: now,
        }
    }

    /// Whether a write of the lock succeeded at or after `time`, which shows that this node can write to the bucket.
    /// The write that acquired the lock counts. One sent long before `time` does not: its response may be stale.
    pub(crate) fn written_since(&self, time: Millis) -> bool {
        self.renewed_done >= time && self.renewed.is_some_and(|sent| sent + LOCK_STALE_AFTER >= time)
    }

    /// The Elector's node, as far as known.
    pub(crate) fn elector(&self) -> Option<&NodeId> {
        let heard = self.heard.as_ref();
        match (&self.known, heard) {
            (Some(lock), Some((process, counter, _))) if *counter > lock.counter => Some(&process.node_id),
            (Some(lock), _) => Some(&lock.node_id),
            (None, heard) => heard.map(|(process, ..)| &process.node_id),
        }
    }
}

impl Failover {
    /// Whether there is an Elector to receive a leadership transfer request.
    pub(crate) fn has_elector(&self, now: Millis, config: &Config) -> bool {
        let is_alive = |(process, _, at): &(ProcessId, u64, Millis)| {
            !self.peers.is_down(&process.node_id) && now.saturating_sub(*at) <= config.heartbeat_timeout()
        };
        self.lock.held || self.lock.heard.as_ref().is_some_and(is_alive)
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
    follower: &'a Follower,
    config: &'a Config,
    now: Millis,
}

impl LockHandler<'_> {
    pub(crate) fn tick(&mut self) {
        let now = self.now;
        let swapping = self.outbox.in_flight(|p| matches!(p, Purpose::LockSwap(_)));
        let reading = self.outbox.in_flight(|p| matches!(p, Purpose::LockRead));
        let is_steady = self.steadiness.is_steady(now);
        let delay = if is_steady { STEADY_DELAY } else { 0 };
        if self.failover.lock.held {
            if now.saturating_sub(self.failover.lock.renewed_done) > self.config.settings.leader_timeout {
                return self.failover.lose_lock(self.outbox);
            }
            if self.lifecycle.is_finishing() && self.failover.election.is_none() {
                return; // It has resigned. Nodes that missed the message notice the lack of heartbeats.
            }
            if !(swapping || is_steady && reading) {
                if now >= self.failover.lock.next_renew + delay {
                    self.swap_lock();
                } else if is_steady && now >= self.failover.lock.next_read {
                    self.failover.lock.next_read = now + self.holder_read_interval(self.nodes.running().count() <= 1);
                    self.outbox.store(Purpose::LockRead, StoreCall::ReadLock);
                }
            }
            if now >= self.failover.lock.next_beat {
                self.send_heartbeats();
            }
            return;
        }
        // A takeover swaps from the known lock, so a renewal that a heartbeat reports is read even in a steady cluster.
        let known = &self.failover.lock.known;
        let heard = &self.failover.lock.heard;
        let is_current =
            known.as_ref().zip(heard.as_ref()).is_some_and(|(known, (_, counter, _))| known.counter == *counter);
        if now >= self.failover.lock.next_read + if is_current { delay } else { 0 } && !reading {
            let missed = self.failover.lock.missed_since.is_some() || self.failover.lock.known.is_none();
            self.failover.lock.next_read = now + if missed { READ_MISSED } else { READ };
            self.outbox.store(Purpose::LockRead, StoreCall::ReadLock);
        }
        if swapping {
            return;
        }
        match self.claim_on_lock() {
            Claim::Take if now >= self.failover.lock.take_at => self.swap_lock(),
            Claim::Challenge(lock) if now >= self.failover.lock.take_at => {
                let nonce = self.random.nonce();
                self.write_lock(ElectorLock { nonce, ..lock });
            }
            _ => {}
        }
    }

    /// How often a steady holder reads the lock. A node may take it soon if that node and the holder are the only ones.
    fn holder_read_interval(&self, is_alone: bool) -> Millis {
        let timeout = self.config.settings.leader_timeout;
        // Often enough that a challenge does not delay a takeover after `leader_timeout`.
        let longest = timeout.saturating_sub(LOCK_STALE_AFTER + CHALLENGE_RESPONSE + 2 * READ_MISSED).min(timeout / 2);
        if is_alone { READ_ALONE } else { longest.max(READ_ALONE) }
    }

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

    fn write_lock(&mut self, lock: ElectorLock) {
        let expected = self.failover.lock.known.as_ref().map(|lock| lock.nonce);
        let what = StoreCall::SwapLock { expected, lock: Box::new(lock.clone()) };
        self.outbox.store(Purpose::LockSwap(Box::new(lock)), what);
    }

    /// Renews the lock now, which the Elector must do before it deposes a Primary (section 4).
    pub(crate) fn renew(&mut self) {
        self.steadiness.disturb(self.now);
        if !self.failover.lock.written_since(self.now) {
            self.failover.lock.next_renew = self.now;
            self.tick();
        }
    }

    /// Returns whether the swap took or renewed the lock.
    fn on_swap(&mut self, lock: ElectorLock, result: StoreResult) -> bool {
        if result != StoreResult::Done {
            self.steadiness.disturb(self.now);
            // The swap was lost or its outcome is unknown, so read the lock.
            self.failover.lock.next_read = self.now;
            if result != StoreResult::Lost {
                self.failover.lock.take_at = self.now + TAKE_RETRY;
            }
            if !self.outbox.in_flight(|p| matches!(p, Purpose::LockRead)) {
                self.outbox.store(Purpose::LockRead, StoreCall::ReadLock);
            }
            return false;
        }
        self.failover.lock.read_is_stale = self.outbox.in_flight(|p| matches!(p, Purpose::LockRead));
        let is_challenge = lock.session != self.config.me.session;
        self.failover.lock.known = Some(lock);
        if is_challenge {
            self.failover.lock.challenged_at = Some(self.now);
        } else {
            self.hold_lock(true);
        }
        !is_challenge
    }

    /// Handles a lock that names this process. `renewed` means that the last swap wrote it.
    fn hold_lock(&mut self, renewed: bool) {
        if renewed {
            self.failover.lock.renewed = Some(self.failover.lock.swap_sent);
            self.failover.lock.renewed_done = self.now;
            // Pace from the response, or one late write would get all later ones throttled. The upper bound keeps the
            // counter moving on a slow store.
            let sent = self.failover.lock.swap_sent;
            let longest = LOCK_STALE_AFTER.min(self.config.settings.leader_timeout / 2).max(RENEW);
            self.failover.lock.next_renew = (self.now + WRITE_INTERVAL).clamp(sent + RENEW, sent + longest);
        }
        self.failover.lock.changed_at = self.now;
        if !self.failover.lock.held {
            self.failover.lock.held = true;
            self.failover.lock.since = self.now;
            self.failover.lock.missed_since = None;
            self.failover.lock.gone.clear();
            self.failover.peers.forget_suspicion();
            self.outbox.report(Report::BecameElector);
            self.manifest.refresh(self.now, self.outbox);
            if !self.outbox.in_flight(|p| matches!(p, Purpose::Nodes)) {
                self.outbox.store(Purpose::Nodes, StoreCall::ListNodes);
            }
            self.send_heartbeats();
        }
    }

    fn on_read(&mut self, result: StoreResult) -> LockState {
        if std::mem::take(&mut self.failover.lock.read_is_stale) {
            // Read again: a stale result would make this node give up the lock that it has just taken.
            self.outbox.store(Purpose::LockRead, StoreCall::ReadLock);
            return LockState::Unknown;
        }
        match result {
            StoreResult::Lock(Some(lock)) => {
                self.failover.lock.read_at = self.now;
                self.failover.lock.absent = false;
                let mine = lock.session == self.config.me.session;
                let known = self.failover.lock.known.as_ref();
                let moved = known.is_none_or(|k| (k.session, k.counter) != (lock.session, lock.counter));
                if moved {
                    self.failover.lock.changed_at = self.now;
                }
                let other = known.is_none_or(|k| k.session != lock.session);
                if other {
                    self.failover.lock.missed_since = None;
                    self.failover.lock.gone.clear();
                }
                // Only a successful swap renews the lock, because a node that cannot write could not finish an
                // election.
                let renewed = self.failover.lock.swap_nonce == Some(lock.nonce);
                self.failover.lock.known = Some(lock);
                if other || mine && !renewed {
                    // Another holder, a challenge, or a renewal that failed.
                    self.steadiness.disturb(self.now);
                }
                if mine && !renewed && !self.failover.lock.held {
                    // The lock was given up because it could not be renewed. Only a successful swap regains it.
                    LockState::NotHeld
                } else if mine {
                    if moved && !renewed {
                        // The last swap expected an outdated version. A retry from this one may succeed.
                        self.failover.lock.next_renew = self.now;
                    }
                    self.hold_lock(renewed);
                    LockState::Held
                } else {
                    self.failover.lose_lock(self.outbox);
                    if other { LockState::NewHolder } else { LockState::NotHeld }
                }
            }
            StoreResult::Lock(None) => {
                self.failover.lock.read_at = self.now;
                self.failover.lock.absent = true;
                self.failover.lock.known = None;
                self.failover.lose_lock(self.outbox);
                LockState::NotHeld
            }
            _ => {
                self.failover.lock.next_read = self.failover.lock.next_read.min(self.now + READ_MISSED);
                LockState::Unknown
            }
        }
    }

    pub(crate) fn send_heartbeats(&mut self) {
        self.failover.lock.next_beat = self.now + self.config.settings.heartbeat_interval;
        let beat = ElectorHeartbeat {
            elector: self.config.me.clone(),
            address: self.config.address.clone(),
            counter: self.failover.lock.known.as_ref().map_or(0, |lock| lock.counter),
            primary: self.manifest.latest().map(|m| (m.term, m.primary.clone())),
            nodes: self.nodes.iter().cloned().collect(),
            quorum_lost: self.failover.quorum_lost.clone(),
        };
        for node in self.nodes.running() {
            if *node != self.config.me.node_id {
                self.outbox.send(node, Message::Beat(beat.clone()));
            }
        }
    }

    /// Returns false if the heartbeat is not from the newest Elector.
    fn on_beat(&mut self, from: &NodeId, beat: ElectorHeartbeat) -> bool {
        if beat.elector.node_id != *from {
            return false;
        }
        let mine = self.failover.lock.known.as_ref().filter(|_| self.failover.lock.held).map(|lock| lock.counter);
        if mine.is_some_and(|mine| beat.counter > mine) {
            // Another node has taken the lock. A read confirms it.
            self.failover.lock.next_read = self.now;
            self.failover.lose_lock(self.outbox);
        }
        let older = self.failover.lock.heard.as_ref().is_some_and(|(process, counter, at)| {
            *counter > beat.counter
                && process.session != beat.elector.session
                && self.now.saturating_sub(*at) <= self.config.heartbeat_timeout()
        });
        if older || mine.is_some_and(|mine| beat.counter <= mine) {
            return false;
        }
        self.failover.peers.up(from);
        let changed =
            self.failover.lock.heard.as_ref().is_none_or(|(process, ..)| process.session != beat.elector.session);
        self.failover.lock.heard = Some((beat.elector, beat.counter, self.now));
        self.failover.lock.missed_since = None;
        self.failover.lock.gone.clear();
        if changed {
            self.steadiness.disturb(self.now);
            self.failover.lock.next_read = self.now;
        }
        self.failover.quorum_lost = beat.quorum_lost;
        self.nodes.merge(beat.nodes, self.outbox);
        true
    }

    pub(crate) fn on_elector_resigns(&mut self, session: Session) {
        self.failover.lock.resigned = Some(session);
        self.tick();
    }
}

impl Engine {
    pub(crate) fn lock_handler(&mut self) -> LockHandler<'_> {
        let Self { failover, steadiness, nodes, manifest, random, outbox, lifecycle, follower, config, now, .. } = self;
        LockHandler { failover, steadiness, nodes, manifest, random, outbox, lifecycle, follower, config, now: *now }
    }

    pub(crate) fn on_lock_swap(&mut self, lock: ElectorLock, result: StoreResult) {
        if self.lock_handler().on_swap(lock, result) {
            self.tick_health();
        }
    }

    pub(crate) fn on_lock_read(&mut self, result: StoreResult) {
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

    pub(crate) fn on_beat(&mut self, from: NodeId, mut beat: ElectorHeartbeat) {
        let primary = beat.primary.take();
        if !self.lock_handler().on_beat(&from, beat) {
            return;
        }
        if let Some((term, primary)) = primary {
            self.on_elected(term, primary);
        }
        self.outbox.send(&from, Message::Report(self.my_report()));
    }
}
