//! Converts between JSON and protobuf, driven by the descriptors of the `.proto` files.

use super::spelling;
use bytes::Bytes;
use netsy_node::{Reservation, ResponseBudget};
use netsy_service::errors::status;
use netsy_service::rpc::Rpc;
use netsy_service::status::{Code, Status};
use prost::Message;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor, SerializeOptions};
use std::sync::LazyLock;

/// A larger message is converted on a blocking thread.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Charged to the response budget while a response is converted, as a multiple of its protobuf size.
const WORKING_SIZE_FACTOR: usize = 6;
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

    /// Converts a response, which stays charged to `budget` until it is dropped. `streamed` makes it a line of a stream.
    pub(super) async fn response(
        &self,
        encoded: Bytes,
        streamed: bool,
        budget: &ResponseBudget,
    ) -> Result<Bytes, Status> {
        if encoded.len() <= INLINE_BYTES_MAX {
            return self.to_json(encoded, streamed);
        }
        let mut reservation = Reservation::default();
        budget.adopt(&mut reservation, encoded.len() * WORKING_SIZE_FACTOR).await.map_err(status)?;
        let this = self.clone();
        let converted = tokio::task::spawn_blocking(move || (this.to_json(encoded, streamed), reservation));
        let (json, mut reservation) = converted.await.map_err(|error| internal(&error))?;
        let json = json?;
        budget.adopt(&mut reservation, json.len()).await.map_err(status)?;
        Ok(reservation.attach(json))
    }

    fn to_json(&self, encoded: Bytes, streamed: bool) -> Result<Bytes, Status> {
        let message = DynamicMessage::decode(self.0.output(), encoded).map_err(|error| internal(&error))?;
        let (open, close) = if streamed { (r#"{"result":"#, "}\n") } else { ("", "") };
        let mut json = Vec::from(open);
        let options = SerializeOptions::new().use_proto_field_name(true);
        message
            .serialize_with_options(&mut serde_json::Serializer::new(&mut json), &options)
            .map_err(|error| internal(&error))?;
        json.extend_from_slice(close.as_bytes());
        Ok(json.into())
    }
}

fn internal(error: &dyn std::fmt::Display) -> Status {
    Status::internal(format!("netsy: the response cannot be converted to JSON: {error}"))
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
