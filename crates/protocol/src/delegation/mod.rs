//! Elections by the voters, without the bucket (R15 to R18).
//!
//! A Primary *delegates* elections to the voters, and *revokes* that before it relies on the bucket alone. Each node
//! stores the newest [`DelegationRecord`] that it has seen. `authority` has the Primary's side, `poll` the voters'
//! failure detection, and `term` the start of a term that the voters elected. `electorate` decides who may elect now,
//! and `rest` whether a voter that stops keeps its vote. `moves` changes the bucket (R31).

pub(crate) mod authority;
mod driver;
mod electorate;
mod moves;
pub(crate) mod poll;
mod rest;
pub(crate) mod rules;
mod term;

pub use electorate::{Electorate, NotElector, NotVoters};

use crate::bucket_health::BucketHealth;
use crate::command::Note;
use crate::config::{Config, Millis};
use crate::engine::Engine;
use crate::event::LocalSeq;
use crate::manifest::{Manifest, ProcessId, Recovered};
use crate::manifest_view::ManifestView;
use crate::outbox::Outbox;
use crate::quorum::{QuorumRule, Voter};
use crate::replication::local_log::LocalLog;
use netsy_api::destination::Destination;
use netsy_api::ids::{Incarnation, LogIndex, NodeId, Nonce, Session, Term};
use std::collections::BTreeMap;

/// The manifest's setting of who elects the Primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Elections {
    /// The Elector, by a swap of the manifest (R6).
    #[default]
    Bucket,
    /// The voters, while a Primary has delegated elections to them (R17).
    Voters,
}

impl Elections {
    /// Both settings.
    pub const ALL: [Self; 2] = [Self::Bucket, Self::Voters];

    /// The value in the cluster file and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Bucket => "bucket",
            Self::Voters => "voters",
        }
    }

    /// The inverse of [`name`](Self::name).
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|elections| elections.name() == name)
    }
}

/// The part of the manifest that the voters need to elect a Primary (R15).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delegation {
    /// The voters.
    pub voters: Vec<Voter>,
    /// The manifest's `quorum`.
    pub quorum: i32,
    /// The manifest's `copies_min`.
    pub copies_min: usize,
    /// The most recent recovery (R12).
    pub recovered: Option<Recovered>,
    /// The version of the manifest that these are from.
    pub config_version: u64,
}

impl Delegation {
    pub(crate) fn of(manifest: &Manifest) -> Self {
        let Manifest { quorum, copies_min, recovered, config_version, .. } = *manifest;
        Self { voters: manifest.voters.clone(), quorum, copies_min, recovered, config_version }
    }

    pub(crate) fn rule(&self) -> QuorumRule {
        QuorumRule::new(self.voters.len(), self.quorum, self.copies_min)
    }

    /// Whether both have the same voters and quorums.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        (self.quorum, self.copies_min, self.voters.len()) == (other.quorum, other.copies_min, other.voters.len())
            && self.voters.iter().all(|voter| other.voters.contains(voter))
    }

    /// Stands in for the manifest of `term` until the bucket has one. It is never written.
    pub(crate) fn manifest(&self, term: Term, config: &Config) -> Manifest {
        Manifest {
            cluster_id: config.cluster_id.clone(),
            term,
            primary: config.me.clone(),
            previous: None,
            released: None,
            voters: self.voters.clone(),
            quorum: self.quorum,
            copies_min: self.copies_min,
            read_lease: None,
            config_version: self.config_version,
            nonce: Nonce(0),
            members: BTreeMap::new(),
            recovered: self.recovered,
            kept: None,
        }
    }
}

/// A Primary's delegation or revocation. A later one has a greater `(term, number)`, and any node may forward it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DelegationRecord {
    /// The term of the Primary that issued it.
    pub term: Term,
    /// Counts the records of that term.
    pub number: u64,
    /// `None` for a revocation (R16).
    pub delegation: Option<Delegation>,
    /// `None` while the cluster has its first bucket (R31).
    pub destination: Option<Destination>,
}

impl DelegationRecord {
    fn rank(&self) -> (Term, u64) {
        (self.term, self.number)
    }
}

/// What a node knows of the Primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PrimaryState {
    /// It hears this Primary of this term, or is that Primary.
    Heard(Term, ProcessId),
    /// It is waiting for the outcome of an election.
    Electing,
    /// It has lost the Primary.
    Lost,
}

