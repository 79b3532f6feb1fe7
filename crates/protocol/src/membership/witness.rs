//! Witnesses let a voter count in quorums although it started without the bucket and could not register (R11).
//!
//! Its database may be a backup that has forgotten a promise, or a backup may replace it later. So the Primary gives
//! the process a [`Stamp`], and the voter counts once it and `Qc` other voters have stored that stamp. Every election
//! quorum contains one of them, and ignores the voter's promise unless it carries the stamp. See
//! `docs/decisions/0027-witnesses.md`.

use crate::command::{Command, Note};
use crate::commit::VoterConfig;
use crate::config::{Config, Millis};
use crate::delegation::{DelegationMessage, Elections};
use crate::engine::Engine;
use crate::event::{LocalSeq, StreamId};
use crate::manifest::ProcessId;
use crate::message::Message;
use crate::outbox::Outbox;
use crate::quorum::Voter;
use crate::replication::local_log::LocalLog;
use crate::replication::primary::Primary;
use crate::replication::replica::Replica;
use netsy_api::ids::{LogIndex, NodeId, Session, Term};
use netsy_mutants::{Mutant, is_mutant};
use std::collections::{BTreeMap, BTreeSet};

/// Requests without a response are repeated after this long.
const RETRY_INTERVAL: Millis = 200;

/// Names one unregistered process of a voter. A later process gets a greater `(term, number)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The voter that started without the bucket.
    pub voter: Voter,
    /// The term of the Primary that issued the stamp.
    pub term: Term,
    /// Counts the stamps of that term.
    pub number: u64,
}

/// The messages of this module. They may be lost, delayed, duplicated or reordered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WitnessMessage {
    /// An unregistered process requests a stamp from its Primary.
    Request {
        /// The sender.
        process: ProcessId,
        /// Its database's boot counter. The driver drops the request if it knows of a greater registered one.
        boot: u64,
    },
    /// The Primary requests that a node store a stamp.
    Store {
        /// The stamp.
        stamp: Stamp,
        /// The process that it names.
        session: Session,
        /// The Primary's stamps. The process may be a backup that has forgotten those it witnessed.
        known: Vec<Stamp>,
    },
    /// The stamp is durable, and the sender had promised nothing above its term.
    Stored {
        /// The stamp.
        stamp: Stamp,
        /// The sender.
        witness: ProcessId,
        /// Whether the sender has registered.
        registered: bool,
    },
    /// The process with this stamp has enough witnesses, and may send receipts and read confirmations.
    Counted(Stamp),
    /// The recipient is a backup unless it holds this stamp or a later one.
    Superseded(Stamp),
    /// A [`Message::Promised`] from a node that holds stamps.
    Promised(Box<Message>, Vec<Stamp>),
}

/// The newest stamp of each node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stamps(BTreeMap<NodeId, Stamp>);

impl Stamps {
    /// Keeps `stamp` if it is the newest of its node, and returns whether it is.
    pub(crate) fn merge(&mut self, stamp: Stamp) -> bool {
        let is_newest = stamp.supersedes(self.0.get(&stamp.voter.node_id));
        if is_newest {
            self.0.insert(stamp.voter.node_id.clone(), stamp);
        }
        is_newest
    }

    pub(crate) fn extend(&mut self, stamps: Vec<Stamp>) {
        for stamp in stamps {
            self.merge(stamp);
        }
    }

    pub(crate) fn of(&self, voter: &Voter) -> Option<&Stamp> {
        self.0.get(&voter.node_id).filter(|stamp| stamp.voter == *voter)
    }

    pub(crate) fn to_vec(&self) -> Vec<Stamp> {
        self.0.values().cloned().collect()
    }
}

impl Stamp {
    /// Whether a database whose own stamp is `own` predates this one.
    pub(crate) fn supersedes(&self, own: Option<&Stamp>) -> bool {
        own.is_none_or(|own| (own.term, own.number) < (self.term, self.number))
    }
}

/// The stamp that names this process.
struct OwnStamp {
    stamp: Stamp,
    /// The Primary has reported that this process has enough witnesses.
    counted: bool,
}

/// This node's stamps, and its own state while it is unregistered.
#[derive(Default)]
pub(crate) struct Witness {
    pub(crate) stamps: Stamps,
    /// Responses that wait for the disk: the newest request for each stamped node, and its sender.
    waiting: BTreeMap<NodeId, (LocalSeq, NodeId, Stamp)>,
    pub(crate) unregistered: bool,
    boot: u64,
    own: Option<OwnStamp>,
    /// The term whose Primary counts this process without witnesses on the current stream, because the voters elect.
    pub(crate) trusted_in: Term,
    next_retry: Millis,
}

