//! Coordinates automatic compaction with the watches of all nodes.
//!
//! Nodes report the lowest revision that their watches need, the Primary announces a floor, nodes reject new watches
//! below it, and the Primary compacts. An unreachable node delays this by at most the heartbeat timeout.

use crate::command::Command;
use crate::config::{Config, Millis};
use crate::engine::Engine;
use crate::outbox::Outbox;
use crate::quorum::Voter;
use crate::replication::primary::{Phase, Primary};
use netsy_api::ids::Revision;

/// This node's own watches, as the driver reports them.
#[derive(Default)]
pub(crate) struct WatchFloor {
    lowest: Option<Revision>,
    floor: Option<Revision>,
}

impl WatchFloor {
    /// The lowest revision that a watch on this node needs.
    pub(crate) fn lowest(&self) -> Option<Revision> {
        self.lowest
    }

    /// The revision below which this node refuses new watches.
    pub(crate) fn floor(&self) -> Option<Revision> {
        self.floor
    }

    pub(crate) fn set_lowest(&mut self, lowest: Option<Revision>) {
        self.lowest = lowest;
    }

    /// Has the driver enforce the Primary's floor. The floor is reported back only once it is in force.
    pub(crate) fn on_announced(&self, floor: Option<Revision>, outbox: &mut Outbox) {
        if floor > self.floor
            && let Some(floor) = floor
        {
            outbox.push(Command::RefuseWatchesBelow(floor));
        }
    }

    fn on_floor_set(&mut self, floor: Revision, lowest: Option<Revision>) {
        // Responses can be reordered, and one for an earlier floor misses watches that started before the later floor.
        if self.floor <= Some(floor) {
            self.floor = Some(floor);
            self.lowest = lowest;
        }
    }
}

/// An announced floor that is waiting for the nodes' confirmations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FloorRound {
    floor: Revision,
    begun: Millis,
    /// The lowest revision that this node's watches need, once the floor is in force here.
    own: Option<Option<Revision>>,
}

/// The lower of the wanted revision and the one that watches need.
fn lower(wanted: Revision, lowest: Option<Revision>) -> Revision {
    lowest.map_or(wanted, |lowest| wanted.min(lowest))
}

impl Primary {
    /// Starts a round, unless one is running, and returns whether it did. `own` is what this node's watches need.
    fn announce_floor(
        &mut self,
        wanted: Revision,
        own: Option<Revision>,
        now: Millis,
        config: &Config,
        outbox: &mut Outbox,
    ) -> bool {
        let silence = config.heartbeat_timeout();
        if self.phase != Phase::Ready || self.floor.is_some() {
            return false;
        }
        let heard = self.streams.values().filter(|r| now.saturating_sub(r.last_heard) <= silence);
        let floor = heard.map(|r| r.watch_lowest).chain([own]).fold(wanted, lower);
        // An announced floor never decreases.
        let floor = floor.max(self.floor_announced.unwrap_or(floor));
        self.floor = Some(FloorRound { floor, begun: now, own: None });
        self.floor_announced = Some(floor);
        outbox.push(Command::RefuseWatchesBelow(floor));
        true
    }

    /// Compacts once every live node has reported that the floor is in force.
    pub(crate) fn advance_floor(&mut self, now: Millis, config: &Config, outbox: &mut Outbox) {
        let silence = config.heartbeat_timeout();
        let Some(FloorRound { floor, begun, own: Some(own) }) = self.floor else { return };
        // A node whose stream has just broken may still have its watches, so give it time to reconnect.
        let me = config.me.voter();
        let mut heard = self.voter_heard.iter().filter(|(_, at)| now.saturating_sub(**at) <= silence);
        let is_away = |voter: &Voter| *voter != me && !self.streams.values().any(|r| r.process.voter() == *voter);
        if now.saturating_sub(begun) <= silence && heard.any(|(voter, _)| is_away(voter)) {
            return;
        }
        let mut agreed = lower(floor, own);
        for replica in self.streams.values().filter(|r| now.saturating_sub(r.last_heard) <= silence) {
            if replica.watch_floor < Some(floor) {
                return;
            }
            agreed = lower(agreed, replica.watch_lowest);
        }
        self.floor = None;
        outbox.push(Command::Compact(agreed));
    }
}

impl Engine {
    pub(crate) fn on_compact_wanted(&mut self, wanted: Revision) {
        let Some(primary) = &mut self.primary else { return };
        if primary.announce_floor(wanted, self.watches.lowest(), self.now, &self.config, &mut self.outbox) {
            primary.send_heartbeats(self.now, &self.bucket, &self.config, &mut self.outbox);
        }
    }

    pub(crate) fn on_watch_floor_set(&mut self, floor: Revision, lowest: Option<Revision>) {
        self.watches.on_floor_set(floor, lowest);
        if let Some(round) = self.primary.as_mut().and_then(|p| p.floor.as_mut()).filter(|r| r.floor == floor) {
            round.own = Some(lowest);
        }
        self.replica_handler().send_alive();
        if let Some(primary) = &mut self.primary {
            primary.advance_floor(self.now, &self.config, &mut self.outbox);
        }
    }
}