/// The messages of this module. They may be lost, delayed, duplicated or reordered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DelegationMessage {
    /// Requests that the recipient store the record.
    Store(DelegationRecord),
    /// The record is durable, and the sender has promised nothing above its term.
    Stored {
        /// The record's term.
        term: Term,
        /// The record's number.
        number: u64,
        /// The sender's incarnation (R11).
        incarnation: Incarnation,
        /// Whether the sender reaches the record's bucket.
        reaches_bucket: bool,
    },
    /// A node that has lost the Primary queries whether a voter has too. This is Raft's pre-vote.
    Poll(DelegationRecord),
    /// The response to `Poll`.
    Polled {
        /// The sender's record.
        record: DelegationRecord,
        /// Its incarnation.
        incarnation: Incarnation,
        /// Its promised term.
        promised: Term,
        /// What it knows of the Primary.
        primary: PrimaryState,
    },
    /// Requests a promise for an election by the voters (R17). The responses are those of R6.
    PromiseRequest {
        /// The election's ID.
        election: u64,
        /// The proposed term.
        term: Term,
        /// The delegation that allows the election.
        record: DelegationRecord,
    },
    /// The request of R6, from an Elector whose cluster has moved (R31).
    ElectorRequest {
        /// The election's ID.
        election: u64,
        /// The proposed term.
        term: Term,
        /// The number of the move that led to the Elector's bucket.
        moves: u64,
    },
    /// The voters have elected the recipient.
    Won {
        /// The new term.
        term: Term,
        /// The process that promised.
        session: Session,
        /// The delegation that allowed the election.
        record: DelegationRecord,
    },
    /// The receipts and read confirmations of this unregistered process count in this term (R11).
    Trusted {
        /// The Primary's term.
        term: Term,
        /// The unregistered process.
        session: Session,
    },
    /// This process is stopping, and keeps its vote if the Primary can do without it. Otherwise it means `Leave`.
    Rest(ProcessId),
    /// The Primary lets this process stop with its vote. Every voter gets it.
    Rests(ProcessId),
}

/// The first entry of a term that the voters elected. It changes no state, and commits the entries before it (R5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoOp {
    /// The local operation that stores it.
    pub seq: LocalSeq,
    /// Its term.
    pub term: Term,
    /// Its index.
    pub index: LogIndex,
}

/// This node's record, and what else it must remember for elections by the voters.
#[derive(Default)]
pub(crate) struct Delegations {
    record: DelegationRecord,
    /// The local operation that stores `record`.
    saved_by: LocalSeq,
    /// The Primary that waits for `Stored`.
    requester: Option<NodeId>,
    /// The greatest term that a peer has reported as promised.
    highest_term: Term,
    /// See [`Boot::log_end`](crate::boot::Boot::log_end).
    log_end: LogIndex,
    /// The last election by the voters that got this process's promise: its node and ID.
    pub(crate) granted: Option<(NodeId, u64)>,
    /// See [`Event::FoundClaim`](crate::event::Event::FoundClaim).
    pub(crate) claim: Option<Nonce>,
}

impl Delegations {
    pub(crate) fn new(record: DelegationRecord, log_end: LogIndex) -> Self {
        Self { record, log_end, ..Self::default() }
    }

    /// Whether a peer's promise of a later epoch voids the delegation, although this node has made no such promise.
    fn is_voided_by_report(&self, promised: Term) -> bool {
        let is_later = |term: Term| term > self.record.term && !rules::same_epoch(self.record.term, term);
        self.record.delegation.is_some() && is_later(self.highest_term) && !is_later(promised)
    }

    pub(crate) fn observe_term(&mut self, term: Term) {
        self.highest_term = self.highest_term.max(term);
    }

    /// Stores `record` if it is the newest.
    fn merge(&mut self, record: DelegationRecord, log: &mut LocalLog, outbox: &mut Outbox) {
        if !rules::supersedes(&record, &self.record) {
            return;
        }
        // The node that reported a later epoch may be gone. Otherwise it reports that again.
        if !rules::same_epoch(record.term, self.highest_term) {
            self.highest_term = record.term;
        }
        self.saved_by = outbox.note(log, Note::Delegation(record.clone()));
        self.record = record;
    }

    /// Stores the next record of the Primary of `term`, which is this process.
    fn issue(
        &mut self,
        term: Term,
        delegation: Option<Delegation>,
        destination: Option<Destination>,
        log: &mut LocalLog,
        outbox: &mut Outbox,
    ) {
        let number = if self.record.term == term { self.record.number + 1 } else { 1 };
        self.merge(DelegationRecord { term, number, delegation, destination }, log, outbox);
    }

