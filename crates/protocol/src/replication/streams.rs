//! The Primary's side of the replication streams: handshakes (R7), receipts (R5, R11) and heartbeats.

use crate::command::{Command, Report};
use crate::config::Millis;
use crate::engine::Engine;
use crate::event::StreamId;
use crate::manifest::ProcessId;
use crate::message::{Hello, Message, PrimaryHeartbeat, Receipt, ReplicaHeartbeat, ToReplica, Welcome};
use crate::mutant::mutant;
use crate::outbox::Outbox;
use crate::reconcile::with_object_log;
use crate::replication::primary::Primary;
use crate::witness::WitnessMessage;
use netsy_api::ids::{LogIndex, Revision};

/// The bound on a Primary's streams, including those that wait for the takeover.
const STREAMS_MAX: usize = 256;

/// A replica, as its Primary sees it.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    pub(crate) process: ProcessId,
    /// Its durable index, according to its receipts.
    pub(crate) durable: LogIndex,
    pub(crate) last_heard: Millis,
    pub(crate) stopping: bool,
    pub(crate) watch_lowest: Option<Revision>,
    pub(crate) watch_floor: Option<Revision>,
    pub(crate) no_snapshots: bool,
    /// Its state is still being built, so writes would wait if it became Primary.
    pub(crate) building: bool,
}

impl Primary {
    pub(crate) fn drop_silent_replicas(&mut self, now: Millis, timeout: Millis, outbox: &mut Outbox) {
        self.streams.retain(|stream, replica| {
            let is_silent = now.saturating_sub(replica.last_heard) > timeout;
            if is_silent {
                outbox.push(Command::CloseStream(*stream));
            }
            !is_silent
        });
    }

    pub(crate) fn on_replica_gone(&mut self, stream: StreamId) {
        self.waiting_hellos.remove(&stream);
        if let Some(replica) = self.streams.remove(&stream)
            && let Some(tracker) = &mut self.tracker
        {
            tracker.forget(&replica.process.voter());
        }
    }
}

impl Engine {
    pub(crate) fn on_hello(&mut self, stream: StreamId, hello: Hello) {
        let refuse = |higher| Command::ToReplica { stream, frame: ToReplica::Refused { higher, forgetful: false } };
        let higher = self.follower.target.as_ref().map(|(term, _)| *term).filter(|term| *term > hello.term);
        let early = mutant!(self.config, ServeBeforeSeal);
        let Some(primary) = &mut self.primary else {
            self.outbox.push(refuse(higher));
            return;
        };
        let mine = primary.term == hello.term && self.config.me.session == hello.session;
        let full = primary.streams.len() + primary.waiting_hellos.len() >= STREAMS_MAX;
        if !mine || hello.promised > primary.term || full {
            if hello.promised > primary.term && mine {
                primary.refused_since.get_or_insert(self.now);
            }
            self.outbox.push(refuse(higher));
            return;
        }
        // R4: a Primary serves replicas only after the takeover, which may still change its log.
        if !primary.serves() && !early {
            primary.waiting_hellos.insert(stream, hello);
            return;
        }
        self.welcome(stream, hello);
    }

    pub(crate) fn welcome_waiting_replicas(&mut self) {
        let Some(primary) = &mut self.primary else { return };
        for (stream, hello) in std::mem::take(&mut primary.waiting_hellos) {
            self.welcome(stream, hello);
        }
    }

    /// Whether a replica whose log matches through `common` should load the rest from object storage. Reading much of
    /// its log for replicas would slow the Primary's writes.
    fn is_far_behind(&self, hello: &Hello, common: LogIndex) -> bool {
        let there = self.primary.as_ref().map_or(LogIndex(0), |p| p.uploaded);
        let bytes = there.0.saturating_sub(common.0).saturating_mul(self.log.entry_bytes);
        hello.may_load && !self.store.is_failing() && bytes > self.config.settings.stream_bytes_max
    }

    fn welcome(&mut self, stream: StreamId, hello: Hello) {
        let now = self.now;
        let end = self.log.end();
        let common = with_object_log(&hello.runs, self.log.runs()).common;
        let gone = common.next() < self.log.entries_from;
        let far_behind = !gone && self.is_far_behind(&hello, common);
        let committed = self.committed();
        let Some(primary) = &mut self.primary else { return };
        let voter = hello.process.voter();
        // R11: a database that holds less than it acknowledged has lost data, and must not keep its incarnation.
        let seen = primary.tracker.as_ref().and_then(|t| t.durable_index_of(&voter)).unwrap_or_default();
        if common < seen && !mutant!(self.config, IgnoreIncarnation) {
            // A Hello that was delayed can arrive after the same process has sent receipts on a newer stream.
            let forgetful = primary.receipts_from.get(&voter.node_id) != Some(&hello.process.session);
            self.outbox.push(Command::ToReplica { stream, frame: ToReplica::Refused { higher: None, forgetful } });
            if forgetful {
                self.outbox.report(Report::Forgetful(hello.process.node_id));
            }
            return;
        }
        // R11: a backup that lacks its stamp should find out now, not in an election, when its vote is needed.
        if let Some(stamp) = self.witness.stamps.of(&voter) {
            self.outbox.send_witness(&voter.node_id, WitnessMessage::Superseded(stamp.clone()));
        }
        // One stream per node: close any older one.
        let old: Vec<StreamId> = primary
            .streams
            .iter()
            .filter(|(_, replica)| replica.process.node_id == hello.process.node_id)
            .map(|(id, _)| *id)
            .collect();
        for id in old {
            primary.streams.remove(&id);
            self.outbox.push(Command::CloseStream(id));
        }
        primary.voter_heard.insert(voter.clone(), now);
        if gone || far_behind {
            self.outbox.push(Command::ToReplica { stream, frame: ToReplica::LoadObjectLog });
            if far_behind {
                self.outbox.report(Report::FarBehind(hello.process.node_id));
            }
            return;
        }
        if !hello.stopping {
            primary.leaving.retain(|v| *v != voter);
            primary.removing.retain(|n| *n != hello.process.node_id);
        }
        let welcome = Welcome {
            term: primary.term,
            session: self.config.me.session,
            common,
            end,
            commit: committed,
            recovered: primary.manifest.recovered,
        };
        primary.streams.insert(
            stream,
            Replica {
                process: hello.process,
                durable: LogIndex(0),
                last_heard: now,
                stopping: hello.stopping,
                watch_lowest: None,
                watch_floor: None,
                no_snapshots: false,
                building: hello.building,
            },
        );
        self.outbox.push(Command::ToReplica { stream, frame: ToReplica::Welcome(welcome) });
        let beat = self.beat(stream);
        self.outbox.push(Command::ToReplica { stream, frame: ToReplica::Beat(beat) });
    }

