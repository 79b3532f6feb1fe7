//! Encodes and decodes the engine's messages for the session stream (`netsy/engine.proto`).

use crate::session::token;
use bytes::Bytes;
use netsy_api::engine as wire;
use netsy_api::ids::{Incarnation, LogIndex, NodeId, Session, Term};
use netsy_api::peer;
use netsy_protocol::config::RegisteredNode;
use netsy_protocol::manifest::ProcessId;
use netsy_protocol::message::{ElectorHeartbeat, Message, NodeReport, TransferReason};
use netsy_protocol::reconcile::Run;
use netsy_protocol::status::QuorumLost;
use prost::Message as _;
use thiserror::Error;
use wire::message::Kind;

/// Why a message cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("invalid message: {0}")]
pub struct InvalidMessage(String);

pub(crate) fn bad(what: impl Into<String>) -> InvalidMessage {
    InvalidMessage(what.into())
}

/// Encodes a message.
pub(crate) fn encode(message: &Message) -> Bytes {
    wire::Message { kind: Some(to_kind(message)), ..Default::default() }.encode_to_vec().into()
}

/// Decodes a message. Fails if it is invalid or unknown to this version.
pub(crate) fn decode(bytes: Bytes) -> Result<Message, InvalidMessage> {
    let message = wire::Message::decode(bytes).map_err(|e| bad(e.to_string()))?;
    from_kind(message.kind.ok_or_else(|| bad("of unknown kind"))?)
}

/// Encodes a process ID.
pub fn process_to_wire(process: &ProcessId) -> peer::Process {
    peer::Process {
        node_id: process.node_id.as_str().to_owned(),
        incarnation: incarnation_to_wire(process.incarnation),
        session: session_to_wire(process.session),
    }
}

/// Decodes a process ID, which must be present.
pub fn process_from_wire(process: Option<peer::Process>) -> Result<ProcessId, InvalidMessage> {
    let process = process.ok_or_else(|| bad("a process is missing"))?;
    Ok(ProcessId {
        node_id: node_id(process.node_id)?,
        incarnation: incarnation_from_wire(&process.incarnation)?,
        session: session_from_wire(&process.session)?,
    })
}

/// Encodes an incarnation.
pub fn incarnation_to_wire(incarnation: Incarnation) -> Bytes {
    Bytes::copy_from_slice(&incarnation.0.to_be_bytes())
}

/// Decodes an incarnation.
pub fn incarnation_from_wire(bytes: &[u8]) -> Result<Incarnation, InvalidMessage> {
    token(bytes).map(Incarnation).ok_or_else(|| bad("an incarnation is not 16 bytes"))
}

/// Encodes a session.
pub fn session_to_wire(session: Session) -> Bytes {
    Bytes::copy_from_slice(&session.0.to_be_bytes())
}

/// Decodes a session.
pub fn session_from_wire(bytes: &[u8]) -> Result<Session, InvalidMessage> {
    token(bytes).map(Session).ok_or_else(|| bad("a session is not 16 bytes"))
}

/// The greatest term, index or chunk number accepted from a peer. No cluster comes near it, and a node that promised
/// the maximum integer could never take part in another election.
const NUMBER_MAX: u64 = u64::MAX >> 2;

/// Rejects a counter from a peer that is close enough to overflow. `what` names it in the error.
pub fn number_from_wire(what: &str, number: u64) -> Result<u64, InvalidMessage> {
    if number <= NUMBER_MAX { Ok(number) } else { Err(bad(format!("{what} {number} is out of range"))) }
}

/// Decodes and range-checks a term.
pub fn term_from_wire(term: u64) -> Result<Term, InvalidMessage> {
    number_from_wire("term", term).map(Term)
}

/// Decodes and range-checks a log index.
pub fn index_from_wire(index: u64) -> Result<LogIndex, InvalidMessage> {
    number_from_wire("index", index).map(LogIndex)
}

/// Encodes a run.
pub fn run_to_wire(run: Run) -> peer::Run {
    peer::Run { term: run.term.0, last_index: run.last_index.0 }
}

/// Decodes a run. A missing one is the end of an empty log.
pub fn run_from_wire(run: Option<peer::Run>) -> Result<Run, InvalidMessage> {
    let run = run.unwrap_or_default();
    Ok(Run { term: term_from_wire(run.term)?, last_index: index_from_wire(run.last_index)? })
}

