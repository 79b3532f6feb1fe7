//! Chooses the node that writes snapshots (section 6).
//!
//! An up-to-date replica is preferred, which leaves the Primary's resources for writes. Two concurrent writers are
//! safe.

use crate::config::{Config, Millis};
use crate::engine::Engine;
use crate::event::StreamId;
use crate::replication::primary::{Phase, Primary};
use crate::replication::replica::Replica;
use netsy_api::ids::NodeId;

/// A replica that has lagged for this long loses the task.
const BEHIND_MAX: Millis = 10_000;
/// A replica that failed to write a snapshot declines the task for this long.
const FAILED_PAUSE: Millis = 600_000;

/// The replica that writes the snapshots.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotWriter {
    node: NodeId,
    /// When it was last up to date.
    at: Millis,
}

impl Primary {
    /// Whether the replica on `stream` is to write the snapshots.
    pub(crate) fn snapshots_on(&self, stream: StreamId) -> bool {
        let replica = self.streams.get(&stream);
        replica.is_some_and(|r| self.snapshot_writer.as_ref().is_some_and(|maker| maker.node == r.process.node_id))
    }

    pub(crate) fn choose_snapshot_writer(&mut self, now: Millis, config: &Config) {
        let silence = config.heartbeat_timeout();
        let here = |node: &NodeId| {
            let replica = self.streams.values().find(|r| r.process.node_id == *node)?;
            let fit = !replica.stopping && !replica.no_snapshots;
            (fit && now.saturating_sub(replica.last_heard) <= silence).then_some(replica)
        };
        if let Some(mut maker) = self.snapshot_writer.take()
            && let Some(replica) = here(&maker.node)
        {
            if replica.durable >= self.caught_up_index {
                maker.at = now;
            }
            if now.saturating_sub(maker.at) <= BEHIND_MAX {
                self.snapshot_writer = Some(maker);
                return;
            }
        }
        let names = self.streams.values().map(|r| &r.process.node_id);
        let fit = names.filter(|node| here(node).is_some_and(|r| r.durable >= self.caught_up_index)).min().cloned();
        self.snapshot_writer = fit.map(|node| SnapshotWriter { node, at: now });
    }
}

impl Replica {
    /// Whether this node recently failed to write a snapshot.
    pub(crate) fn no_snapshots(&self, now: Millis) -> bool {
        now < self.no_snapshots_until
    }

    /// A replica returns the task to the Primary. A Primary keeps it, because it has the task only if no replica is
    /// fit.
    pub(crate) fn decline_snapshots(&mut self, now: Millis) {
        self.no_snapshots_until = now + FAILED_PAUSE;
    }
}

impl Engine {
    /// Whether this node is currently to write snapshots, and to merge and garbage-collect the object log.
    pub fn writes_snapshots(&self) -> bool {
        match &self.primary {
            Some(primary) => primary.phase == Phase::Ready && primary.snapshot_writer.is_none(),
            None => {
                let requested = self.replica.snapshots && !self.replica.no_snapshots(self.now);
                requested && self.replica.target.as_ref().is_some_and(|(term, _)| self.hears(*term))
            }
        }
    }
}