    /// The Primary's current heartbeat for `stream`. The driver sends it when the commit index advances and there are
    /// no entries to send.
    pub fn beat(&self, stream: StreamId) -> PrimaryHeartbeat {
        PrimaryHeartbeat {
            term: self.primary.as_ref().map(|p| p.term).unwrap_or_default(),
            commit: self.committed(),
            store_age: self.store.age(self.now),
            watch_floor: self.primary.as_ref().and_then(|p| p.floor_announced),
            snapshots: self.primary.as_ref().is_some_and(|p| p.snapshots_on(stream)),
        }
    }

    pub(crate) fn send_replica_heartbeats(&mut self) {
        self.choose_snapshot_writer();
        let streams: Vec<StreamId> = self.primary.iter().flat_map(|p| p.streams.keys().copied()).collect();
        for stream in streams {
            let beat = self.beat(stream);
            self.outbox.push(Command::ToReplica { stream, frame: ToReplica::Beat(beat) });
        }
    }

    /// Without the bucket, a node that restarts finds neither a manifest nor an Elector to name the Primary.
    pub(crate) fn announce_during_outage(&mut self) {
        let Some(primary) = self.primary.as_ref().filter(|_| self.store.is_failing()) else { return };
        let me = &self.config.me;
        for node in self.nodes.iter().map(|node| &node.node_id).filter(|node| **node != me.node_id) {
            if primary.streams.values().all(|replica| replica.process.node_id != *node) {
                self.outbox.send(node, Message::Elected { term: primary.term, primary: me.clone() });
            }
        }
    }

    pub(crate) fn on_alive(&mut self, stream: StreamId, alive: ReplicaHeartbeat) {
        let now = self.now;
        let Some(primary) = &mut self.primary else { return };
        let Some(replica) = primary.streams.get_mut(&stream) else { return };
        replica.last_heard = now;
        replica.stopping |= alive.stopping;
        (replica.watch_lowest, replica.watch_floor) = (alive.watch_lowest, alive.watch_floor);
        (replica.no_snapshots, replica.building) = (alive.no_snapshots, alive.building);
        primary.voter_heard.insert(replica.process.voter(), now);
        self.advance_floor();
    }

    /// Records a replica's durable index, verified against this term's Primary (R5).
    pub(crate) fn on_receipt(&mut self, stream: StreamId, receipt: Receipt) {
        let (now, end) = (self.now, self.log.end().last_index);
        let Some(primary) = &mut self.primary else { return };
        if receipt.term != primary.term || receipt.held > end {
            return;
        }
        let Some(replica) = primary.streams.get_mut(&stream) else { return };
        // R11: every receipt's incarnation is checked.
        if replica.process.incarnation != receipt.incarnation {
            return;
        }
        replica.last_heard = now;
        if replica.durable == LogIndex(0) {
            primary.receipts_from.insert(replica.process.node_id.clone(), replica.process.session);
        }
        replica.durable = replica.durable.max(receipt.held);
        self.count_receipts(stream);
    }

    pub(crate) fn count_receipts(&mut self, stream: StreamId) {
        let (now, ignore) = (self.now, mutant!(self.config, IgnoreIncarnation));
        let Some(primary) = &mut self.primary else { return };
        let Some(replica) = primary.streams.get(&stream) else { return };
        let (mut voter, held) = (replica.process.voter(), replica.durable);
        if !primary.stamped.admit_receipt(&replica.process, held) {
            return;
        }
        if ignore && let Some(named) = primary.manifest.voters.iter().find(|v| v.node_id == voter.node_id) {
            voter = named.clone();
        }
        match primary.voter_heard.get_mut(&voter) {
            Some(at) => *at = now,
            None => {
                primary.voter_heard.insert(voter.clone(), now);
            }
        }
        let committed = primary.tracker.as_mut().and_then(|tracker| tracker.record_durable(&voter, held));
        if let Some(committed) = committed {
            self.on_committed(committed);
        } else if self.primary.as_ref().is_some_and(|p| p.change.is_some()) {
            self.advance_change();
        }
        if self.lifecycle.transfer.is_some() {
            self.advance_transfer();
        }
    }
}
