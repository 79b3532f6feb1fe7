//! Coordinates automatic compaction with the watches of all nodes.
//!
//! Nodes report the lowest revision that their watches need, the Primary announces a floor, nodes reject new watches
//! below it, and the Primary compacts. An unreachable node delays this by at most the heartbeat timeout.

use crate::command::Command;
use crate::config::Millis;
use crate::engine::Engine;
use crate::outbox::Outbox;
use crate::quorum::Voter;
use crate::replication::primary::Phase;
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
            (self.floor, self.lowest) = (Some(floor), lowest);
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

impl Engine {
    pub(crate) fn on_compact_wanted(&mut self, wanted: Revision) {
        let (now, silence) = (self.now, self.config.heartbeat_timeout());
        let own = self.watches.lowest();
        let Some(primary) = self.primary.as_mut().filter(|p| p.phase == Phase::Ready && p.floor.is_none()) else {
            return;
        };
        let heard = primary.streams.values().filter(|r| now.saturating_sub(r.last_heard) <= silence);
        let floor = heard.map(|r| r.watch_lowest).chain([own]).fold(wanted, lower);
        // An announced floor never decreases.
        let floor = floor.max(primary.floor_announced.unwrap_or(floor));
        primary.floor = Some(FloorRound { floor, begun: now, own: None });
        primary.floor_announced = Some(floor);
        self.outbox.push(Command::RefuseWatchesBelow(floor));
        self.send_replica_heartbeats();
    }

    pub(crate) fn on_watch_floor_set(&mut self, floor: Revision, lowest: Option<Revision>) {
        self.watches.on_floor_set(floor, lowest);
        if let Some(round) = self.primary.as_mut().and_then(|p| p.floor.as_mut()).filter(|r| r.floor == floor) {
            round.own = Some(lowest);
        }
        self.follower_handler().send_alive();
        self.advance_floor();
    }

    /// Compacts once every live node has reported that the floor is in force.
    pub(crate) fn advance_floor(&mut self) {
        let (now, silence) = (self.now, self.config.heartbeat_timeout());
        let Some(primary) = &mut self.primary else { return };
        let Some(FloorRound { floor, begun, own: Some(own) }) = primary.floor else { return };
        // A node whose stream has just broken may still have its watches, so give it time to reconnect.
        let me = self.config.me.voter();
        let mut heard = primary.voter_heard.iter().filter(|(_, at)| now.saturating_sub(**at) <= silence);
        let is_away = |voter: &Voter| *voter != me && !primary.streams.values().any(|r| r.process.voter() == *voter);
        if now.saturating_sub(begun) <= silence && heard.any(|(voter, _)| is_away(voter)) {
            return;
        }
        let mut agreed = lower(floor, own);
        for replica in primary.streams.values().filter(|r| now.saturating_sub(r.last_heard) <= silence) {
            if replica.watch_floor < Some(floor) {
                return;
            }
            agreed = lower(agreed, replica.watch_lowest);
        }
        primary.floor = None;
        self.outbox.push(Command::Compact(agreed));
    }

    pub(crate) fn tick_watch_floor(&mut self) {
        self.advance_floor();
    }
}
