//! Encodes the witness messages and stamps of R11.

use crate::engine_wire::{
    self, InvalidMessage, bad, incarnation_from_wire, incarnation_to_wire, node_id, process_from_wire, process_to_wire,
    session_from_wire, session_to_wire, term_from_wire,
};
use netsy_api::engine as wire;
use netsy_protocol::quorum::Voter;
use netsy_protocol::witness::{Stamp, WitnessMessage};
use prost::Message as _;
use wire::message::Kind;

pub(crate) fn to_kind(message: &WitnessMessage) -> Kind {
    match message {
        WitnessMessage::Request { process, boot } => {
            Kind::StampRequest(wire::StampRequest { process: Some(process_to_wire(process)), boot: *boot })
        }
        WitnessMessage::Store { stamp, session, known } => Kind::StoreStamp(wire::StoreStamp {
            stamp: Some(to_wire(stamp)),
            session: session_to_wire(*session),
            known: Some(all_to_wire(known)),
        }),
        WitnessMessage::Stored { stamp, witness, registered } => Kind::StampStored(wire::StampStored {
            stamp: Some(to_wire(stamp)),
            witness: Some(process_to_wire(witness)),
            registered: *registered,
        }),
        WitnessMessage::Counted(stamp) => Kind::StampCounted(to_wire(stamp)),
        WitnessMessage::Superseded(stamp) => Kind::StampSuperseded(to_wire(stamp)),
        WitnessMessage::Promised(promised, stamps) => Kind::StampedPromise(wire::StampedPromise {
            promised: engine_wire::encode(promised),
            stamps: Some(all_to_wire(stamps)),
        }),
    }
}

pub(crate) fn from_kind(kind: Kind) -> Result<WitnessMessage, InvalidMessage> {
    let required = |stamp: Option<wire::Stamp>| from_wire(stamp.ok_or_else(|| bad("a stamp is missing"))?);
    Ok(match kind {
        Kind::StampRequest(m) => WitnessMessage::Request { process: process_from_wire(m.process)?, boot: m.boot },
        Kind::StoreStamp(m) => WitnessMessage::Store {
            stamp: required(m.stamp)?,
            session: session_from_wire(&m.session)?,
            known: all_from_wire(m.known.unwrap_or_default())?,
        },
        Kind::StampStored(m) => WitnessMessage::Stored {
            stamp: required(m.stamp)?,
            witness: process_from_wire(m.witness)?,
            registered: m.registered,
        },
        Kind::StampCounted(stamp) => WitnessMessage::Counted(from_wire(stamp)?),
        Kind::StampSuperseded(stamp) => WitnessMessage::Superseded(from_wire(stamp)?),
        Kind::StampedPromise(m) => WitnessMessage::Promised(
            Box::new(engine_wire::decode(m.promised)?),
            all_from_wire(m.stamps.unwrap_or_default())?,
        ),
        _ => return Err(bad("of an unexpected kind")),
    })
}

/// Encodes stamps for the local database.
pub fn encode_stamps(stamps: &[Stamp]) -> Vec<u8> {
    all_to_wire(stamps).encode_to_vec()
}

/// The inverse of [`encode_stamps`].
pub fn decode_stamps(bytes: &[u8]) -> Result<Vec<Stamp>, InvalidMessage> {
    all_from_wire(wire::Stamps::decode(bytes).map_err(|error| bad(error.to_string()))?)
}

fn to_wire(Stamp { voter, term, number }: &Stamp) -> wire::Stamp {
    let node_id = voter.node_id.to_string();
    let incarnation = incarnation_to_wire(voter.incarnation);
    wire::Stamp { node_id, incarnation, term: term.0, number: *number }
}

fn from_wire(stamp: wire::Stamp) -> Result<Stamp, InvalidMessage> {
    let voter = Voter { node_id: node_id(stamp.node_id)?, incarnation: incarnation_from_wire(&stamp.incarnation)? };
    Ok(Stamp { voter, term: term_from_wire(stamp.term)?, number: stamp.number })
}

fn all_to_wire(stamps: &[Stamp]) -> wire::Stamps {
    wire::Stamps { stamps: stamps.iter().map(to_wire).collect() }
}

fn all_from_wire(stamps: wire::Stamps) -> Result<Vec<Stamp>, InvalidMessage> {
    stamps.stamps.into_iter().map(from_wire).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Incarnation, NodeId, Term};

    #[test]
    fn stored_stamps_keep_their_format() {
        let voter = Voter { node_id: NodeId::new("n1").expect("valid"), incarnation: Incarnation(7) };
        let stamps = vec![Stamp { voter, term: Term(5), number: 2 }];
        let stored = b"\x0a\x1a\x0a\x02n1\x12\x10\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07\x18\x05\x20\x02";
        assert_eq!(encode_stamps(&stamps), stored);
        assert_eq!(decode_stamps(stored), Ok(stamps));
    }
}