impl Witness {
    /// `unregistered` is the boot counter of a process that has not registered.
    pub(crate) fn new(stamps: Vec<Stamp>, unregistered: Option<u64>) -> Self {
        let mut witness = Self::default();
        witness.stamps.extend(stamps);
        if let Some(boot) = unregistered {
            witness.start_unregistered(boot);
        }
        witness
    }

    /// R11: from now on this process needs witnesses.
    pub(crate) fn start_unregistered(&mut self, boot: u64) {
        if is_mutant(Mutant::UnregisteredCounts) {
            return;
        }
        self.unregistered = true;
        self.boot = boot;
    }

    /// Whether this process may send receipts and read confirmations for `term`.
    pub(crate) fn counts_in(&self, term: Term) -> bool {
        !self.unregistered
            || self.trusted_in == term
            || self.own.as_ref().is_some_and(|own| own.counted && own.stamp.term == term)
    }

    /// The Primary's welcome has shown that this database still holds everything that it acknowledged in this term.
    pub(crate) fn request_stamp(&self, replica: &Replica, config: &Config, outbox: &mut Outbox) {
        if let Some(stream) = replica.stream.as_ref().filter(|s| s.welcomed && !self.counts_in(s.term)) {
            let process = config.me.clone();
            let boot = self.boot;
            outbox.send(&stream.primary.node_id, WitnessMessage::Request { process, boot });
        }
    }

    /// Stores `stamp` and the Primary's other `known` stamps, and responds to `from` once they are durable.
    fn store(
        &mut self,
        from: NodeId,
        stamp: Stamp,
        mut known: Vec<Stamp>,
        log: &mut LocalLog,
        config: &Config,
        outbox: &mut Outbox,
    ) {
        let is_own = stamp.voter.node_id == config.me.node_id;
        // Drop this node's own stamp from `known`: a restored backup must not regain the stamp that it lacks (R11).
        known.retain(|other| may_learn(other, config));
        let mut changed = self.stamps.merge(stamp.clone());
        if changed && is_own && self.unregistered {
            self.own = Some(OwnStamp { stamp: stamp.clone(), counted: false });
        }
        for other in known {
            changed |= self.stamps.merge(other);
        }
        if changed {
            outbox.note(log, Note::Stamps(self.stamps.to_vec()));
        }
        // A repeated request keeps its place, or it would never be due on a disk that is always busy.
        if self.waiting.get(&stamp.voter.node_id).is_none_or(|(.., waiting)| *waiting != stamp) {
            self.waiting.insert(stamp.voter.node_id.clone(), (log.last_seq(), from, stamp));
        }
        self.report_stored(log, config, outbox);
    }

    pub(crate) fn report_stored(&mut self, log: &LocalLog, config: &Config, outbox: &mut Outbox) {
        let done = log.done_seq();
        let durable: Vec<_> = self.waiting.extract_if(.., |_, (seq, ..)| *seq <= done).collect();
        for (_, (_, primary, stamp)) in durable {
            self.send_stored(&primary, stamp, config, outbox);
        }
    }

    fn send_stored(&self, primary: &NodeId, stamp: Stamp, config: &Config, outbox: &mut Outbox) {
        let witness = config.me.clone();
        let registered = !self.unregistered;
        outbox.send(primary, WitnessMessage::Stored { stamp, witness, registered });
    }
}

/// The unregistered processes that a Primary has stamped.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stamped {
    processes: BTreeMap<NodeId, StampedProcess>,
    last_number: u64,
    /// The greatest index that such a process acknowledged while it counted.
    pub(crate) acknowledged: LogIndex,
}

#[derive(Clone, Debug)]
struct StampedProcess {
    stamp: Stamp,
    session: Session,
    /// The process has stored its stamp. Others store it only afterwards, so that it never supersedes an intact
    /// database.
    stored: bool,
    witnesses: BTreeSet<Voter>,
    counted: bool,
}

impl Stamped {
    fn of(&self, process: &ProcessId) -> Option<&StampedProcess> {
        self.processes.get(&process.node_id).filter(|stamped| stamped.session == process.session)
    }

    /// Whether a receipt of `process` through `durable` counts towards a commit.
    pub(crate) fn admit_receipt(&mut self, process: &ProcessId, durable: LogIndex) -> bool {
        let Some(stamped) = self.of(process) else { return true };
        let counted = stamped.counted;
        if counted {
            self.acknowledged = self.acknowledged.max(durable);
        }
        counted
    }

    pub(crate) fn any_counted(&self) -> bool {
        self.processes.values().any(|stamped| stamped.counted)
    }

