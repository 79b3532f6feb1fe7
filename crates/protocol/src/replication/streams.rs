//! The Primary's side of the replication streams: handshakes (R7), receipts (R5, R11) and heartbeats.

use crate::bucket_health::BucketHealth;
use crate::command::{Command, Report};
use crate::config::{Config, Millis};
use crate::engine::Engine;
use crate::event::StreamId;
use crate::manifest::ProcessId;
use crate::membership::registry::Registry;
use crate::message::{Hello, Message, PrimaryHeartbeat, Receipt, ReplicaHeartbeat, ToReplica, Welcome};
use crate::outbox::Outbox;
use crate::reconcile::with_object_log;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::replication::rules;
use crate::witness::{Stamps, WitnessMessage};
use netsy_api::ids::{LogIndex, Revision, Term};

/// The bound on a Primary's streams, including those that wait for the takeover.
const STREAMS_MAX: usize = 256;

/// A replica, as its Primary sees it.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaProgress {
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

    fn beat(&self, stream: StreamId, now: Millis, bucket: &BucketHealth) -> PrimaryHeartbeat {
        PrimaryHeartbeat {
            term: self.term,
            commit: self.committed(),
            bucket_age: bucket.age(now),
            watch_floor: self.floor_announced,
            snapshots: self.snapshots_on(stream),
        }
    }

    pub(crate) fn send_heartbeats(&mut self, now: Millis, bucket: &BucketHealth, config: &Config, outbox: &mut Outbox) {
        self.choose_snapshot_writer(now, config);
        for &stream in self.streams.keys() {
            outbox.push(Command::ToReplica { stream, frame: ToReplica::Beat(self.beat(stream, now, bucket)) });
        }
    }

    /// Names this Primary to the nodes that do not follow it. They may have neither a current manifest nor an Elector.
    pub(crate) fn announce_to_peers(&self, nodes: &Registry, config: &Config, outbox: &mut Outbox) {
        let me = &config.me;
        for node in nodes.iter().map(|node| &node.node_id).filter(|node| **node != me.node_id) {
            if self.streams.values().all(|replica| replica.process.node_id != *node) {
                outbox.send(node, Message::Elected { term: self.term, primary: me.clone() });
            }
        }
    }

    pub(crate) fn on_alive(
        &mut self,
        stream: StreamId,
        alive: ReplicaHeartbeat,
        now: Millis,
        config: &Config,
        outbox: &mut Outbox,
    ) {
        let Some(replica) = self.streams.get_mut(&stream) else { return };
        replica.last_heard = now;
        replica.stopping |= alive.stopping;
        replica.watch_lowest = alive.watch_lowest;
        replica.watch_floor = alive.watch_floor;
        replica.no_snapshots = alive.no_snapshots;
        replica.building = alive.building;
        self.voter_heard.insert(replica.process.voter(), now);
        self.advance_floor(now, config, outbox);
    }

    /// Records a replica's durable index, verified against this term's Primary (R5).
    /// Returns false if the receipt is invalid. `end` is the last index of the log.
    fn record_receipt(&mut self, stream: StreamId, receipt: Receipt, end: LogIndex, now: Millis) -> bool {
        if receipt.term != self.term || receipt.held > end {
            return false;
        }
        let Some(replica) = self.streams.get_mut(&stream) else { return false };
        // R11: every receipt's incarnation is checked.
        if replica.process.incarnation != receipt.incarnation {
            return false;
        }
        replica.last_heard = now;
        if replica.durable == LogIndex(0) {
            self.receipts_from.insert(replica.process.node_id.clone(), replica.process.session);
        }
        replica.durable = replica.durable.max(receipt.held);
        true
    }
}

/// Admits replicas to a Primary, from where their logs match its own (R7).
pub(crate) struct HandshakeHandler<'a> {
    primary: &'a mut Primary,
    outbox: &'a mut Outbox,
    log: &'a LocalLog,
    bucket: &'a BucketHealth,
    stamps: &'a Stamps,
    config: &'a Config,
    now: Millis,
}

