//! `transit:URL`: a key of the transit engine in Vault or OpenBao.

use super::{Failure, InvalidKeyName, WrappingKey, context, service};
use crate::encryption::Wrapping;
use async_trait::async_trait;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::StatusCode;
use netsy_objects::credentials::env;
use netsy_objects::layout::KeyId;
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
    /// Ends the names of the variables that apply only to this server.
    suffix: String,
    first_used: OnceLock<Instant>,
}

impl Transit {
    pub(super) fn new(name: String, location: &str) -> Result<Self, InvalidKeyName> {
        let url = service::secure_url("the transit key", location)?;
        let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
        let suffix = service::variable_suffix(&format!("{}{port}", url.host_str().unwrap_or_default()));
        match url.as_str().trim_end_matches('/').rsplit_once("/keys/") {
            Some((mount, key)) if mount.contains("/v1/") && !key.contains('/') => {
                Ok(Self { name, mount: mount.to_owned(), key: key.to_owned(), suffix, first_used: OnceLock::new() })
            }
            _ => Err(InvalidKeyName::NoKey { name, form: "transit:https://HOST:8200/v1/MOUNT/keys/NAME" }),
        }
    }

    async fn call(&self, operation: &str, id: KeyId, field: &str, value: &str) -> Result<Value, Failure> {
        let [vault_ca, bao_ca] = ["VAULT", "BAO"].map(|prefix| format!("{prefix}_CACERT{}", self.suffix));
        let wire = service::client(&[vault_ca.as_str(), bao_ca.as_str(), "VAULT_CACERT", "BAO_CACERT"])?;
        let login = Login::of(&self.suffix, &env);
        let token = login.token().await?;

        // Without a token, an agent in between may add its own.
        let headers = [
            ("x-vault-token", token.as_deref().map(|token| token.trim())),
            ("x-vault-namespace", login.namespace.as_deref()),
            // An agent with `require_request_header` rejects requests without it.
            ("x-vault-request", Some("true")),
        ];
        let headers: Vec<_> = headers.into_iter().filter_map(|(name, value)| Some((name, value?))).collect();
        let body = json!({ field: value, "associated_data": BASE64_STANDARD.encode(context(id)) });

        // An agent that starts with this process may not have replaced an expired token yet.
        let is_early = self.first_used.get_or_init(Instant::now).elapsed() < AGENT_START_MAX;
        let transient: &[StatusCode] =
            if is_early && login.token_file.is_some() { &[StatusCode::FORBIDDEN] } else { &[] };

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

/// How to authenticate to one server.
struct Login {
    token_file: Option<String>,
    token: Option<Zeroizing<String>>,
    namespace: Option<String>,
}

impl Login {
    /// A server with a token of its own gets neither the shared token nor the shared namespace.
    fn of(suffix: &str, lookup: &dyn Fn(&str) -> Option<String>) -> Self {
        let variable = |name: &str, suffix: &str| {
            lookup(&format!("VAULT_{name}{suffix}")).or_else(|| lookup(&format!("BAO_{name}{suffix}")))
        };
        let has_own = variable("TOKEN_FILE", suffix).is_some() || variable("TOKEN", suffix).is_some();
        let source = if has_own { suffix } else { "" };
        Self {
            token_file: variable("TOKEN_FILE", source),
            token: variable("TOKEN", source).map(Zeroizing::new),
            namespace: variable("NAMESPACE", suffix).or_else(|| variable("NAMESPACE", source)),
        }
    }

    /// The file is read for each request, because an agent renews it. The agent may also not have written it yet.
    async fn token(&self) -> Result<Option<Zeroizing<String>>, Failure> {
        let Some(path) = &self.token_file else { return Ok(self.token.clone()) };
        match service::read_token(path).await {
            Ok(token) if token.trim().is_empty() => {
                Err(Failure::unavailable(format_args!("token file {path:?} is empty")))
            }
            Ok(token) => Ok(Some(Zeroizing::new(token))),
            Err(error) => Err(Failure::unavailable(format_args!("token file {path:?}: {error}"))),
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_with_its_own_token_gets_nothing_of_the_shared_login() {
        let variables =
            [("VAULT_TOKEN_FILE", "/shared"), ("VAULT_NAMESPACE", "team"), ("BAO_TOKEN_VAULT_B_EXAMPLE_8200", "own")];
        let lookup = |name: &str| variables.iter().find(|pair| pair.0 == name).map(|pair| pair.1.to_owned());
        let login = |server: &str| {
            let key = Transit::new(String::new(), &format!("https://{server}/v1/transit/keys/k")).expect("a key");
            Login::of(&key.suffix, &lookup)
        };
        let own = login("vault-b.example:8200");
        assert_eq!(
            futures::executor::block_on(own.token()).expect("no file is read").expect("a token").as_str(),
            "own"
        );
        assert_eq!(own.namespace, None);
        let other = login("vault-b.example");
        assert_eq!((other.token_file.as_deref(), other.namespace.as_deref()), (Some("/shared"), Some("team")));
        assert!(other.token.is_none());
    }
}