pub(crate) fn node_id(text: String) -> Result<NodeId, InvalidMessage> {
    NodeId::new(text).map_err(|e| bad(e.to_string()))
}

fn node_ids(texts: Vec<String>) -> Result<Vec<NodeId>, InvalidMessage> {
    texts.into_iter().map(node_id).collect()
}

pub(crate) fn to_kind(message: &Message) -> Kind {
    match message {
        Message::Beat(beat) => Kind::ElectorBeat(beat_to_wire(beat)),
        Message::Report(report) => Kind::NodeReport(report_to_wire(report)),
        Message::PromiseAsk { election, term } => {
            Kind::PromiseAsk(wire::PromiseAsk { election: *election, term: term.0 })
        }
        Message::Promised { election, term, process, end, stopping, bucket_age, building } => {
            Kind::Promised(wire::Promised {
                election: *election,
                term: term.0,
                process: Some(process_to_wire(process)),
                end: Some(run_to_wire(*end)),
                stopping: *stopping,
                store_age_ms: *bucket_age,
                building: *building,
            })
        }
        Message::PromiseRefused { election, promised } => {
            Kind::PromiseRefused(wire::PromiseRefused { election: *election, promised: promised.0 })
        }
        Message::HearsAsk { query, term } => Kind::HearsAsk(wire::HearsAsk { query: *query, term: term.0 }),
        Message::Hears { query, incarnation, hears, primary_bucket_age } => Kind::Hears(wire::Hears {
            query: *query,
            incarnation: incarnation_to_wire(*incarnation),
            hears: *hears,
            primary_store_age_ms: *primary_bucket_age,
        }),
        Message::ElectorGoneAsk { query, session } => {
            Kind::ElectorGoneAsk(wire::ElectorGoneAsk { query: *query, session: session_to_wire(*session) })
        }
        Message::ElectorGone { query, gone } => Kind::ElectorGone(wire::ElectorGone { query: *query, gone: *gone }),
        Message::ElectorResigns { session } => {
            Kind::ElectorResigns(wire::ElectorResigns { session: session_to_wire(*session) })
        }
        Message::Elected { term, primary } => {
            Kind::Elected(wire::Elected { term: term.0, primary: Some(process_to_wire(primary)) })
        }
        Message::HandOver { term, to, reason } => Kind::HandOver(wire::HandOver {
            term: term.0,
            to: to.as_ref().map(|to| to.as_str().to_owned()).unwrap_or_default(),
            reason: match reason {
                TransferReason::Planned => wire::hand_over::Reason::Planned,
                TransferReason::BucketUnreachable => wire::hand_over::Reason::StoreUnreachable,
                TransferReason::Refused => wire::hand_over::Reason::Refused,
            }
            .into(),
        }),
        Message::Confirm { term, round } => Kind::Confirm(wire::Confirm { term: term.0, round: *round }),
        Message::Confirmed { term, round, incarnation } => Kind::Confirmed(wire::Confirmed {
            term: term.0,
            round: *round,
            incarnation: incarnation_to_wire(*incarnation),
        }),
        Message::HigherTerm { term, exists } => Kind::HigherTerm(wire::HigherTerm { term: term.0, exists: *exists }),
        Message::ReadIndexAsk { id, session } => {
            Kind::ReadIndexAsk(wire::ReadIndexAsk { id: *id, session: session_to_wire(*session) })
        }
        Message::ReadIndex { id, term, index } => {
            Kind::ReadIndex(wire::ReadIndex { id: *id, term: term.0, index: index.0 })
        }
        Message::ReadIndexRefused { id } => Kind::ReadIndexRefused(wire::ReadIndexRefused { id: *id }),
        Message::Leave { process } => Kind::Leave(wire::Leave { process: Some(process_to_wire(process)) }),
        Message::Left { process } => Kind::Left(wire::Left { process: Some(process_to_wire(process)) }),
    }
}

