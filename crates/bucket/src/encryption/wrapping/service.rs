//! What the clients of key services share: JSON over HTTP, with errors that quote no secret.

use super::{Failure, InsecureUrl};
use base64::Engine;
use base64::engine::GeneralPurpose;
use http::{Method, StatusCode};
use http_body_util::{BodyExt, Limited};
use netsy_objects::bucket::{BucketError, ErrorKind};
use netsy_objects::credentials::{self, env};
use netsy_objects::{Wire, chain};
use object_store::client::{HttpRequest, HttpRequestBody, HttpService};
use reqwest::Url;
use serde_json::Value;
use std::collections::HashSet;
use zeroize::Zeroizing;

const RESPONSE_BYTES_MAX: usize = 256 << 10;
const QUOTED_CHARS_MAX: usize = 300;
/// A word that repeats this many characters of the request may be part of a key or token.
const SECRET_CHARS_MIN: usize = 16;
/// Vault responds with 412 while a standby lags.
const TRANSIENT_STATUSES: [u16; 4] = [408, 410, 412, 429];

/// A URL to which keys may be sent: with TLS, or on this machine, for which no proxy applies. `what` names it in errors.
pub(super) fn secure_url(what: &'static str, text: &str) -> Result<Url, InsecureUrl> {
    let url = Url::parse(text).map_err(|error| InsecureUrl::Malformed { what, reason: error.to_string() })?;
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() || url.fragment().is_some() {
        return Err(InsecureUrl::HasCredentials { what });
    }
    match url.scheme() {
        "https" => Ok(url),
        "http" if loopback_host(&url).is_some() => Ok(url),
        _ => Err(InsecureUrl::Unencrypted { what, url: text.to_owned() }),
    }
}

fn loopback_host(url: &Url) -> Option<&str> {
    let host = url.host_str()?.trim_matches(['[', ']']);
    (host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())).then_some(host)
}

/// The endpoint in `variable`, or else `default`, without a trailing slash.
pub(super) fn endpoint(variable: &'static str, default: String) -> Result<String, Failure> {
    let url = secure_url(variable, &env(variable).unwrap_or(default)).map_err(Failure::refused)?;
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

/// What follows a variable's name to make it apply only to `place`, a host or a region.
pub(super) fn variable_suffix(place: &str) -> String {
    let in_name = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    format!("_{}", place.chars().map(in_name).collect::<String>())
}

/// A client that also trusts the certificates in the file that the first set variable names.
pub(super) fn client(ca_variables: &[&str]) -> Result<Wire, Failure> {
    let read = |(variable, path): (&str, String)| {
        std::fs::read(&path).map_err(|error| Failure::refused(format_args!("{variable} names {path:?}: {error}")))
    };
    let roots = ca_variables.iter().find_map(|variable| Some((*variable, env(variable)?))).map(read).transpose()?;
    Ok(Wire::to_services(roots.as_deref())?)
}

pub(super) fn request(
    method: Method,
    url: &str,
    headers: &[(&str, &str)],
    body: impl Into<HttpRequestBody>,
) -> Result<HttpRequest, Failure> {
    let builder = http::Request::builder().method(method).uri(url);
    let builder = headers.iter().fold(builder, |builder, (name, value)| builder.header(*name, *value));
    builder.body(body.into()).map_err(|error| Failure::refused(format_args!("invalid request: {error}")))
}

pub(super) async fn post(
    wire: &Wire,
    url: &str,
    headers: &[(&str, &str)],
    body: Value,
    transient: &[StatusCode],
) -> Result<Value, Failure> {
    let headers = [headers, &[("content-type", "application/json")]].concat();
    send(wire, request(Method::POST, url, &headers, body.to_string())?, transient).await
}

/// `transient` lists further statuses after which this service may succeed.
pub(super) async fn send(wire: &Wire, request: HttpRequest, transient: &[StatusCode]) -> Result<Value, Failure> {
    let mut sent = Zeroizing::new(request.body().as_bytes().map(|body| body.to_vec()).unwrap_or_default());
    sent.extend(request.headers().values().flat_map(|value| value.as_bytes()));
    let response = wire.call(request).await.map_err(|error| Failure::unavailable(chain(&error)))?;
    let status = response.status();
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await.map_err(Failure::unavailable)?;
    let body = body.to_bytes();
    if status.is_success() {
        return serde_json::from_slice(&body).map_err(|_| Failure::unavailable("the response is not JSON"));
    }
    let text = String::from_utf8_lossy(&body);
    let is_transient = transient.contains(&status) || is_transient(status, &text);
    let kind = if is_transient { ErrorKind::Unavailable } else { ErrorKind::Refused };
    Err(Failure { kind, reason: format!("the service responded with {status}: {}", quoted(&text, &sent)) })
}

fn is_transient(status: StatusCode, text: &str) -> bool {
    // AWS reports every failure of a custom key store with the code that it also uses for a key that is pending deletion
    // or import.
    let is_key_store_fault =
        text.contains("KMSInvalidStateException") && !text.to_ascii_lowercase().contains("pending");
    // A proxy without a backend responds with 404, but not with JSON.
    let is_from_proxy = status == StatusCode::NOT_FOUND && !text.trim_start().starts_with('{');
    !status.is_client_error()
        || TRANSIENT_STATUSES.contains(&status.as_u16())
        || is_key_store_fault
        || is_from_proxy
        || credentials::has_transient_code(text)
}

/// The start of an error response, without the words that repeat the headers or body that were `sent`.
fn quoted(text: &str, sent: &[u8]) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"+/=_-".contains(c);
    let secrets: HashSet<&[u8]> = sent.windows(SECRET_CHARS_MIN).collect();
    let is_secret = |word: &str| word.as_bytes().windows(SECRET_CHARS_MIN).any(|part| secrets.contains(part));
    let words = text.split_inclusive(is_separator);
    let words = words.map(|word| if is_secret(word.trim_end_matches(is_separator)) { "… " } else { word });
    words.flat_map(str::chars).map(|c| if c.is_control() { ' ' } else { c }).take(QUOTED_CHARS_MAX).collect()
}

