//! A mock of Google Cloud KMS, Azure Key Vault and the endpoints that issue their tokens.
//!
//! It follows their REST references, and has never been compared with the real services. It encrypts nothing: a ciphertext
//! is an index into a table. A key of any name exists.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine};
use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::wire::decode;

/// The Entra tenant.
pub const TENANT: &str = "tenant";
/// The Entra application or managed identity.
pub const CLIENT_ID: &str = "client";
/// The only valid client secret, federated token and identity header.
pub const CREDENTIAL: &str = "valid+cred/ential~1=";
/// The access token that may use the keys.
pub const ACCESS_TOKEN: &str = "ya29.access-token";

const KEY_VAULT_RESOURCE: &str = "https://vault.azure.net";
/// The first byte of a TLS connection.
const TLS_HANDSHAKE: u8 = 22;

/// A running mock, which serves HTTP and HTTPS on one port. It stops when dropped.
pub struct MockKeyService {
    state: Arc<Mutex<State>>,
    address: SocketAddr,
    accepting: tokio::task::JoinHandle<()>,
}

#[derive(Default)]
struct State {
    version: u32,
    /// What each ciphertext is bound to, and its plaintext.
    wrapped: Vec<(String, Vec<u8>)>,
    identity_is_updating: bool,
}

/// The body of a success, or the status and body of an error.
type Reply = Result<Value, (u16, Value)>;

impl MockKeyService {
    /// Listens on a free loopback port. The certificate and its PKCS #8 key are in DER.
    pub async fn start(certificate: Vec<u8>, key: Vec<u8>) -> std::io::Result<Self> {
        let (tls, listener) = (crate::tls_acceptor(certificate, key)?, TcpListener::bind("127.0.0.1:0").await?);
        let (address, state) = (listener.local_addr()?, Arc::<Mutex<State>>::default());
        let shared = state.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(serve(socket, tls.clone(), shared.clone()));
            }
        });
        Ok(Self { state, address, accepting })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Gives every key a new primary version.
    pub fn rotate(&self) {
        self.state.lock().version += 1;
    }

    /// While this is set, Azure's managed identity endpoints respond with 404.
    pub fn set_identity_updating(&self, is_updating: bool) {
        self.state.lock().identity_is_updating = is_updating;
    }

    /// Everything that it has wrapped, in both base64 alphabets.
    pub fn plaintexts(&self) -> Vec<String> {
        let encode = |(_, bytes): &(_, Vec<u8>)| [BASE64_STANDARD.encode(bytes), BASE64_URL_SAFE_NO_PAD.encode(bytes)];
        self.state.lock().wrapped.iter().flat_map(encode).collect()
    }
}

impl Drop for MockKeyService {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

async fn serve(socket: TcpStream, tls: TlsAcceptor, state: Arc<Mutex<State>>) {
    let service = service_fn(move |request| handle(request, state.clone()));
    let mut first = [0];
    // An error means a disconnected client.
    if socket.peek(&mut first).await.is_ok() && first != [TLS_HANDSHAKE] {
        let _ = http1::Builder::new().serve_connection(TokioIo::new(socket), service).await;
    } else if let Ok(stream) = tls.accept(socket).await {
        let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
    }
}

async fn handle(request: Request<Incoming>, state: Arc<Mutex<State>>) -> Result<Response<Full<Bytes>>, !> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap_or_default().to_bytes();
    let reply = state.lock().route(&Call { head, body: String::from_utf8_lossy(&body).into_owned() });
    let (status, body) = reply.map_or_else(|error| error, |body| (200, body));
    let response = Response::builder().status(status).header("content-type", "application/json");
    Ok(response.body(body.to_string().into()).expect("a valid status"))
}

struct Call {
    head: Parts,
    body: String,
}

impl Call {
    fn header(&self, name: &str) -> &str {
        self.head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    fn query(&self, name: &str) -> String {
        parameter(self.head.uri.query().unwrap_or_default(), name)
    }

    /// A field of the body, which is read as its content type says.
    fn field(&self, name: &str) -> String {
        match self.header("content-type") {
            "application/x-www-form-urlencoded" => parameter(&self.body, name),
            "application/json" => {
                let body: Value = serde_json::from_str(&self.body).unwrap_or_default();
                body[name].as_str().unwrap_or_default().to_owned()
            }
            _ => String::new(),
        }
    }

    fn is_authorized(&self) -> bool {
        self.header("authorization").strip_prefix("Bearer ") == Some(ACCESS_TOKEN)
    }
}

fn parameter(pairs: &str, name: &str) -> String {
    let value = pairs.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
    decode(&value.unwrap_or_default().replace('+', " "))
}

impl State {
    fn route(&mut self, call: &Call) -> Reply {
        let path: Vec<_> = call.head.uri.path().split('/').skip(1).collect();
        match (call.head.method.as_str(), &path[..]) {
            ("POST", ["v1", "projects", _, "locations", _, "keyRings", _, "cryptoKeys", last]) => {
                let (key, method) = last.split_once(':').unwrap_or_default();
                self.cloud_kms(call, key, method)
            }
            ("POST", ["v1", "token"]) => exchange_google_token(call),
            ("GET", ["computeMetadata", "v1", "instance", "service-accounts", "default", "token"]) => {
                issue_token(call.header("metadata-flavor") == "Google", 403, "forbidden")
            }
            // The reference requires a version. Azure's SDKs omit it to use the latest.
            ("POST", ["keys", key, "wrapkey"]) => {
                self.key_vault(call, key, &format!("{:032x}", self.version), "wrapkey")
            }
            ("POST", ["keys", key, version, operation]) => self.key_vault(call, key, version, operation),
            ("POST", [TENANT, "oauth2", "v2.0", "token"]) => issue_entra_token(call),
            ("GET", ["metadata", "identity", "oauth2", "token"]) => {
                let is_supported = call.query("api-version").as_str() >= "2018-02-01";
                self.managed_token(call, is_supported && call.header("metadata") == "true")
            }
            // App Service and Container Apps.
            ("GET", ["msi", "token"]) => {
                let is_supported = call.query("api-version") == "2019-08-01";
                self.managed_token(call, is_supported && call.header("x-identity-header") == CREDENTIAL)
            }
            _ => Err((400, json!({ "error": format!("the mock has no {}", call.head.uri) }))),
        }
    }

