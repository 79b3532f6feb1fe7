//! `azurekv:URL`: an RSA key in Azure Key Vault or Managed HSM.
//!
//! RSA-OAEP has no associated data, so only the check of the data key's ID binds a wrapping to it.

use super::azure_cli::{AzureCli, TOKEN_REUSE};
use super::{Failure, InvalidKeyName, WrappingKey, service};
use crate::encryption::Wrapping;
use async_trait::async_trait;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use http::{Method, StatusCode};
use netsy_objects::Wire;
use netsy_objects::credentials::env;
use netsy_objects::layout::KeyId;
use parking_lot::Mutex;
use reqwest::Url;
use serde_json::{Value, json};
use std::time::Instant;
use zeroize::Zeroizing;

const API_VERSION: &str = "7.4";
const METADATA_ENDPOINT: &str = "http://169.254.169.254/metadata/identity/oauth2/token";

pub(super) struct KeyVault {
    name: String,
    /// Without a version.
    key_url: String,
    /// The audience of tokens: the vault's host without its first label.
    resource: String,
    /// The last `authorization` header, so that a retry has its whole time limit for the vault.
    bearer: Mutex<Option<(Zeroizing<String>, Instant)>>,
    cli: AzureCli,
}

impl KeyVault {
    pub(super) fn new(name: String, location: &str) -> Result<Self, InvalidKeyName> {
        let url = service::secure_url("the Key Vault key", location)?;
        if !matches!(url.path().trim_matches('/').split('/').collect::<Vec<_>>()[..], ["keys", _]) {
            let form = "azurekv:https://VAULT.vault.azure.net/keys/NAME, without a version";
            return Err(InvalidKeyName::NoKey { name, form });
        }
        let service = url.domain().and_then(|host| host.split_once('.')).map_or("vault.azure.net", |(_, rest)| rest);
        Ok(Self {
            name,
            key_url: url.as_str().trim_end_matches('/').to_owned(),
            resource: format!("https://{service}"),
            bearer: Mutex::new(None),
            cli: AzureCli::default(),
        })
    }

    async fn call(&self, path: &str, value: &str) -> Result<Value, Failure> {
        let wire = service::client(&[])?;
        let recent = self.bearer.lock().clone().filter(|(_, obtained)| obtained.elapsed() < TOKEN_REUSE);
        let bearer = match recent {
            Some((bearer, _)) => bearer,
            None => {
                let token = self.request_token(&wire).await?;
                let bearer = Zeroizing::new(format!("Bearer {}", service::field(&token, "/access_token")?));
                *self.bearer.lock() = Some((bearer.clone(), Instant::now()));
                bearer
            }
        };
        let url = format!("{}/{path}?api-version={API_VERSION}", self.key_url);
        let body = json!({ "alg": "RSA-OAEP-256", "value": value });
        service::post(&wire, &url, &[("authorization", bearer.as_str())], body, &[]).await
    }