    /// Responds to the Primary once the record is durable.
    pub(crate) fn report_stored(
        &mut self,
        now: Millis,
        log: &LocalLog,
        bucket: &BucketHealth,
        manifest: &ManifestView,
        config: &Config,
        outbox: &mut Outbox,
    ) {
        let is_durable = self.saved_by <= log.done_seq();
        if !is_durable {
            return;
        }
        let Some(primary) = self.requester.take() else { return };

        let DelegationRecord { term, number, .. } = self.record;
        if rules::may_acknowledge(term, log.promised()) {
            let incarnation = config.me.incarnation;
            let uses_bucket = bucket.could_upload(now) && self.is_at_destination(manifest);
            let reaches_bucket = uses_bucket || self.can_fill_destination(manifest);
            outbox.send(&primary, DelegationMessage::Stored { term, number, incarnation, reaches_bucket });
        }
    }
}

impl Engine {
    fn merge_record(&mut self, record: DelegationRecord) {
        self.delegations.merge(record, &mut self.log, &mut self.outbox);
    }

    /// Responds to the Primary if the record that it sent has become durable.
    pub(crate) fn report_record_stored(&mut self) {
        let Self { delegations, now, log, bucket, manifest, config, outbox, .. } = self;
        delegations.report_stored(*now, log, bucket, manifest, config, outbox);
    }

    /// Whether `record` shows that the voters have changed since this node last read the manifest.
    fn announces_other_voters(&self, record: &DelegationRecord) -> bool {
        let (Some(delegation), Some(known)) = (&record.delegation, self.manifest.latest()) else { return false };
        delegation.config_version > known.config_version && delegation.voters != known.voters
    }

    fn on_store_request(&mut self, from: NodeId, record: DelegationRecord) {
        let rank = record.rank();
        let moves = record.moves();
        // A Primary that cannot upload repeats its record, to find a voter that can.
        if rank == self.delegations.record.rank() {
            self.bucket.seek_write_evidence(self.now);
        } else if self.announces_other_voters(&record) {
            // A new voter is ready only once its manifest names it, and the periodic read may be seconds away.
            self.manifest.refresh(self.now, &mut self.outbox);
        }
        self.merge_record(record);

        let stored = &self.delegations.record;
        if rank == stored.rank() {
            self.delegations.requester = Some(from);
            self.report_record_stored();
        } else if rank < stored.rank() && moves > stored.moves() {
            // R31: the sender holds a move that was undone, and would refuse every Elector.
            self.outbox.send(&from, DelegationMessage::Store(stored.clone()));
        }
    }

    pub(crate) fn on_delegation_message(&mut self, from: NodeId, message: DelegationMessage) {
        match message {
            DelegationMessage::Store(record) => self.on_store_request(from, record),
            DelegationMessage::Stored { term, number, incarnation, reaches_bucket } => {
                if (term, number) == self.delegations.record.rank() {
                    self.on_record_stored(Voter { node_id: from, incarnation }, reaches_bucket);
                }
            }
            DelegationMessage::Poll(record) => {
                self.merge_record(record);
                self.poll_handler().on_poll(from);
            }
            DelegationMessage::Polled { record, incarnation, promised, primary } => {
                self.merge_record(record);
                self.delegations.observe_term(promised);
                self.on_polled(Voter { node_id: from, incarnation }, primary);
            }
            DelegationMessage::PromiseRequest { election, term, record } => {
                self.on_voter_promise_request(from, election, term, record);
            }
            DelegationMessage::ElectorRequest { election, term, moves } => {
                self.on_elector_request(from, election, term, moves);
            }
            DelegationMessage::Won { term, session, record } if session == self.config.me.session => {
                self.on_won(term, record);
            }
            DelegationMessage::Trusted { term, session } if session == self.config.me.session => {
                self.witness.trusted_in = self.witness.trusted_in.max(term);
                self.log_handler().send_receipt();
            }
            // `Rest` is a voter's request to stop and keep its vote. `Rests` is the Primary's grant.
            DelegationMessage::Rest(process) if process.node_id == from => self.on_rest(process),
            DelegationMessage::Rests(process) => self.on_rests(process),
            // A node speaks only for itself.
            DelegationMessage::Rest(_) => {}
            // For an earlier process of this node.
            DelegationMessage::Won { .. } | DelegationMessage::Trusted { .. } => {}
        }
    }
}
