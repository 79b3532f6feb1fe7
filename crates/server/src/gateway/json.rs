//! Writes an encoded protobuf message as JSON, piece by piece and in constant memory.
//!
//! `prost-reflect` needs the whole message as a tree, which takes several times the size of a list. This writes the same
//! JSON for the types that etcd's responses use.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, Bytes};
use futures::TryStreamExt;
use netsy_service::body::{PREFIX_BYTES, Pieces};
use netsy_service::status::Status;
use prost::encoding::WireType;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use std::fmt::{Display, Write};

/// A piece ends once it has reached this size.
const PIECE_BYTES: usize = 64 << 10;
/// The part of a `bytes` field that is encoded at a time. A multiple of 3, so that only the last part has padding.
const BASE64_STEP_BYTES: usize = 24 << 10;

/// The JSON of one message.
pub(super) struct JsonPieces {
    input: Input,
    /// The messages that have begun and not ended, outermost first.
    objects: Vec<Object>,
    /// What is left of the `bytes` field that is being written.
    blob_bytes: Option<usize>,
    out: String,
    /// The text after the message.
    suffix: &'static str,
}

struct Object {
    descriptor: MessageDescriptor,
    /// The position in the input at which it ends.
    end: usize,
    last: Option<FieldDescriptor>,
    /// A bit for the number of each field that has been written.
    written: u64,
}

