//! A client that calls any method by name, with or without a token.

use bytes::{Buf, BufMut, Bytes};
use netsy_api::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use netsy_e2e::{Client, WatchStream};
use prost::Message;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::{Request, Status, Streaming};

const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub struct User {
    client: Client,
    pub token: Option<String>,
}

impl User {
    pub fn anonymous(client: Client) -> Self {
        Self { client, token: None }
    }

    pub fn with_token(&self, token: &str) -> Self {
        Self { client: self.client.clone(), token: Some(token.to_owned()) }
    }

    fn metadata(&self) -> MetadataMap {
        let mut metadata = MetadataMap::new();
        if let Some(token) = &self.token {
            metadata.insert("token", token.parse().expect("an ASCII token"));
        }
        metadata
    }

    pub fn watch(&self) -> WatchStream {
        self.client.watch_with(self.metadata())
    }

    /// Opens a keep-alive stream.
    pub async fn keep_alive(&self) -> (Sender<LeaseKeepAliveRequest>, Streaming<LeaseKeepAliveResponse>) {
        let (renewals, incoming) = tokio::sync::mpsc::channel(1);
        let mut request = Request::new(tokio_stream::wrappers::ReceiverStream::new(incoming));
        *request.metadata_mut() = self.metadata();
        (renewals, self.client.lease().lease_keep_alive(request).await.expect("a stream").into_inner())
    }

    /// Sends one message and returns the first response. `method` is `Service/Method`; the package defaults to etcd's.
    pub async fn raw(&self, method: &str, encoded: Vec<u8>) -> Result<Bytes, Status> {
        let package = if method.contains('.') { "" } else { "etcdserverpb." };
        let path = format!("/{package}{method}").parse().expect("a path");
        let mut request = Request::new(tokio_stream::once(encoded));
        *request.metadata_mut() = self.metadata();
        let mut grpc = tonic::client::Grpc::new(self.client.channel());
        let call = async {
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            grpc.streaming(request, path, Verbatim).await?.into_inner().message().await
        };
        let first = tokio::time::timeout(TIMEOUT, call).await.unwrap_or_else(|_| panic!("{method} timed out"));
        first.map(Option::unwrap_or_default)
    }

    pub async fn send(&self, method: &str, request: impl Message) -> Result<Bytes, Status> {
        self.raw(method, request.encode_to_vec()).await
    }

    pub async fn call<R: Message + Default>(&self, method: &str, request: impl Message) -> Result<R, Status> {
        self.send(method, request).await.map(|response| R::decode(response).expect("a valid response"))
    }
}

struct Verbatim;

impl Codec for Verbatim {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
