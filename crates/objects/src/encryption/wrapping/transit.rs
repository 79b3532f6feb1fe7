//! `transit:URL`: a key of the transit engine in Vault or OpenBao.

use super::{Failure, InvalidKeyName, WrappingKey, context, service};
use crate::credentials::env;
use crate::encryption::{KeyId, Wrapping};
use async_trait::async_trait;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::StatusCode;
use serde_json::{Value, json};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use zeroize::Zeroizing;

/// An agent that starts with this process gets this long to replace an expired token in its file.
const AGENT_START_MAX: Duration = Duration::from_secs(10);

pub(super) struct Transit {
    name: String,
    /// The engine's URL.
    mount: String,
    key: String,
    first_used: OnceLock<Instant>,
}

impl Transit {
    pub(super) fn new(name: String, location: &str) -> Result<Self, InvalidKeyName> {
        let url = service::secure_url("the transit key", location)?;
        match url.as_str().trim_end_matches('/').rsplit_once("/keys/") {
            Some((mount, key)) if mount.contains("/v1/") && !key.contains('/') => {
                Ok(Self { name, mount: mount.to_owned(), key: key.to_owned(), first_used: OnceLock::new() })
            }
            _ => Err(InvalidKeyName::NoKey { name, form: "transit:https://HOST:8200/v1/MOUNT/keys/NAME" }),
        }
    }

    async fn call(&self, operation: &str, id: KeyId, field: &str, value: &str) -> Result<Value, Failure> {
        let wire = service::client(&["VAULT_CACERT", "BAO_CACERT"])?;
        let (token, namespace) = (token()?, variable("NAMESPACE"));
        // Without a token, an agent in between may add its own.
        let headers = [
            ("x-vault-token", token.as_deref().map(|token| token.trim())),
            ("x-vault-namespace", namespace.as_deref()),
            // An agent with `require_request_header` rejects requests without it.
            ("x-vault-request", Some("true")),
        ];
        let headers: Vec<_> = headers.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
        let body = json!({ field: value, "associated_data": BASE64_STANDARD.encode(context(id)) });
        let is_early = self.first_used.get_or_init(Instant::now).elapsed() < AGENT_START_MAX;
        let transient: &[StatusCode] =
            if is_early && variable("TOKEN_FILE").is_some() { &[StatusCode::FORBIDDEN] } else { &[] };
        let url = format!("{}/{operation}/{}", self.mount, self.key);
        let response = service::post(&wire, &url, &headers, body, transient).await;
        response.map_err(|failure| match token {
            None => Failure {
                reason: format!("{} (neither VAULT_TOKEN_FILE nor VAULT_TOKEN is set)", failure.reason),
                ..failure
            },
            Some(_) => failure,
        })
    }
}

fn variable(suffix: &str) -> Option<String> {
    env(&format!("VAULT_{suffix}")).or_else(|| env(&format!("BAO_{suffix}")))
}

/// The file is read for each request, because an agent renews it. The agent may also not have written it yet.
fn token() -> Result<Option<Zeroizing<String>>, Failure> {
    let read = |path: String| match std::fs::read_to_string(&path) {
        Ok(token) if token.trim().is_empty() => Err(Failure::unavailable(format_args!("token file {path:?} is empty"))),
        read => read.map_err(|error| Failure::unavailable(format_args!("token file {path:?}: {error}"))),
    };
    Ok(variable("TOKEN_FILE").map(read).transpose()?.or_else(|| variable("TOKEN")).map(Zeroizing::new))
}

#[async_trait]
impl WrappingKey for Transit {
    fn name(&self) -> &str {
        &self.name
    }

    async fn wrap(&self, id: KeyId, secret: &[u8; 32]) -> Result<Wrapping, Failure> {
        let response = self.call("encrypt", id, "plaintext", &BASE64_STANDARD.encode(secret)).await?;
        Ok(Wrapping { key: self.name.clone(), wrapped: service::field(&response, "/data/ciphertext")?.to_owned() })
    }

    async fn unwrap(&self, id: KeyId, wrapping: &Wrapping) -> Result<Zeroizing<Vec<u8>>, Failure> {
        let response = self.call("decrypt", id, "ciphertext", &wrapping.wrapped).await?;
        service::secret(&response, "/data/plaintext", &BASE64_STANDARD)
    }
}
