//! Encodes and decodes every message of the engine, and the notes that it stores.

use crate::engine_wire::{self, InvalidMessage};
use crate::{delegation_wire, witness_wire};
use bytes::Bytes;
use netsy_api::ids::Term;
use netsy_protocol::message::{Message, PeerMessage};
use prost::Message as _;

pub use crate::delegation_wire::{decode_record, encode_record};
pub use crate::witness_wire::{decode_stamps, encode_stamps};

/// The field that follows a `ReadIndexAsk` whose sender confirms a term. A release that does not know it ignores it.
#[derive(prost::Message)]
struct Confirms {
    #[prost(uint64, tag = "97")]
    term: u64,
}

/// Encodes a message.
pub fn encode(message: &PeerMessage) -> Bytes {
    match message {
        PeerMessage::Core(message) => engine_wire::encode(message),
        PeerMessage::Witness(message) => witness_wire::encode(message),
        PeerMessage::Delegation(message) => delegation_wire::encode(message),
        &PeerMessage::ConfirmingRead { id, session, term } => {
            let request = engine_wire::encode(&Message::ReadIndexAsk { id, session });
            [&request[..], &Confirms { term: term.0 }.encode_to_vec()].concat().into()
        }
    }
}

/// A message is one field, and `netsy/engine.proto` gives each family its own range of field numbers.
pub fn decode(bytes: Bytes) -> Result<PeerMessage, InvalidMessage> {
    match prost::encoding::decode_key(&mut &bytes[..]) {
        Ok((64..80, _)) => witness_wire::decode(bytes).map(PeerMessage::Witness),
        Ok((80..96, _)) => delegation_wire::decode(bytes).map(PeerMessage::Delegation),
        Ok((19 | 20, _)) if let Some(message) = delegation_wire::decode_resting(bytes.clone()) => Ok(message.into()),
        _ => Ok(match engine_wire::decode(bytes.clone())? {
            Message::ReadIndexAsk { id, session }
                if let Ok(Confirms { term: term @ 1.. }) = Confirms::decode(bytes) =>
            {
                PeerMessage::ConfirmingRead { id, session, term: Term(term) }
            }
            message => message.into(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Incarnation, NodeId, Session};
    use netsy_protocol::delegation::{DelegationMessage, DelegationRecord};
    use netsy_protocol::manifest::ProcessId;
    use netsy_protocol::witness::WitnessMessage;

    #[test]
    fn the_first_and_last_message_of_each_family_is_decoded() {
        let node_id = NodeId::new("n1").expect("valid");
        let session = Session(8);
        let process = ProcessId { node_id, incarnation: Incarnation(7), session };
        let left = Message::Left { process: process.clone() };
        for message in [
            PeerMessage::from(Message::PromiseAsk { election: 1, term: Term(2) }),
            left.clone().into(),
            WitnessMessage::Request { process, boot: 1 }.into(),
            WitnessMessage::Promised(Box::new(left), vec![]).into(),
            DelegationMessage::Store(DelegationRecord::default()).into(),
            DelegationMessage::Trusted { term: Term(7), session }.into(),
        ] {
            assert_eq!(decode(encode(&message)), Ok(message));
        }
    }

    #[test]
    fn an_older_release_takes_a_stop_with_a_vote_for_one_without() {
        let node_id = NodeId::new("n1").expect("valid");
        let process = ProcessId { node_id, incarnation: Incarnation(7), session: Session(8) };
        for (message, older) in [
            (DelegationMessage::Rest(process.clone()), Message::Leave { process: process.clone() }),
            (DelegationMessage::Rests(process.clone()), Message::Left { process: process.clone() }),
        ] {
            let message = PeerMessage::from(message);
            assert_eq!(engine_wire::decode(encode(&message)), Ok(older));
            assert_eq!(decode(encode(&message)), Ok(message));
        }
    }

    #[test]
    fn an_older_release_takes_a_confirming_read_for_a_plain_one() {
        let id = 3;
        let session = Session(8);
        let message = PeerMessage::ConfirmingRead { id, session, term: Term(7) };
        let plain = Message::ReadIndexAsk { id, session };
        assert_eq!(engine_wire::decode(encode(&message)), Ok(plain.clone()));
        for message in [message, plain.into()] {
            assert_eq!(decode(encode(&message)), Ok(message));
        }
    }

    #[test]
    fn an_unknown_message_is_an_error() {
        for bytes in [&b""[..], b"\xff", b"\xf2\x01\0", b"\xf2\x04\0", b"\xf2\x05\0", b"\xf2\x07\0"] {
            assert!(decode(Bytes::from_static(bytes)).is_err(), "{bytes:?}");
        }
    }
}