pub(crate) fn from_kind(kind: Kind) -> Result<Message, InvalidMessage> {
    Ok(match kind {
        Kind::ElectorBeat(beat) => Message::Beat(beat_from_wire(beat)?),
        Kind::NodeReport(report) => Message::Report(report_from_wire(report)?),
        Kind::PromiseAsk(m) => Message::PromiseAsk { election: m.election, term: term_from_wire(m.term)? },
        Kind::Promised(m) => Message::Promised {
            election: m.election,
            term: term_from_wire(m.term)?,
            process: process_from_wire(m.process)?,
            end: run_from_wire(m.end)?,
            stopping: m.stopping,
            bucket_age: m.store_age_ms,
            building: m.building,
        },
        Kind::PromiseRefused(m) => {
            Message::PromiseRefused { election: m.election, promised: term_from_wire(m.promised)? }
        }
        Kind::HearsAsk(m) => Message::HearsAsk { query: m.query, term: term_from_wire(m.term)? },
        Kind::Hears(m) => Message::Hears {
            query: m.query,
            incarnation: incarnation_from_wire(&m.incarnation)?,
            hears: m.hears,
            primary_bucket_age: m.primary_store_age_ms,
        },
        Kind::ElectorGoneAsk(m) => Message::ElectorGoneAsk { query: m.query, session: session_from_wire(&m.session)? },
        Kind::ElectorGone(m) => Message::ElectorGone { query: m.query, gone: m.gone },
        Kind::ElectorResigns(m) => Message::ElectorResigns { session: session_from_wire(&m.session)? },
        Kind::Elected(m) => Message::Elected { term: term_from_wire(m.term)?, primary: process_from_wire(m.primary)? },
        Kind::HandOver(m) => Message::HandOver {
            term: term_from_wire(m.term)?,
            reason: match m.reason() {
                wire::hand_over::Reason::Planned => TransferReason::Planned,
                wire::hand_over::Reason::StoreUnreachable => TransferReason::BucketUnreachable,
                wire::hand_over::Reason::Refused => TransferReason::Refused,
                wire::hand_over::Reason::Unspecified => {
                    return Err(bad("a leadership transfer with an unknown reason"));
                }
            },
            to: if m.to.is_empty() { None } else { Some(node_id(m.to)?) },
        },
        Kind::Confirm(m) => Message::Confirm { term: term_from_wire(m.term)?, round: m.round },
        Kind::Confirmed(m) => Message::Confirmed {
            term: term_from_wire(m.term)?,
            round: m.round,
            incarnation: incarnation_from_wire(&m.incarnation)?,
        },
        Kind::HigherTerm(m) => Message::HigherTerm { term: term_from_wire(m.term)?, exists: m.exists },
        Kind::ReadIndexAsk(m) => Message::ReadIndexAsk { id: m.id, session: session_from_wire(&m.session)? },
        Kind::ReadIndex(m) => {
            Message::ReadIndex { id: m.id, term: term_from_wire(m.term)?, index: index_from_wire(m.index)? }
        }
        Kind::ReadIndexRefused(m) => Message::ReadIndexRefused { id: m.id },
        Kind::Leave(m) => Message::Leave { process: process_from_wire(m.process)? },
        Kind::Left(m) => Message::Left { process: process_from_wire(m.process)? },
        _ => return Err(bad("of an unexpected kind")),
    })
}

fn report_to_wire(report: &NodeReport) -> wire::NodeReport {
    wire::NodeReport {
        process: Some(process_to_wire(&report.process)),
        address: report.address.clone(),
        promised: report.promised.0,
        end: Some(run_to_wire(report.end)),
        leads: report.leads.map(|(term, serving)| wire::Leads { term: term.0, serving }),
        hears: report.hears.map(|term| term.0),
        store_age_ms: report.bucket_age,
        stopping: report.stopping,
    }
}

fn report_from_wire(report: wire::NodeReport) -> Result<NodeReport, InvalidMessage> {
    let leads = match report.leads {
        None => None,
        Some(leads) => Some((term_from_wire(leads.term)?, leads.serving)),
    };
    Ok(NodeReport {
        process: process_from_wire(report.process)?,
        address: report.address,
        promised: term_from_wire(report.promised)?,
        end: run_from_wire(report.end)?,
        leads,
        hears: report.hears.map(term_from_wire).transpose()?,
        bucket_age: report.store_age_ms,
        stopping: report.stopping,
    })
}

