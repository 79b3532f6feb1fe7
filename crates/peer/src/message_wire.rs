//! Encodes and decodes every message of the engine, and the notes that it stores.

use crate::engine_wire::{self, InvalidMessage, bad};
use crate::{delegation_wire, witness_wire};
use bytes::Bytes;
use netsy_api::engine as wire;
use netsy_api::ids::Term;
use netsy_protocol::delegation::DelegationMessage;
use netsy_protocol::message::{Message, PeerMessage};
use prost::Message as _;
use wire::message::Kind;

pub use crate::delegation_wire::{decode_record, encode_record};
pub use crate::witness_wire::{decode_stamps, encode_stamps};

/// Encodes a message.
pub fn encode(message: &PeerMessage) -> Bytes {
    let of_kind = |kind| wire::Message { kind: Some(kind), ..Default::default() };
    let message = match message {
        PeerMessage::Core(message) => of_kind(engine_wire::to_kind(message)),
        PeerMessage::Witness(message) => of_kind(witness_wire::to_kind(message)),
        PeerMessage::Delegation(message) => delegation_wire::to_message(message),
        &PeerMessage::ConfirmingRead { id, session, term } => {
            let request = of_kind(engine_wire::to_kind(&Message::ReadIndexAsk { id, session }));
            wire::Message { confirmed_term: term.0, ..request }
        }
    };
    message.encode_to_vec().into()
}

/// Fails if the message is invalid, or unknown to this version.
pub fn decode(bytes: Bytes) -> Result<PeerMessage, InvalidMessage> {
    let wire::Message { kind, keeps_vote, confirmed_term, destination } =
        wire::Message::decode(bytes).map_err(|error| bad(error.to_string()))?;

    let kind = kind.ok_or_else(|| bad("of unknown kind"))?;
    Ok(match kind {
        Kind::StampRequest(_)
        | Kind::StoreStamp(_)
        | Kind::StampStored(_)
        | Kind::StampCounted(_)
        | Kind::StampSuperseded(_)
        | Kind::StampedPromise(_) => witness_wire::from_kind(kind)?.into(),
        Kind::StoreDelegation(_)
        | Kind::DelegationStored(_)
        | Kind::Poll(_)
        | Kind::Polled(_)
        | Kind::VoterPromiseRequest(_)
        | Kind::Won(_)
        | Kind::Trusted(_)
        | Kind::ElectorPromiseRequest(_) => delegation_wire::from_kind(kind, destination)?.into(),
        _ => match engine_wire::from_kind(kind)? {
            // `Rest` is a process's request to stop and keep its vote, and `Rests` is the Primary's permission.
            Message::Leave { process } if keeps_vote => DelegationMessage::Rest(process).into(),
            Message::Left { process } if keeps_vote => DelegationMessage::Rests(process).into(),
            // R9: the request also counts as its sender's leadership confirmation for that term.
            Message::ReadIndexAsk { id, session } if confirmed_term > 0 => {
                PeerMessage::ConfirmingRead { id, session, term: Term(confirmed_term) }
            }
            message => message.into(),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_message_is_an_error() {
        for bytes in [&b""[..], b"\xff", b"\xf2\x01\0", b"\xf2\x04\0", b"\xf2\x05\0", b"\xf2\x07\0"] {
            assert!(decode(Bytes::from_static(bytes)).is_err(), "{bytes:?}");
        }
    }
}