    /// A change of the voters or the quorum (R10) needs witnesses under the new rule too.
    pub(crate) fn revoke(&mut self) {
        for stamped in self.processes.values_mut() {
            stamped.witnesses.clear();
            stamped.counted = false;
        }
    }
}

impl Primary {
    /// The rules in force that count `voter`.
    fn rules_of<'a>(&'a self, voter: &'a Voter) -> impl Iterator<Item = &'a VoterConfig> {
        let rules = self.tracker.iter().flat_map(|tracker| [Some(tracker.current()), tracker.joint()]).flatten();
        rules.filter(|rule| rule.voters.contains(voter))
    }

    /// Handles an unregistered process's request to count in quorums. It gets a stamp, unless the voters elect.
    fn on_stamp_request(&mut self, process: &ProcessId, stamps: &Stamps, config: &Config, outbox: &mut Outbox) {
        let voter = process.voter();
        let follows = self.streams.values().any(|replica| replica.process == *process);
        if self.delegating.elections == Elections::Voters && follows {
            // R11: the voters must be able to continue after all of them have restarted, when none can be a witness.
            self.stamped.processes.remove(&process.node_id);
            self.delegating.trusted.insert(process.node_id.clone(), process.session);
            let trusted = DelegationMessage::Trusted { term: self.term, session: process.session };
            return outbox.send(&process.node_id, trusted);
        }
        match self.stamped.of(process) {
            Some(stamped) if stamped.counted => {
                outbox.send(&process.node_id, WitnessMessage::Counted(stamped.stamp.clone()));
            }
            // Only a voter under the current rule, or the rule of a change in progress, gets a stamp.
            None if follows && self.rules_of(&voter).next().is_some() => {
                self.stamped.last_number += 1;
                let stamp = Stamp { voter, term: self.term, number: self.stamped.last_number };
                let session = process.session;
                let witnesses = BTreeSet::new();
                let stamped = StampedProcess { stamp, session, stored: false, witnesses, counted: false };
                self.stamped.processes.insert(process.node_id.clone(), stamped);
                self.request_witnesses(stamps, config, outbox);
            }
            _ => {}
        }
    }

    /// Requests the missing witnesses. The stamped process gets a request too, as its response shows whether it has
    /// registered.
    pub(crate) fn request_witnesses(&self, stamps: &Stamps, config: &Config, outbox: &mut Outbox) {
        let me = config.me.voter();
        let follows = |stamped: &StampedProcess| self.streams.values().any(|r| r.process.session == stamped.session);
        for stamped in self.stamped.processes.values().filter(|stamped| !stamped.counted && follows(stamped)) {
            let voters = self.rules_of(&stamped.stamp.voter).flat_map(|rule| &rule.voters).chain([&me]);
            let missing = voters.filter(|voter| stamped.stored && !stamped.witnesses.contains(voter));
            let nodes: BTreeSet<_> = missing.chain([&stamped.stamp.voter]).map(|voter| &voter.node_id).collect();
            for node in nodes {
                let stamp = stamped.stamp.clone();
                let session = stamped.session;
                let known = stamps.to_vec();
                outbox.send(node, WitnessMessage::Store { stamp, session, known });
            }
        }
    }

    /// Returns the stream of the stamped process if its receipts count from now on. What it acknowledged while its
    /// witnesses were revoked must then be counted.
    fn on_stamp_stored(
        &mut self,
        stamp: &Stamp,
        witness: &ProcessId,
        registered: bool,
        stamps: &Stamps,
        config: &Config,
        outbox: &mut Outbox,
    ) -> Option<StreamId> {
        let is_valid_witness = may_witness(registered, self.stamped.of(witness));
        let node = &stamp.voter.node_id;
        let stamped = self.stamped.processes.get_mut(node).filter(|s| s.stamp == *stamp)?;
        let is_from_stamped_process = witness.session == stamped.session;
        // A process that has registered meanwhile needs no witnesses.
        if is_from_stamped_process && registered {
            self.stamped.processes.remove(node);
            return self.stream_of(node);
        }
        // R11: the other voters store the stamp only after the process that it names.
        if is_from_stamped_process && !stamped.stored {
            stamped.stored = true;
            stamped.witnesses.extend(first_witness(witness));
            self.request_witnesses(stamps, config, outbox);
            return None;
        }
        if witness.node_id == *node || !is_valid_witness || stamped.counted {
            return None;
        }
        stamped.witnesses.insert(witness.voter());
        let witnesses = stamped.witnesses.clone();
        let rules: Vec<_> = self.rules_of(&stamp.voter).collect();
        // R11: the process counts once its witnesses are a commit quorum, during a change under both rules.
        if !rules.is_empty() && rules.iter().all(|rule| rule.commits(|voter| witnesses.contains(voter))) {
            self.stamped.processes.entry(node.clone()).and_modify(|stamped| stamped.counted = true);
            outbox.send(node, WitnessMessage::Counted(stamp.clone()));
            return self.stream_of(node);
        }
        None
    }