    fn cloud_kms(&mut self, call: &Call, key: &str, method: &str) -> Reply {
        let error = |code: u16, status: &str| (code, json!({ "error": { "code": code, "status": status } }));
        if !call.is_authorized() {
            return Err(error(403, "PERMISSION_DENIED"));
        }
        let invalid = || error(400, "INVALID_ARGUMENT");
        let bytes = |name| BASE64_STANDARD.decode(call.field(name)).map_err(|_| invalid());
        let binding = format!("{key} {:?}", bytes("additionalAuthenticatedData")?);
        match method {
            "encrypt" => Ok(json!({ "ciphertext": BASE64_STANDARD.encode(self.wrap(binding, bytes("plaintext")?)) })),
            "decrypt" => {
                let plaintext = self.unwrap(&binding, &bytes("ciphertext")?).ok_or_else(invalid)?;
                Ok(json!({ "plaintext": BASE64_STANDARD.encode(plaintext) }))
            }
            _ => Err(invalid()),
        }
    }

    fn key_vault(&mut self, call: &Call, key: &str, version: &str, operation: &str) -> Reply {
        let error = |status: u16, code: &str| (status, json!({ "error": { "code": code } }));
        if !call.is_authorized() {
            return Err(error(401, "Unauthorized"));
        }
        let invalid = || error(400, "BadParameter");
        if call.query("api-version") != "7.4" || call.field("alg") != "RSA-OAEP-256" {
            return Err(invalid());
        }
        let value = BASE64_URL_SAFE_NO_PAD.decode(call.field("value")).map_err(|_| invalid())?;
        let kid = format!("https://{}/keys/{key}/{version}", call.header("host"));
        let value = match operation {
            "wrapkey" => self.wrap(kid.clone(), value),
            "unwrapkey" => self.unwrap(&kid, &value).ok_or_else(invalid)?,
            _ => return Err(invalid()),
        };
        Ok(json!({ "kid": kid, "value": BASE64_URL_SAFE_NO_PAD.encode(value) }))
    }

    fn managed_token(&self, call: &Call, is_valid: bool) -> Reply {
        if self.identity_is_updating {
            return Err((404, json!({ "error": "not_found" })));
        }
        let is_known = ["", CLIENT_ID].contains(&call.query("client_id").as_str());
        issue_token(is_valid && is_known && call.query("resource") == KEY_VAULT_RESOURCE, 400, "invalid_request")
    }

    fn wrap(&mut self, binding: String, plaintext: Vec<u8>) -> Vec<u8> {
        self.wrapped.push((binding, plaintext));
        ciphertext(self.wrapped.len() - 1)
    }

    fn unwrap(&self, binding: &str, given: &[u8]) -> Option<Vec<u8>> {
        let (bound, plaintext) = &self.wrapped[(0..self.wrapped.len()).find(|index| ciphertext(*index) == given)?];
        (bound == binding).then(|| plaintext.clone())
    }
}

/// Its encoding differs between the two base64 alphabets, and needs padding.
fn ciphertext(index: usize) -> Vec<u8> {
    [&[0xfb, 0xff][..], &index.to_be_bytes()].concat()
}

fn issue_token(is_valid: bool, status: u16, error: &str) -> Reply {
    if is_valid { Ok(token(ACCESS_TOKEN)) } else { Err((status, json!({ "error": error }))) }
}

fn token(value: &str) -> Value {
    let kind = "urn:ietf:params:oauth:token-type:access_token";
    json!({ "access_token": value, "token_type": "Bearer", "issued_token_type": kind, "expires_in": 3599 })
}

/// Google's STS. Another subject or scope gets a token without access to the keys.
fn exchange_google_token(call: &Call) -> Reply {
    let scopes = ["https://www.googleapis.com/auth/cloudkms", "https://www.googleapis.com/auth/cloud-platform"];
    let has_access = call.field("subject_token") == CREDENTIAL && scopes.contains(&call.field("scope").as_str());
    Ok(token(if has_access { ACCESS_TOKEN } else { "ya29.other" }))
}

fn issue_entra_token(call: &Call) -> Reply {
    let is_assertion = call.field("client_assertion_type") == "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
    let is_valid = call.field("grant_type") == "client_credentials"
        && call.field("client_id") == CLIENT_ID
        && call.field("scope") == format!("{KEY_VAULT_RESOURCE}/.default")
        && call.field(if is_assertion { "client_assertion" } else { "client_secret" }) == CREDENTIAL;
    issue_token(is_valid, 401, "invalid_client")
}