impl JsonPieces {
    /// `framed` holds one length-prefixed message. `is_line` makes it a line of a stream.
    pub(super) async fn new(descriptor: MessageDescriptor, framed: Pieces, is_line: bool) -> Result<Self, Status> {
        let mut input = Input { piece: Bytes::new(), rest: framed, position: 0 };
        let length = input.take(PREFIX_BYTES).await?.slice(1..).get_u32();
        let (prefix, suffix) = if is_line { (r#"{"result":"#, "}\n") } else { ("", "") };
        let mut json = Self { input, objects: vec![], blob_bytes: None, out: prefix.to_owned(), suffix };
        json.begin_object(descriptor, length as usize);
        Ok(json)
    }

    /// Whether the last piece has been returned.
    pub(super) fn is_finished(&self) -> bool {
        self.objects.is_empty()
    }

    /// The next piece, which is empty only after the last.
    pub(super) async fn next_piece(&mut self) -> Result<Bytes, Status> {
        while self.out.len() < PIECE_BYTES
            && let Some(object) = self.objects.last()
        {
            match self.blob_bytes {
                Some(left) => self.continue_blob(left).await?,
                None if self.input.position == object.end => self.end_object(),
                None => self.write_field(object.descriptor.clone()).await?,
            }
        }
        Ok(std::mem::take(&mut self.out).into())
    }

    fn begin_object(&mut self, descriptor: MessageDescriptor, length: usize) {
        self.out.push('{');
        self.objects.push(Object { descriptor, end: self.input.position + length, last: None, written: 0 });
    }

    fn end_object(&mut self) {
        let last = self.objects.pop().and_then(|object| object.last);
        self.out.push_str(if last.is_some_and(|last| last.is_list()) { "]}" } else { "}" });
        if self.is_finished() {
            self.out.push_str(self.suffix);
        }
    }

    /// Converts the next protobuf field to JSON. A nested message or a bytes value is only opened here, and its content
    /// is written later.
    async fn write_field(&mut self, message: MessageDescriptor) -> Result<(), Status> {
        let key = self.input.varint().await?;
        let wire_type = WireType::try_from(key & 7).map_err(malformed)?;
        // The value itself, or the length of what follows.
        let value = match wire_type {
            WireType::Varint | WireType::LengthDelimited => self.input.varint().await?,
            other => return Err(malformed(format_args!("{} has a field of type {other:?}", message.name()))),
        };
        let length = (wire_type == WireType::LengthDelimited).then_some(value as u32 as usize);

        // The Primary may run a later release, with more fields.
        let Some(field) = message.get_field((key >> 3) as u32) else {
            return self.input.take(length.unwrap_or(0)).await.map(drop);
        };
        let is_default = value == 0 && !field.is_list() && !field.supports_presence();
        if is_default {
            return Ok(());
        }

        self.write_name(&field)?;
        match (field.kind(), length) {
            (Kind::Message(nested), Some(length)) => self.begin_object(nested, length),
            (Kind::Bytes, Some(length)) => {
                self.out.push('"');
                self.blob_bytes = Some(length);
            }
            (Kind::String, Some(length)) => {
                let text = self.input.take(length).await?;
                self.write(serde_json::Value::from(String::from_utf8_lossy(&text)));
            }
            (Kind::Bool, None) => self.write(value != 0),
            (Kind::Uint32, None) => self.write(value as u32),
            (Kind::Int64, None) => self.write(format_args!("\"{}\"", value as i64)),
            (Kind::Uint64, None) => self.write(format_args!("\"{value}\"")),
            (Kind::Enum(values), None) => match values.get_value(value as i32) {
                Some(known) => self.write(format_args!("\"{}\"", known.name())),
                None => self.write(value as i32),
            },
            _ => return Err(malformed(format_args!("{} has an unexpected type", field.full_name()))),
        }
        Ok(())
    }

    /// Writes what precedes a value of `field`.
    fn write_name(&mut self, field: &FieldDescriptor) -> Result<(), Status> {
        let Some(object) = self.objects.last_mut() else { return Ok(()) };
        let last = object.last.replace(field.clone());
        if field.is_list() && last.as_ref() == Some(field) {
            self.out.push(',');
            return Ok(());
        }

        // Protobuf allows a field to come again later, but in JSON that would hide its earlier values.
        let bit = 1u64.checked_shl(field.number()).unwrap_or(0);
        if object.written & bit != 0 {
            return Err(malformed(format_args!("{} comes twice", field.full_name())));
        }
        object.written |= bit;

        let separator = last.map_or("", |last| if last.is_list() { "]," } else { "," });
        let colon = if field.is_list() { "\":[" } else { "\":" };
        self.out.extend([separator, "\"", field.name(), colon]);
        Ok(())
    }

    async fn continue_blob(&mut self, left: usize) -> Result<(), Status> {
        let part = self.input.take(left.min(BASE64_STEP_BYTES)).await?;
        BASE64_STANDARD.encode_string(&part, &mut self.out);
        self.blob_bytes = Some(left - part.len()).filter(|left| *left > 0);
        if self.blob_bytes.is_none() {
            self.out.push('"');
        }
        Ok(())
    }

    fn write(&mut self, value: impl Display) {
        // Writing to a string cannot fail.
        let _ = write!(self.out, "{value}");
    }
}

/// An encoded message whose pieces may end anywhere.
struct Input {
    piece: Bytes,
    rest: Pieces,
    /// The number of bytes consumed.
    position: usize,
}

impl Input {
    async fn refill(&mut self) -> Result<(), Status> {
        while self.piece.is_empty() {
            self.piece = self.rest.try_next().await?.ok_or_else(|| malformed("it is truncated"))?;
        }
        Ok(())
    }

    async fn varint(&mut self) -> Result<u64, Status> {
        let mut value = 0;
        for shift in (0..u64::BITS).step_by(7) {
            self.refill().await?;
            self.position += 1;
            let byte = self.piece.get_u8();
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(malformed("a number is too long"))
    }

    /// The next `count` bytes. They are copied only if they span pieces.
    async fn take(&mut self, count: usize) -> Result<Bytes, Status> {
        self.position += count;
        if count <= self.piece.len() {
            return Ok(self.piece.split_to(count));
        }

        let mut joined = vec![];
        while joined.len() < count {
            self.refill().await?;
            let part = self.piece.split_to(self.piece.len().min(count - joined.len()));
            joined.extend_from_slice(&part);
        }
        Ok(joined.into())
    }
}

fn malformed(reason: impl Display) -> Status {
    Status::internal(format!("netsy: the response cannot be converted to JSON: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, StreamExt, stream};
    use netsy_api::etcdserverpb::RangeResponse;
    use netsy_api::mvccpb::KeyValue;
    use netsy_service::body::framed;
    use proptest::prelude::*;
    use proptest::test_runner::{RngAlgorithm, TestRng};
    use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions, Value};

    fn pool() -> DescriptorPool {
        DescriptorPool::decode(netsy_api::ETCD_DESCRIPTORS).expect("valid")
    }

    fn convert(descriptor: &MessageDescriptor, framed: &[u8], cut: usize) -> Result<Vec<Bytes>, Status> {
        let input: Vec<Bytes> = framed.chunks(cut).map(Bytes::copy_from_slice).collect();
        let input = stream::iter(input).map(Ok).boxed();
        let mut json = JsonPieces::new(descriptor.clone(), input, false).now_or_never().expect("in memory")?;
        let next = || (!json.is_finished()).then(|| json.next_piece().now_or_never().expect("in memory"));
        std::iter::from_fn(next).take(1_000).collect()
    }

    fn expected(message: &DynamicMessage) -> serde_json::Value {
        let options = SerializeOptions::new().use_proto_field_name(true);
        message.serialize_with_options(serde_json::value::Serializer, &options).expect("valid")
    }

    fn random_message(descriptor: MessageDescriptor, depth: usize, rng: &mut TestRng) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            let count = if depth > 5 { 0 } else { rng.next_u32() % 4 };
            let mut values: Vec<_> = (0..count).map(|_| random_value(field.kind(), depth, rng)).collect();
            let value = if field.is_list() { Some(Value::List(values)) } else { values.pop() };
            if let Some(value) = value {
                message.set_field(&field, value);
            }
        }
        message
    }

    fn random_value(kind: Kind, depth: usize, rng: &mut TestRng) -> Value {
        let number = [0, 1, 2, 300, u64::MAX, rng.next_u64()][rng.next_u32() as usize % 6];
        match kind {
            Kind::Message(nested) => Value::Message(random_message(nested, depth + 1, rng)),
            Kind::Bytes => Value::Bytes(number.to_le_bytes()[..number as usize % 8].to_vec().into()),
            Kind::String => Value::String("\"\\\n\u{e9}<".repeat(number as usize % 3)),
            Kind::Bool => Value::Bool(number != 0),
            Kind::Uint32 => Value::U32(number as u32),
            Kind::Int64 => Value::I64(number as i64),
            Kind::Uint64 => Value::U64(number),
            Kind::Enum(_) => Value::EnumNumber(number as i32),
            other => panic!("a response has a field of type {other:?}, which the gateway cannot write"),
        }
    }

    #[test]
    fn every_response_gets_the_json_of_prost_reflect() {
        let mut rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
        for service in pool().services() {
            for descriptor in service.methods().map(|method| method.output()) {
                for cut in (1..20).chain([usize::MAX]) {
                    let message = random_message(descriptor.clone(), 0, &mut rng);
                    let json = convert(&descriptor, &framed(&message), cut).expect("valid").concat();
                    assert_eq!(serde_json::from_slice::<serde_json::Value>(&json).expect("JSON"), expected(&message));
                }
            }
        }
    }

    #[test]
    fn a_long_value_takes_short_pieces() {
        let descriptor = pool().get_message_by_name("etcdserverpb.RangeResponse").expect("known");
        let kv = KeyValue { value: (0..500_000).map(|at| (at % 251) as u8).collect(), ..KeyValue::default() };
        let encoded = framed(&RangeResponse { kvs: vec![kv; 2], count: 2, ..RangeResponse::default() });
        let pieces = convert(&descriptor, &encoded, 10_000).expect("valid");
        assert!(pieces.iter().all(|piece| piece.len() < 2 * PIECE_BYTES));
        let message = DynamicMessage::decode(descriptor, encoded.slice(PREFIX_BYTES..)).expect("valid");
        assert!(serde_json::from_slice::<serde_json::Value>(&pieces.concat()).expect("JSON") == expected(&message));
    }

    #[test]
    fn unknown_fields_are_skipped_and_ambiguous_messages_fail() {
        let descriptor = pool().get_message_by_name("etcdserverpb.RangeResponse").expect("known");
        let json = |fields: &[u8]| {
            let framed = [&[0, 0, 0, 0, fields.len() as u8], fields].concat();
            convert(&descriptor, &framed, 1).map(|pieces| pieces.concat())
        };
        assert_eq!(json(&[0x78, 5, 0x7a, 1, 9, 0x18, 0, 0x20, 1]), Ok(br#"{"count":"1"}"#.to_vec()));
        assert!(json(&[0x12, 0, 0x20, 1, 0x12, 0]).is_err(), "a list in two parts");
        assert!(json(&[0x12, 9, 0x10]).is_err(), "truncated");
    }
}