    fn stream_of(&self, node: &NodeId) -> Option<StreamId> {
        self.streams.iter().find(|(_, replica)| replica.process.node_id == *node).map(|(stream, _)| *stream)
    }
}

/// R11: a node witnesses nothing below its promise, and takes as its own only a stamp that names its session.
fn may_store(stamp: &Stamp, session: Session, promised: Term, config: &Config) -> bool {
    let is_own = stamp.voter.node_id == config.me.node_id;
    !is_below_promise(stamp, promised) && (!is_own || session == config.me.session)
}

fn is_below_promise(stamp: &Stamp, promised: Term) -> bool {
    stamp.term < promised && !is_mutant(Mutant::WitnessBelowPromise)
}

/// R11: a backup gets back the stamps that it witnessed, but not that of the process that it has forgotten.
fn may_learn(stamp: &Stamp, config: &Config) -> bool {
    stamp.voter.node_id != config.me.node_id && !is_mutant(Mutant::StampsStayForgotten)
}

/// R11: a witness has registered, or has witnesses of its own.
fn may_witness(registered: bool, own: Option<&StampedProcess>) -> bool {
    registered || own.is_some_and(|own| own.counted) || is_mutant(Mutant::UnregisteredWitness)
}

/// R11: a process that has stored its own stamp has no witness yet.
fn first_witness(stamped: &ProcessId) -> Option<Voter> {
    if is_mutant(Mutant::WitnessesItself) {
        return Some(stamped.voter());
    }
    None
}

impl Engine {
    pub(crate) fn on_registered(&mut self) {
        self.witness.unregistered = false;
        if let (Some(own), Some((_, primary))) = (self.witness.own.take(), self.replica.target.clone()) {
            self.witness.send_stored(&primary.node_id, own.stamp, &self.config, &mut self.outbox);
        }
        self.log_handler().send_receipt();
    }

    /// Whether this process is unregistered, but counts in its Primary's quorums.
    pub fn is_witnessed(&self) -> bool {
        self.witness.own.as_ref().is_some_and(|own| own.counted)
    }

    pub(crate) fn on_witness_message(&mut self, from: NodeId, message: WitnessMessage) {
        match message {
            WitnessMessage::Request { process, .. } if process.node_id == from => {
                if let Some(primary) = &mut self.primary {
                    primary.on_stamp_request(&process, &self.witness.stamps, &self.config, &mut self.outbox);
                }
            }
            WitnessMessage::Store { stamp, session, known } => {
                if may_store(&stamp, session, self.log.promised(), &self.config) {
                    self.witness.store(from, stamp, known, &mut self.log, &self.config, &mut self.outbox);
                }
            }
            WitnessMessage::Stored { stamp, witness, registered } if witness.node_id == from => {
                let Self { primary: Some(primary), config, outbox, .. } = self else { return };
                let stamps = &self.witness.stamps;
                if let Some(stream) = primary.on_stamp_stored(&stamp, &witness, registered, stamps, config, outbox) {
                    self.count_receipts(stream);
                }
            }
            WitnessMessage::Counted(stamp) => {
                if let Some(own) = self.witness.own.as_mut().filter(|own| own.stamp == stamp) {
                    own.counted = true;
                    self.log_handler().send_receipt();
                }
            }
            WitnessMessage::Superseded(stamp) => {
                if stamp.voter == self.config.me.voter() && stamp.supersedes(self.witness.stamps.of(&stamp.voter)) {
                    // The engine ends. `Rebuild` quarantines the database, and restarts the node with a new database.
                    self.terminate();
                    let why = "other voters have witnessed a later start of this database: it is a restored backup";
                    self.outbox.push(Command::Rebuild(why.to_owned()));
                }
            }
            WitnessMessage::Promised(promised, stamps) => {
                self.election_handler().on_promise_message(from, *promised, stamps)
            }
            // A node speaks only for itself.
            WitnessMessage::Request { .. } | WitnessMessage::Stored { .. } => {}
        }
    }

    pub(crate) fn tick_witness(&mut self) {
        if self.now < self.witness.next_retry {
            return;
        }
        self.witness.next_retry = self.now + RETRY_INTERVAL;
        self.witness.request_stamp(&self.replica, &self.config, &mut self.outbox);
        if let Some(primary) = &self.primary {
            primary.request_witnesses(&self.witness.stamps, &self.config, &mut self.outbox);
        }
    }
}
