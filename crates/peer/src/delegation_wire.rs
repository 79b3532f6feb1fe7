//! Encodes the messages and records of R15 to R17, by which the voters elect, and of R31, by which a cluster moves.

use crate::engine_wire::{
    InvalidMessage, bad, incarnation_from_wire, incarnation_to_wire, node_id, number_from_wire, process_from_wire,
    process_to_wire, run_from_wire, run_to_wire, session_from_wire, session_to_wire, term_from_wire,
};
use bytes::Bytes;
use netsy_api::destination::Destination;
use netsy_api::engine as wire;
use netsy_api::ids::Nonce;
use netsy_protocol::delegation::{Delegation, DelegationMessage, DelegationRecord, PrimaryState};
use netsy_protocol::manifest::Recovered;
use netsy_protocol::quorum::Voter;
use netsy_protocol::reconcile::Run;
use prost::Message as _;
use wire::message::Kind;

pub(crate) fn to_message(message: &DelegationMessage) -> wire::Message {
    let kind = match message {
        DelegationMessage::Store(record) => Kind::StoreDelegation(to_wire(record)),
        DelegationMessage::Stored { term, number, incarnation, reaches_bucket } => {
            Kind::DelegationStored(wire::DelegationStored {
                term: term.0,
                number: *number,
                incarnation: incarnation_to_wire(*incarnation),
                reaches_bucket: *reaches_bucket,
            })
        }
        DelegationMessage::Poll(record) => Kind::Poll(to_wire(record)),
        DelegationMessage::Polled { record, incarnation, promised, primary } => {
            let (primary_term, heard) = match primary {
                PrimaryState::Heard(term, process) => (term.0, Some(process_to_wire(process))),
                PrimaryState::Electing | PrimaryState::Lost => (0, None),
            };
            Kind::Polled(wire::Polled {
                record: Some(to_wire(record)),
                incarnation: incarnation_to_wire(*incarnation),
                promised: promised.0,
                primary: heard,
                primary_term,
                electing: *primary == PrimaryState::Electing,
            })
        }
        DelegationMessage::PromiseRequest { election, term, record } => {
            let record = Some(to_wire(record));
            Kind::VoterPromiseRequest(wire::VoterPromiseRequest { election: *election, term: term.0, record })
        }
        &DelegationMessage::ElectorRequest { election, term, moves } => {
            Kind::ElectorPromiseRequest(wire::ElectorPromiseRequest { election, term: term.0, moves })
        }
        DelegationMessage::Won { term, session, record } => {
            Kind::Won(wire::Won { term: term.0, session: session_to_wire(*session), record: Some(to_wire(record)) })
        }
        DelegationMessage::Trusted { term, session } => {
            Kind::Trusted(wire::Trusted { term: term.0, session: session_to_wire(*session) })
        }
        DelegationMessage::Rest(process) => Kind::Leave(wire::Leave { process: Some(process_to_wire(process)) }),
        DelegationMessage::Rests(process) => Kind::Left(wire::Left { process: Some(process_to_wire(process)) }),
    };

    wire::Message {
        kind: Some(kind),
        keeps_vote: matches!(message, DelegationMessage::Rest(_) | DelegationMessage::Rests(_)),
        confirmed_term: 0,
        destination: record_in(message).and_then(destination_to_wire),
    }
}

fn record_in(message: &DelegationMessage) -> Option<&DelegationRecord> {
    match message {
        DelegationMessage::Store(record)
        | DelegationMessage::Poll(record)
        | DelegationMessage::Polled { record, .. }
        | DelegationMessage::PromiseRequest { record, .. }
        | DelegationMessage::Won { record, .. } => Some(record),
        DelegationMessage::Stored { .. }
        | DelegationMessage::ElectorRequest { .. }
        | DelegationMessage::Trusted { .. }
        | DelegationMessage::Rest(_)
        | DelegationMessage::Rests(_) => None,
    }
}

/// `destination` belongs to the record in the message.
pub(crate) fn from_kind(
    kind: Kind,
    destination: Option<wire::Destination>,
) -> Result<DelegationMessage, InvalidMessage> {
    let required = |record: Option<_>| {
        let record = record.ok_or_else(|| bad("a delegation record is missing"))?;
        from_wire(wire::DelegationRecord { destination, ..record })
    };
    Ok(match kind {
        Kind::ElectorPromiseRequest(m) => {
            DelegationMessage::ElectorRequest { election: m.election, term: term_from_wire(m.term)?, moves: m.moves }
        }
        Kind::StoreDelegation(record) => DelegationMessage::Store(required(Some(record))?),
        Kind::DelegationStored(m) => DelegationMessage::Stored {
            term: term_from_wire(m.term)?,
            number: m.number,
            incarnation: incarnation_from_wire(&m.incarnation)?,
            reaches_bucket: m.reaches_bucket,
        },
        Kind::Poll(record) => DelegationMessage::Poll(required(Some(record))?),
        Kind::Polled(m) => DelegationMessage::Polled {
            record: required(m.record)?,
            incarnation: incarnation_from_wire(&m.incarnation)?,
            promised: term_from_wire(m.promised)?,
            primary: match m.primary {
                Some(process) => {
                    PrimaryState::Heard(term_from_wire(m.primary_term)?, process_from_wire(Some(process))?)
                }
                None if m.electing => PrimaryState::Electing,
                None => PrimaryState::Lost,
            },
        },
        Kind::VoterPromiseRequest(m) => DelegationMessage::PromiseRequest {
            election: m.election,
            term: term_from_wire(m.term)?,
            record: required(m.record)?,
        },
        Kind::Won(m) => DelegationMessage::Won {
            term: term_from_wire(m.term)?,
            session: session_from_wire(&m.session)?,
            record: required(m.record)?,
        },
        Kind::Trusted(m) => {
            DelegationMessage::Trusted { term: term_from_wire(m.term)?, session: session_from_wire(&m.session)? }
        }
        _ => return Err(bad("of an unexpected kind")),
    })
}