    /// Uses a workload identity, a client secret, the Azure CLI or a managed identity. `object_store` requests tokens only
    /// for storage.
    async fn request_token(&self, wire: &Wire) -> Result<Value, Failure> {
        let mut assertion = None;
        if let Some(path) = env("AZURE_FEDERATED_TOKEN_FILE") {
            let unreadable = |error| Failure::refused(format_args!("AZURE_FEDERATED_TOKEN_FILE {path:?}: {error}"));
            assertion = Some(service::read_token(&path).await.map_err(unreadable)?);
        }
        let secret = env("AZURE_CLIENT_SECRET");
        let credential = match (&assertion, &secret) {
            (Some(assertion), _) => vec![
                ("client_assertion_type", "urn:ietf:params:oauth:client-assertion-type:jwt-bearer"),
                ("client_assertion", assertion.trim()),
            ],
            (None, Some(secret)) => vec![("client_secret", secret.as_str())],
            (None, None) if env("AZURE_CLIENT_CERTIFICATE_PATH").is_some() => {
                return Err(Failure::refused(
                    "AZURE_CLIENT_CERTIFICATE_PATH is not supported: use a client secret or a workload identity",
                ));
            }
            (None, None) if uses_cli() => {
                let token = self.cli.token(&self.resource).await?;
                return Ok(json!({ "access_token": token.as_str() }));
            }
            (None, None) => return self.request_managed_token(wire).await,
        };

        let (tenant, client) = env("AZURE_TENANT_ID").zip(env("AZURE_CLIENT_ID")).ok_or_else(|| {
            Failure::refused(
                "AZURE_CLIENT_SECRET and AZURE_FEDERATED_TOKEN_FILE need AZURE_CLIENT_ID and AZURE_TENANT_ID",
            )
        })?;

        let host = env("AZURE_AUTHORITY_HOST").unwrap_or_else(|| "login.microsoftonline.com".to_owned());
        let host = if host.contains("://") { host } else { format!("https://{host}") };
        let authority = service::secure_url("AZURE_AUTHORITY_HOST", &host).map_err(Failure::refused)?;
        let authority = authority.as_str().trim_end_matches('/');
        let url = format!("{authority}/{tenant}/oauth2/v2.0/token");

        let scope = format!("{}/.default", self.resource);
        let fields = [("grant_type", "client_credentials"), ("client_id", &client), ("scope", &scope)];
        let form = with_query(&url, fields.into_iter().chain(credential))?.query().unwrap_or_default().to_owned();
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        service::send(wire, service::request(Method::POST, &url, &headers, form)?, &[]).await
    }

    async fn request_managed_token(&self, wire: &Wire) -> Result<Value, Failure> {
        let endpoint = env("IDENTITY_ENDPOINT").or_else(|| env("AZURE_MSI_ENDPOINT"));
        let client = env("AZURE_CLIENT_ID");
        let header = env("IDENTITY_HEADER");
        let fields = [("api-version", "2019-08-01"), ("resource", &self.resource)];
        let fields = fields.into_iter().chain(client.as_deref().map(|client| ("client_id", client)));
        let url = with_query(endpoint.as_deref().unwrap_or(METADATA_ENDPOINT), fields)?;
        let headers: Vec<_> = header
            .as_deref()
            .map(|value| ("x-identity-header", value))
            .into_iter()
            .chain([("metadata", "true")])
            .collect();
        let request = service::request(Method::GET, url.as_str(), &headers, Vec::new())?;
        // The metadata service responds with 404 while it is updated.
        service::send(wire, request, &[StatusCode::NOT_FOUND]).await
    }
}

/// Accepts the values that `object_store` accepts for the bucket.
fn uses_cli() -> bool {
    let is_true = |value: String| matches!(value.to_ascii_lowercase().as_str(), "1" | "true" | "on" | "yes" | "y");
    env("AZURE_USE_AZURE_CLI").is_some_and(is_true)
}

fn with_query<'a>(url: &str, fields: impl Iterator<Item = (&'a str, &'a str)>) -> Result<Url, Failure> {
    Url::parse_with_params(url, fields)
        .map_err(|error| Failure::refused(format_args!("token endpoint {url:?}: {error}")))
}

#[async_trait]
impl WrappingKey for KeyVault {
    fn name(&self) -> &str {
        &self.name
    }

    /// Stores the key's version and the ciphertext, because only that version unwraps it.
    async fn wrap(&self, _: KeyId, secret: &[u8; 32]) -> Result<Wrapping, Failure> {
        let response = self.call("wrapkey", &BASE64_URL_SAFE_NO_PAD.encode(secret)).await?;
        let version = service::field(&response, "/kid")?.rsplit('/').next().unwrap_or_default();
        Ok(Wrapping { key: self.name.clone(), wrapped: format!("{version}:{}", service::field(&response, "/value")?) })
    }

    async fn unwrap(&self, _: KeyId, wrapping: &Wrapping) -> Result<Zeroizing<Vec<u8>>, Failure> {
        let is_version = |(version, _): &(&str, &str)| version.bytes().all(|b| b.is_ascii_alphanumeric());
        let parts = wrapping.wrapped.split_once(':').filter(is_version);
        let (version, value) = parts.ok_or_else(|| Failure::refused("the wrapping names no version of the key"))?;
        service::secret(&self.call(&format!("{version}/unwrapkey"), value).await?, "/value", &BASE64_URL_SAFE_NO_PAD)
    }
}
