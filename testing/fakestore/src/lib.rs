//! An in-process object store with fault injection, for testing code that uses a bucket over HTTP.
//!
//! It listens on loopback and implements what `object_store` needs of Amazon S3, Azure Blob Storage and Google Cloud
//! Storage's XML API. Conditional writes are atomic, listings are paginated, S3 ETags are equal for equal bodies, and
//! GCS generations never repeat. The conformance suite in `objects` runs against both the fake and real servers, which
//! keeps the fake faithful.
//!
//! It is only for tests: it checks no signatures and keeps everything in memory.
//!
//! Start at [`FakeStore::start`] and [`Fault`]; [`real`] starts real servers, and [`key_service`] mocks key services.

pub mod azure;
mod fault;
pub mod key_service;
mod objects;
pub mod ports;
pub mod real;
mod rights;
mod server;
pub mod signed;
mod wire;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{ServerConfig, crypto};

pub use fault::{Calls, Fault, FaultHandle, FaultKind, Op};
pub use objects::{Conditions, Dialect};
pub use rights::Denial;

use server::State;

/// The name of the only bucket.
pub const BUCKET: &str = "test";

/// A running fake. It stops when dropped.
pub struct FakeStore {
    state: Arc<State>,
    scheme: &'static str,
    address: SocketAddr,
    accepting: tokio::task::JoinHandle<()>,
}

impl FakeStore {
    /// Listens on a loopback port that no other test takes, even after this store has stopped.
    pub async fn start(dialect: Dialect) -> std::io::Result<FakeStore> {
        Self::listen(dialect, None).await
    }

    /// Serves HTTPS with this certificate and its PKCS #8 key, both in DER.
    pub async fn start_tls(dialect: Dialect, certificate: Vec<u8>, key: Vec<u8>) -> std::io::Result<FakeStore> {
        Self::listen(dialect, Some(tls_acceptor(certificate, key)?)).await
    }

    async fn listen(dialect: Dialect, tls: Option<TlsAcceptor>) -> std::io::Result<FakeStore> {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let listener = tokio::net::TcpListener::bind(ports::free_address()).await?;
        let address = listener.local_addr()?;
        let state = Arc::new(State::new(dialect));
        let accepting = tokio::spawn(server::accept(listener, tls, Arc::clone(&state)));
        Ok(FakeStore { state, scheme, address, accepting })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// `http://127.0.0.1:port`, or the same with `https`.
    pub fn endpoint(&self) -> String {
        format!("{}://{}", self.scheme, self.address)
    }

    pub fn dialect(&self) -> Dialect {
        self.state.dialect
    }

    /// Adds a fault. If several match a call, the one added first applies.
    pub fn inject(&self, fault: Fault) -> FaultHandle {
        self.state.faults.add(fault)
    }

    /// Removes all faults. Requests that [`FaultKind::ApplyLate`] has already delayed are still applied.
    pub fn clear_faults(&self) {
        self.state.faults.clear();
    }

    /// Responds with 403 to every `op` of this S3 access key.
    pub fn deny(&self, access_key: &str, op: Op) {
        self.state.rights.lock().deny(access_key, op);
    }

    /// Undoes [`Self::deny`].
    pub fn allow(&self, access_key: &str, op: Op) {
        self.state.rights.lock().allow(access_key, op);
    }

    /// The calls that [`Self::deny`] has affected, oldest first.
    pub fn denials(&self) -> Vec<Denial> {
        self.state.rights.lock().denials.clone()
    }

    /// The value for `AWS_CONTAINER_CREDENTIALS_FULL_URI`.
    pub fn credentials_url(&self) -> String {
        self.endpoint() + rights::CREDENTIALS_PATH
    }

    /// Makes [`Self::credentials_url`] exchange this token for the access key. It rejects unknown tokens.
    pub fn accept_token(&self, token: &str, access_key: &str) {
        self.state.rights.lock().access_keys.insert(token.to_owned(), access_key.to_owned());
    }

    /// Sets the number of keys per listing page. The default is 1,000.
    pub fn set_page_size(&self, keys: usize) {
        *self.state.page_size.lock() = keys.max(1);
    }

    /// Responds with 429 to a PUT within `interval` of the object's last write, as GCS and R2 may within a second.
    pub fn set_write_interval(&self, interval: Duration) {
        self.state.objects.lock().write_interval = interval;
    }

    /// PUTs rejected because of [`Self::set_write_interval`].
    pub fn throttled(&self) -> u64 {
        self.state.objects.lock().throttled
    }

    /// Lists keys in the order of their hashes and ignores `start-after`, like an S3 directory bucket.
    pub fn shuffle_listings(&self) {
        self.state.objects.lock().shuffled = true;
    }

    /// A header of the last request.
    pub fn last_header(&self, name: &str) -> Option<String> {
        Some(self.state.last_headers.lock().get(name)?.to_str().ok()?.to_string())
    }

    /// Changes how write conditions are treated, to imitate a defective store.
    pub fn set_conditions(&self, conditions: Conditions) {
        *self.state.conditions.lock() = conditions;
    }

    /// Adds `x-amz-version-id` to responses that name an object's version. Older versions are not kept.
    pub fn enable_versioning(&self) {
        *self.state.versioning.lock() = true;
    }

    /// Sends this `Server` header, in which some stores give their version.
    pub fn set_server_header(&self, server: &'static str) {
        *self.state.server_header.lock() = Some(server);
    }

    /// The stored object, bypassing faults.
    pub fn object(&self, key: &str) -> Option<Bytes> {
        self.state.objects.lock().get(key).map(|o| o.bytes.clone())
    }

    pub fn keys(&self) -> Vec<String> {
        self.state.objects.lock().keys()
    }

    /// Writes an object directly, bypassing faults and conditions.
    pub fn put_object(&self, key: &str, bytes: impl Into<Bytes>) {
        self.state.objects.lock().put(key, bytes.into());
    }

    pub fn remove_object(&self, key: &str) {
        self.state.objects.lock().remove(key);
    }

    /// Refuses the S3 calls that name another access key. It does not check their signatures.
    pub fn accept_only(&self, key_id: &str) {
        *self.state.only_key.lock() = Some((key_id.to_owned(), 0));
    }

    /// The calls that [`Self::accept_only`] has refused.
    pub fn calls_with_other_keys(&self) -> u64 {
        self.state.only_key.lock().as_ref().map_or(0, |(_, refused)| *refused)
    }

    /// The last call's `authorization` header and session token.
    pub fn last_authorization(&self) -> String {
        self.state.authorization.lock().clone()
    }

    /// The calls so far that named a customer-managed encryption key, with that key. Nothing is encrypted.
    pub fn customer_keys(&self) -> Vec<(Op, String)> {
        self.state.customer_keys.lock().clone()
    }

    /// The number of matching calls so far, including those that hit a fault.
    pub fn calls(&self, calls: &Calls) -> u64 {
        self.state.seen.lock().iter().filter(|(op, key)| calls.matches(*op, key)).count() as u64
    }
}

fn tls_acceptor(certificate: Vec<u8>, key: Vec<u8>) -> std::io::Result<TlsAcceptor> {
    #[expect(deprecated, reason = "netsy is built with this provider alone")]
    let config = ServerConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| {
            builder.with_no_client_auth().with_single_cert(vec![certificate.into()], PrivateKeyDer::Pkcs8(key.into()))
        })
        .map_err(std::io::Error::other)?;
    Ok(Arc::new(config).into())
}

impl Drop for FakeStore {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}