/// The string at a JSON pointer.
pub(super) fn field<'a>(response: &'a Value, pointer: &str) -> Result<&'a str, Failure> {
    let found = response.pointer(pointer).and_then(Value::as_str);
    found.ok_or_else(|| Failure::refused(format_args!("the response lacks the field {pointer}")))
}

/// The secret at a JSON pointer.
pub(super) fn secret(response: &Value, pointer: &str, base64: &GeneralPurpose) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let decoded = base64.decode(field(response, pointer)?).map(Zeroizing::new);
    decoded.map_err(|_| Failure::refused(format_args!("the response's field {pointer} is not base64")))
}

impl From<BucketError> for Failure {
    fn from(error: BucketError) -> Self {
        Self { kind: error.kind, reason: error.reason }
    }
}

/// The failure of a credential provider.
impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        Self { kind: credentials::failure_kind(&error).unwrap_or(ErrorKind::Unavailable), reason: chain(&error) }
    }
}

/// Reads a token's file on a blocking thread, because its disk may hang.
pub(super) async fn read_token(path: &str) -> std::io::Result<String> {
    let path = path.to_owned();
    netsy_runtime::spawn_blocking(move || std::fs::read_to_string(path)).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_that_echoes_the_request_loses_its_secrets() {
        let key = "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=";
        let token = "hvs.0123456789abcdefghijklmn";
        let sent = format!("{key} {token}").into_bytes();
        let text = quoted(&format!("bad plaintext {key}\n\u{1b}[2J"), &sent);
        assert!(text.contains("bad plaintext") && !text.contains("BwcH") && !text.contains('\u{1b}'), "{text}");
        assert_eq!(
            quoted(&format!("UnrecognizedClientException: {token}"), &sent),
            "UnrecognizedClientException: hvs.… "
        );
        let cause = "assumed-role/netsy-nodes/i-0123456789 is denied: ACCESS_TOKEN_SCOPE_INSUFFICIENT";
        assert_eq!(quoted(cause, &sent), cause);
    }

    #[test]
    fn a_fault_of_a_custom_key_store_is_transient_and_a_dead_key_is_not() {
        for (text, expected) in [
            ("KMSInvalidStateException: the key store proxy timed out", true),
            ("KMSInvalidStateException: key/1 is pending deletion.", false),
            ("DisabledException: key/1 is disabled.", false),
            ("ThrottlingException", true),
        ] {
            assert_eq!(is_transient(StatusCode::BAD_REQUEST, text), expected, "{text}");
        }
    }

    #[test]
    fn keys_travel_only_with_tls_or_on_loopback() {
        let urls = ["https://vault", "http://127.0.0.1:1", "http://[::1]", "http://vault", "https://u:secret@vault"];
        assert_eq!(urls.map(|url| secure_url("it", url).is_ok()), [true, true, true, false, false]);
        assert!(!secure_url("it", urls[4]).expect_err("refused").to_string().contains("secret"));
    }
}
