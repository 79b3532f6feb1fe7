//! Converts between JSON and protobuf, driven by the descriptors of the `.proto` files.

use super::json::JsonPieces;
use super::spelling;
use bytes::Bytes;
use futures::{StreamExt, stream};
use netsy_node::Reservation;
use netsy_service::body::{Body, Pieces};
use netsy_service::rpc::Rpc;
use netsy_service::status::{Code, Status};
use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor};
use std::sync::LazyLock;

/// Bounds the part of a request that an error message repeats.
const ERROR_CHARS_MAX: usize = 200;

/// The message types of one procedure.
#[derive(Clone)]
pub(super) struct Transcoder(MethodDescriptor);

impl Transcoder {
    pub(super) fn of(rpc: Rpc) -> Option<Self> {
        static POOL: LazyLock<Option<DescriptorPool>> =
            LazyLock::new(|| DescriptorPool::decode(netsy_api::ETCD_DESCRIPTORS).ok());
        POOL.as_ref()?
            .get_service_by_name(rpc.service())?
            .methods()
            .find(|method| method.name() == rpc.method())
            .map(Self)
    }

    /// Encodes a request. As in etcd, unknown fields are ignored.
    pub(super) fn request(&self, json: &[u8]) -> Result<Bytes, Status> {
        let options = DeserializeOptions::new().deny_unknown_fields(false);
        let json = spelling::exact_numbers(json);
        let mut text = serde_json::Deserializer::from_slice(&json);
        // Few requests need the second attempt, which builds a tree first.
        let parsed = DynamicMessage::deserialize_with_options(self.0.input(), &mut text, &options).or_else(|error| {
            let mut tree = serde_json::from_slice(&json)?;
            // Only the first error has a line and a column.
            spelling::plain_strings(&self.0.input(), &mut tree).then_some(()).ok_or(error)?;
            DynamicMessage::deserialize_with_options(self.0.input(), tree, &options)
        });
        match parsed {
            Ok(message) => Ok(message.encode_to_vec().into()),
            Err(error) => {
                let reason: String = error.to_string().chars().take(ERROR_CHARS_MAX).collect();
                Err(Status::new(
                    Code::InvalidArgument,
                    format!("netsy: not a valid {}: {reason}", self.0.input().name()),
                ))
            }
        }
    }

    /// Converts a response to JSON, and that of a stream to a line. A long one is converted as its pieces are taken, so
    /// it needs no more memory than over gRPC, and keeps its reservation and its length in protobuf.
    pub(super) async fn response(self, mut body: Body) -> Result<Body, Status> {
        let (encoded, length) = match &mut body {
            Body::Whole(bytes) => (stream::iter([Ok(bytes.clone())]).boxed(), bytes.len()),
            Body::Pieces(long) => (std::mem::replace(&mut long.pieces, stream::empty().boxed()), long.length),
        };
        let mut json = self.json(encoded).await?;
        let first = json.next_piece().await?;
        if json.is_finished() {
            return Ok(Body::Whole(first));
        }

        let pieces = stream::iter([Ok(first)]).chain(stream::try_unfold(json, next_piece)).boxed();
        Ok(match body {
            Body::Whole(_) => Body::streamed(pieces, length, Reservation::default()),
            Body::Pieces(mut long) => {
                long.pieces = pieces;
                Body::Pieces(long)
            }
        })
    }

    /// Begins to convert an encoded response.
    pub(super) async fn json(&self, encoded: Pieces) -> Result<JsonPieces, Status> {
        JsonPieces::new(self.0.output(), encoded, self.0.is_server_streaming()).await
    }
}

async fn next_piece(mut json: JsonPieces) -> Result<Option<(Bytes, JsonPieces)>, Status> {
    if json.is_finished() {
        return Ok(None);
    }
    let piece = json.next_piece().await?;
    Ok(Some((piece, json)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_service::request::Envelope;

    #[test]
    fn fuzz_json_requests() {
        let txn = br#"{"compare":[{"target":"CREATE","key":"YQ==","createRevision":"0"}],"success":[
            {"request_put":{"key":"YQ==","lease":9007199254740993}},{"requestTxn":{"failure":[{"request_range":{"sort_order":2}}]}}]}"#;
        let transcoder = Transcoder::of(Rpc::Txn).expect("known");
        transcoder.request(txn).expect("valid");
        netsy_fuzz::run("JSON requests", &[txn.to_vec()], 20_000, |input| match transcoder.request(input) {
            Ok(encoded) => {
                assert!(Envelope::decode(Rpc::Txn, encoded).is_ok());
                netsy_fuzz::Verdict::Accepted
            }
            Err(_) => netsy_fuzz::Verdict::Refused,
        });
    }
}