/// Encodes a record for the local database.
pub fn encode_record(record: &DelegationRecord) -> Vec<u8> {
    wire::DelegationRecord { destination: destination_to_wire(record), ..to_wire(record) }.encode_to_vec()
}

/// The inverse of [`encode_record`]. No bytes are the record of a node that has seen none.
pub fn decode_record(bytes: &[u8]) -> Result<DelegationRecord, InvalidMessage> {
    from_wire(wire::DelegationRecord::decode(bytes).map_err(|error| bad(error.to_string()))?)
}

fn to_wire(record: &DelegationRecord) -> wire::DelegationRecord {
    let voter = |voter: &Voter| wire::DelegatedVoter {
        node_id: voter.node_id.to_string(),
        incarnation: incarnation_to_wire(voter.incarnation),
    };
    let delegation = record.delegation.as_ref().map(|delegation| wire::Delegation {
        voters: delegation.voters.iter().map(voter).collect(),
        quorum: delegation.quorum,
        copies_min: delegation.copies_min as u64,
        recovered: delegation.recovered.map(|r| run_to_wire(Run { term: r.term, last_index: r.index })),
        config_version: delegation.config_version,
    });
    wire::DelegationRecord { term: record.term.0, number: record.number, delegation, destination: None }
}

fn destination_to_wire(record: &DelegationRecord) -> Option<wire::Destination> {
    record.destination.as_ref().map(|destination| wire::Destination {
        number: destination.number,
        claim: Bytes::copy_from_slice(&destination.claim.0.to_be_bytes()),
        url: destination.url.clone(),
    })
}

fn from_wire(record: wire::DelegationRecord) -> Result<DelegationRecord, InvalidMessage> {
    Ok(DelegationRecord {
        term: term_from_wire(record.term)?,
        number: number_from_wire("a record's number", record.number)?,
        delegation: record.delegation.map(delegation_from_wire).transpose()?,
        destination: record.destination.map(destination_from_wire).transpose()?,
    })
}

fn destination_from_wire(destination: wire::Destination) -> Result<Destination, InvalidMessage> {
    let claim = <[u8; 16]>::try_from(&destination.claim[..]).map_err(|_| bad("a claim is not 16 bytes"))?;
    Ok(Destination {
        number: number_from_wire("a move's number", destination.number)?,
        claim: Nonce(u128::from_be_bytes(claim)),
        url: destination.url,
    })
}

fn delegation_from_wire(delegation: wire::Delegation) -> Result<Delegation, InvalidMessage> {
    let voter = |voter: wire::DelegatedVoter| {
        Ok(Voter { node_id: node_id(voter.node_id)?, incarnation: incarnation_from_wire(&voter.incarnation)? })
    };
    let recovered = delegation.recovered.map(|run| run_from_wire(Some(run))).transpose()?;
    Ok(Delegation {
        voters: delegation.voters.into_iter().map(voter).collect::<Result<_, InvalidMessage>>()?,
        quorum: delegation.quorum,
        copies_min: usize::try_from(delegation.copies_min).map_err(|error| bad(error.to_string()))?,
        recovered: recovered.map(|run| Recovered { term: run.term, index: run.last_index }),
        config_version: delegation.config_version,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Incarnation, LogIndex, NodeId, Session, Term};
    use netsy_protocol::manifest::ProcessId;

    fn process() -> ProcessId {
        ProcessId { node_id: NodeId::new("n1").expect("valid"), incarnation: Incarnation(7), session: Session(8) }
    }

    fn record() -> DelegationRecord {
        let recovered = Some(Recovered { term: Term(3), index: LogIndex(4) });
        let delegation =
            Delegation { voters: vec![process().voter()], quorum: -1, copies_min: 1, recovered, config_version: 9 };
        DelegationRecord { term: Term(5), number: 2, delegation: Some(delegation), destination: None }
    }

    fn destination() -> Destination {
        Destination { number: 1, claim: Nonce(9), url: "s3://b".to_owned() }
    }

    #[test]
    fn stored_records_keep_their_format() {
        let delegation = b"\x08\x05\x10\x02\x1a\x24\x0a\x16\x0a\x02n1\x12\x10\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07\
            \x10\x01\x18\x01\x22\x04\x08\x03\x10\x04\x28\x09";
        let revocation = DelegationRecord { delegation: None, ..record() };
        let moved = b"\x08\x05\x10\x02\x92\x06\x1c\x08\x01\x12\x10\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x09\x1a\x06s3://b";
        let all: [(&[u8], _); 4] = [
            (delegation, record()),
            (moved, DelegationRecord { destination: Some(destination()), ..revocation.clone() }),
            (b"\x08\x05\x10\x02", revocation),
            (b"", DelegationRecord::default()),
        ];
        for (stored, record) in all {
            assert_eq!(encode_record(&record), stored);
            assert_eq!(decode_record(stored), Ok(record));
        }
    }
}