fn beat_to_wire(beat: &ElectorHeartbeat) -> wire::ElectorBeat {
    let names = |nodes: &[NodeId]| nodes.iter().map(|node| node.as_str().to_owned()).collect();
    wire::ElectorBeat {
        elector: Some(process_to_wire(&beat.elector)),
        address: beat.address.clone(),
        counter: beat.counter,
        primary: beat
            .primary
            .as_ref()
            .map(|(term, process)| wire::Primary { term: term.0, process: Some(process_to_wire(process)) }),
        nodes: beat
            .nodes
            .iter()
            .map(|node| wire::RegisteredNode {
                node_id: node.node_id.as_str().to_owned(),
                incarnation: incarnation_to_wire(node.incarnation),
                stopped: node.stopped,
                address: node.address.clone(),
            })
            .collect(),
        quorum_lost: beat.quorum_lost.as_ref().map(|lost| wire::QuorumLost {
            needed: lost.needed as u64,
            answered: names(&lost.answered),
            missing: names(&lost.missing),
        }),
    }
}

fn beat_from_wire(beat: wire::ElectorBeat) -> Result<ElectorHeartbeat, InvalidMessage> {
    let primary = match beat.primary {
        None => None,
        Some(primary) => Some((term_from_wire(primary.term)?, process_from_wire(primary.process)?)),
    };

    let nodes = beat
        .nodes
        .into_iter()
        .map(|node| {
            Ok(RegisteredNode {
                node_id: node_id(node.node_id)?,
                incarnation: incarnation_from_wire(&node.incarnation)?,
                stopped: node.stopped,
                address: node.address,
            })
        })
        .collect::<Result<_, InvalidMessage>>()?;

    let quorum_lost = match beat.quorum_lost {
        None => None,
        Some(lost) => Some(QuorumLost {
            needed: usize::try_from(lost.needed).map_err(|_| bad("the number of promises is out of range"))?,
            answered: node_ids(lost.answered)?,
            missing: node_ids(lost.missing)?,
        }),
    };

    Ok(ElectorHeartbeat {
        elector: process_from_wire(beat.elector)?,
        address: beat.address,
        counter: beat.counter,
        primary,
        nodes,
        quorum_lost,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(name: &str) -> ProcessId {
        ProcessId {
            node_id: NodeId::new(name).expect("valid"),
            incarnation: Incarnation(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10),
            session: Session(u128::MAX - 1),
        }
    }

    fn report() -> NodeReport {
        NodeReport {
            process: process("a"),
            address: "10.0.0.1:2380".into(),
            promised: Term(8),
            end: Run { term: Term(7), last_index: LogIndex(1000) },
            leads: Some((Term(7), false)),
            hears: Some(Term(0)),
            bucket_age: Some(0),
            stopping: true,
        }
    }

    fn beat() -> ElectorHeartbeat {
        ElectorHeartbeat {
            elector: process("e"),
            address: "e:1".into(),
            counter: 5,
            primary: Some((Term(7), process("a"))),
            nodes: vec![RegisteredNode {
                node_id: NodeId::new("b").expect("valid"),
                incarnation: Incarnation(0),
                stopped: true,
                address: String::new(),
            }],
            quorum_lost: Some(QuorumLost {
                needed: 2,
                answered: vec![],
                missing: vec![NodeId::new("b").expect("valid")],
            }),
        }
    }

    /// One message of each kind, plus variants without their optional fields.
    fn messages() -> Vec<Message> {
        let election = 3;
        let term = Term(9);
        let query = 4;
        let session = Session(5);
        let end = Run { term: Term(0), last_index: LogIndex(0) };
        let hand_over = |to: Option<&str>, reason| Message::HandOver {
            term,
            to: to.map(|to| NodeId::new(to).expect("valid")),
            reason,
        };
        let promised = |building| {
            let process = process("a");
            let stopping = false;
            let bucket_age = None;
            Message::Promised { election, term, process, end, stopping, bucket_age, building }
        };
        vec![
            Message::Beat(beat()),
            Message::Beat(ElectorHeartbeat { primary: None, nodes: vec![], quorum_lost: None, ..beat() }),
            Message::Report(report()),
            Message::Report(NodeReport { leads: None, hears: None, bucket_age: None, stopping: false, ..report() }),
            Message::PromiseAsk { election, term },
            promised(false),
            promised(true),
            Message::PromiseRefused { election, promised: term },
            Message::HearsAsk { query, term },
            Message::Hears { query, incarnation: Incarnation(1), hears: true, primary_bucket_age: Some(0) },
            Message::Hears { query, incarnation: Incarnation(1), hears: false, primary_bucket_age: None },
            Message::ElectorGoneAsk { query, session },
            Message::ElectorGone { query, gone: true },
            Message::ElectorResigns { session },
            Message::Elected { term, primary: process("a") },
            hand_over(None, TransferReason::Planned),
            hand_over(Some("b"), TransferReason::BucketUnreachable),
            hand_over(None, TransferReason::Refused),
            Message::Confirm { term, round: 6 },
            Message::Confirmed { term, round: 6, incarnation: Incarnation(2) },
            Message::HigherTerm { term, exists: true },
            Message::ReadIndexAsk { id: 1, session },
            Message::ReadIndex { id: 1, term, index: LogIndex(10) },
            Message::ReadIndexRefused { id: 1 },
            Message::Leave { process: process("a") },
            Message::Left { process: process("a") },
        ]
    }

    #[test]
    fn every_message_round_trips() {
        let messages = messages();
        for message in &messages {
            assert_eq!(decode(encode(message)).as_ref(), Ok(message));
        }
        let kinds: std::collections::HashSet<_> = messages.iter().map(std::mem::discriminant).collect();
        assert_eq!(kinds.len(), 20, "every kind is covered");
    }

    /// The fixture has the first release's encodings, in hex, one per line. Every later release must decode them.
    /// `NETSY_WRITE_FIXTURES=1 cargo test -p netsy-peer --lib fixtures` adds missing ones.
    #[test]
    fn messages_match_their_fixtures() {
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/v1/engine-messages.txt");
        let mut text = std::fs::read_to_string(&path).unwrap_or_default();
        let hex = |message: &Message| encode(message).iter().map(|b| format!("{b:02x}")).collect::<String>();
        let messages = messages();
        let missing = |text: &str| -> Vec<String> {
            messages.iter().map(hex).filter(|line| !text.lines().any(|known| known == line)).collect()
        };
        if std::env::var_os("NETSY_WRITE_FIXTURES").is_some() {
            for line in missing(&text) {
                text += &format!("{line}\n");
            }
            std::fs::write(&path, &text).expect("written");
        }
        assert_eq!(missing(&text), Vec::<String>::new(), "every encoding is unchanged");
        for line in text.lines() {
            let byte = |at: usize| u8::from_str_radix(&line[at..at + 2], 16).expect("hex");
            let bytes: Bytes = (0..line.len()).step_by(2).map(byte).collect::<Vec<u8>>().into();
            let message = decode(bytes).unwrap_or_else(|e| panic!("{line}: {e}"));
            assert!(messages.contains(&message), "{line} is read as {message:?}");
        }
    }

    #[test]
    fn a_term_or_index_near_overflow_is_rejected() {
        let election = 3;
        let process = process("a");
        for number in [u64::MAX, i64::MAX as u64] {
            let term = Term(number);
            let end = Run { term: Term(1), last_index: LogIndex(number) };
            for message in [
                Message::PromiseAsk { election, term },
                Message::PromiseRefused { election, promised: term },
                Message::HigherTerm { term, exists: true },
                Message::Elected { term, primary: process.clone() },
                Message::Beat(ElectorHeartbeat { primary: Some((term, process.clone())), ..beat() }),
                Message::Report(NodeReport { promised: term, ..report() }),
                Message::Report(NodeReport { hears: Some(term), ..report() }),
                Message::Report(NodeReport { leads: Some((term, true)), ..report() }),
                Message::Report(NodeReport { end, ..report() }),
            ] {
                let refused = decode(encode(&message)).expect_err("refused").to_string();
                assert!(refused.ends_with(&format!(" {number} is out of range")), "{refused}");
            }
        }
    }

    #[test]
    fn truncated_or_corrupt_messages_never_panic() {
        for message in messages() {
            let bytes = encode(&message);
            for cut in 0..bytes.len() {
                let _ = decode(bytes.slice(..cut));
                for bit in 0..8 {
                    let mut spoilt = bytes.to_vec();
                    spoilt[cut] ^= 1 << bit;
                    let _ = decode(spoilt.into());
                }
            }
        }
        assert!(decode(Bytes::new()).is_err());
        let nobody = wire::Message { kind: Some(Kind::Leave(wire::Leave { process: None })), ..Default::default() };
        assert!(decode(nobody.encode_to_vec().into()).is_err());
        let unknown = wire::HandOver { reason: 99, ..Default::default() };
        let transfer = wire::Message { kind: Some(Kind::HandOver(unknown)), ..Default::default() };
        assert!(decode(transfer.encode_to_vec().into()).is_err());
    }
}