impl HandshakeHandler<'_> {
    /// Returns false if the replica must be refused.
    fn on_hello(&mut self, stream: StreamId, hello: Hello) -> bool {
        let mine = self.primary.term == hello.term && self.config.me.session == hello.session;
        let full = self.primary.streams.len() + self.primary.waiting_hellos.len() >= STREAMS_MAX;
        if !mine || hello.promised > self.primary.term || full {
            if hello.promised > self.primary.term && mine {
                self.primary.on_refused(self.now, hello.promised);
            }
            return false;
        }
        if !rules::serves_replicas(self.primary) {
            self.primary.waiting_hellos.insert(stream, hello);
        } else {
            self.welcome(stream, hello);
        }
        true
    }

    pub(crate) fn welcome_waiting_replicas(&mut self) {
        for (stream, hello) in std::mem::take(&mut self.primary.waiting_hellos) {
            self.welcome(stream, hello);
        }
    }

    /// Whether a replica whose log matches through `common` should load the rest from object storage. Reading much of
    /// its log for replicas would slow the Primary's writes.
    fn is_far_behind(&self, hello: &Hello, common: LogIndex) -> bool {
        let bytes = self.primary.uploaded.0.saturating_sub(common.0).saturating_mul(self.log.entry_bytes);
        hello.may_load && !self.bucket.is_failing() && bytes > self.config.settings.stream_bytes_max
    }

    /// R11: refuses a replica whose log lacks entries that its database has acknowledged.
    fn refuse_lost_data(&mut self, stream: StreamId, process: ProcessId) {
        // A Hello that was delayed can arrive after the same process has sent receipts on a newer stream.
        let sender = self.primary.receipts_from.get(&process.node_id);
        let forgetful = sender != Some(&process.session);
        self.outbox.push(Command::ToReplica { stream, frame: ToReplica::Refused { higher: None, forgetful } });
        // While their sender is connected, the Hello may be from its predecessor. A real backup reports itself.
        let is_connected = self.primary.streams.values().any(|r| Some(&r.process.session) == sender);
        if forgetful && !is_connected {
            self.outbox.report(Report::Forgetful(process.node_id));
        }
    }

    /// Responds to a handshake: refuses the replica, directs it to the object log, or streams from the common prefix.
    fn welcome(&mut self, stream: StreamId, hello: Hello) {
        let now = self.now;
        // The Primary's log takes the place of the object log in this comparison.
        let common = with_object_log(&hello.runs, self.log.runs()).common;
        let cannot_stream = common.next() < self.log.entries_from;
        // A replica counts as far behind only if it offers to load the object log and the bucket is not failing.
        let far_behind = !cannot_stream && self.is_far_behind(&hello, common);
        let voter = hello.process.voter();
        let receipted = self.primary.tracker.as_ref().and_then(|t| t.durable_index_of(&voter)).unwrap_or_default();
        // R11: the replica's log lacks entries that its database has acknowledged.
        if rules::has_lost_data(common, receipted) {
            return self.refuse_lost_data(stream, hello.process);
        }
        // R11: a stamp records a start of the replica's database. Only the replica can tell whether it lacks its newest
        // stamp, and so is a restored backup. It should find out now, not in an election, when its vote is needed.
        if let Some(stamp) = self.stamps.of(&voter) {
            self.outbox.send(&voter.node_id, WitnessMessage::Superseded(stamp.clone()));
        }
        // One stream per node: close any older one.
        for (id, _) in self.primary.streams.extract_if(.., |_, r| r.process.node_id == hello.process.node_id) {
            self.outbox.push(Command::CloseStream(id));
        }
        self.primary.voter_heard.insert(voter.clone(), now);
        // A Primary that lacks a quorum waits longer for a voter that is loading the object log.
        self.primary.delegating.loading.take_if(|(loading, _)| *loading == voter);
        if cannot_stream || far_behind {
            if self.primary.manifest.is_voter(&voter) {
                self.primary.delegating.loading = Some((voter, now));
            }
            self.outbox.push(Command::ToReplica { stream, frame: ToReplica::LoadObjectLog });
            if far_behind {
                self.outbox.report(Report::FarBehind(hello.process.node_id));
            }
            return;
        }
        // A node that has returned to stay keeps its vote.
        if !hello.stopping {
            self.primary.leaving.retain(|v| *v != voter);
            self.primary.removing.retain(|n| *n != hello.process.node_id);
        }
        let welcome = Welcome {
            term: self.primary.term,
            session: self.config.me.session,
            common,
            end: self.log.end(),
            commit: self.primary.committed(),
            recovered: self.primary.manifest.recovered,
        };
        self.primary.streams.insert(
            stream,
            ReplicaProgress {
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
        let beat = self.primary.beat(stream, now, self.bucket);
        self.outbox.push(Command::ToReplica { stream, frame: ToReplica::Beat(beat) });
    }
}

impl Engine {
    pub(crate) fn handshake_handler(&mut self) -> Option<HandshakeHandler<'_>> {
        let Self { primary, outbox, log, bucket, witness, config, now, .. } = self;
        let primary = primary.as_mut()?;
        let stamps = &witness.stamps;
        let now = *now;
        Some(HandshakeHandler { primary, outbox, log, bucket, stamps, config, now })
    }

    pub(crate) fn on_hello(&mut self, stream: StreamId, hello: Hello) {
        let higher = self.replica.target.as_ref().map(|(term, _)| *term).filter(|term| *term > hello.term);
        if !self.handshake_handler().is_some_and(|mut handler| handler.on_hello(stream, hello)) {
            self.outbox.push(Command::ToReplica { stream, frame: ToReplica::Refused { higher, forgetful: false } });
        }
    }

    /// The Primary's current heartbeat for `stream`. The driver sends it when the commit index advances and there are
    /// no entries to send.
    pub fn beat(&self, stream: StreamId) -> PrimaryHeartbeat {
        match &self.primary {
            Some(primary) => primary.beat(stream, self.now, &self.bucket),
            None => PrimaryHeartbeat {
                term: Term(0),
                commit: self.committed(),
                bucket_age: self.bucket.age(self.now),
                watch_floor: None,
                snapshots: false,
            },
        }
    }

    pub(crate) fn on_receipt(&mut self, stream: StreamId, receipt: Receipt) {
        let end = self.log.end().last_index;
        let now = self.now;
        if self.primary.as_mut().is_some_and(|primary| primary.record_receipt(stream, receipt, end, now)) {
            self.count_receipts(stream);
        }
    }

    pub(crate) fn count_receipts(&mut self, stream: StreamId) {
        let counted = self.commit_handler().is_some_and(|mut handler| handler.count_receipts(stream));
        if counted && self.lifecycle.transfer.is_some() {
            self.advance_transfer();
        }
    }
}
