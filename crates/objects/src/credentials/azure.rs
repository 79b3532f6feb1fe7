//! Credentials for Azure Blob Storage.
//!
//! In this order: bearer token, account key, workload identity, client secret, SAS token, Azure CLI, managed identity.

use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use object_store::azure::{AzureConfigKey, AzureCredentialProvider, MicrosoftAzureBuilder};

use super::{Errors, Files, Variables, env, rebuilt_after_suspend, retry};
use crate::bucket::{BucketError, Result};
use crate::provider::{Wire, chain};

const CONNECTION_STRING: &str = "AZURE_STORAGE_CONNECTION_STRING";

/// The `Name=value` pairs of [`CONNECTION_STRING`]. Holds secrets, so it has no `Debug` and no error quotes it.
pub(crate) struct ConnectionString(Vec<(String, String)>);

impl ConnectionString {
    /// Empty if the variable is not set.
    pub fn read(variables: Variables) -> Result<Self> {
        let Some(text) = variables.get(CONNECTION_STRING) else { return Ok(Self(Vec::new())) };
        let pair = |part: &str| part.split_once('=').map(|(name, value)| (name.trim().into(), value.trim().into()));
        let pairs: Option<Vec<_>> = text.split(';').filter(|part| !part.trim().is_empty()).map(pair).collect();
        pairs.map(Self).filter(|parsed| parsed.get("AccountName").or(parsed.get("BlobEndpoint")).is_some()).ok_or_else(
            || {
                refuse(format!(
                    "{} must be Name=value pairs separated by \";\", with AccountName or BlobEndpoint",
                    variables.name(CONNECTION_STRING)
                ))
            },
        )
    }

    pub fn get(&self, name: &str) -> Option<String> {
        self.0.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.clone())
    }
}

pub(crate) fn provider(variables: Variables, wire: &Wire, errors: Arc<Errors>) -> Result<AzureCredentialProvider> {
    let files =
        Files::new(variables.get("AZURE_FEDERATED_TOKEN_FILE").into_iter().map(PathBuf::from).collect(), errors);
    let first = from_chain(variables, wire)?;
    let wire = wire.clone();
    let make = move || std::future::ready(from_chain(variables, &wire)).boxed();
    Ok(files.watch(first, Box::new(make), Arc::default()))
}

fn from_chain(variables: Variables, wire: &Wire) -> Result<AzureCredentialProvider> {
    let connection = ConnectionString::read(variables)?;
    let mut builder = variables.configure(MicrosoftAzureBuilder::new(), "AZURE_", MicrosoftAzureBuilder::with_config);
    // The platform sets it for the whole machine.
    if let Some(endpoint) = env("IDENTITY_ENDPOINT") {
        builder = builder.with_msi_endpoint(endpoint);
    }
    for (key, fallback) in [
        (AzureConfigKey::AccessKey, variables.get("AZURE_STORAGE_KEY").or(connection.get("AccountKey"))),
        (AzureConfigKey::SasKey, connection.get("SharedAccessSignature")),
    ] {
        if let Some(value) = builder.get_config_value(&key).or(fallback) {
            builder = builder.with_config(key, value);
        }
    }
    // AKS sets it with a trailing slash.
    if let Some(host) = builder.get_config_value(&AzureConfigKey::AuthorityHost) {
        builder = builder.with_authority_host(host.trim_end_matches('/'));
    }
    check_usable(variables, &builder)?;

    // Only the credentials of this client are used.
    let builder = builder
        .with_account("unused")
        .with_container_name("unused")
        .with_retry(retry())
        .with_http_connector(wire.clone());
    rebuilt_after_suspend(move || {
        let store =
            builder.clone().build().map_err(|e| refuse(format!("check the AZURE_* credentials: {}", chain(&e))))?;
        Ok(Arc::clone(store.credentials()))
    })
}

/// Rejects settings that would otherwise be dropped silently.
fn check_usable(variables: Variables, builder: &MicrosoftAzureBuilder) -> Result<()> {
    use AzureConfigKey::{
        AccessKey, AuthorityId, ClientId, ClientSecret, EncryptionKey, FederatedTokenFile, SasKey, Token,
    };
    let set = |key| builder.get_config_value(&key).is_some();
    if set(EncryptionKey) {
        return Err(refuse(
            "AZURE_STORAGE_ENCRYPTION_KEY is not supported: set storage.kms_key_id to an encryption scope",
        ));
    }
    if set(Token) || set(AccessKey) || set(SasKey) {
        return Ok(());
    }
    match (set(ClientSecret) || set(FederatedTokenFile), set(ClientId) && set(AuthorityId)) {
        (true, false) => Err(refuse(
            "AZURE_CLIENT_SECRET and AZURE_FEDERATED_TOKEN_FILE need both AZURE_CLIENT_ID and AZURE_TENANT_ID",
        )),
        (false, _) if variables.get("AZURE_CLIENT_CERTIFICATE_PATH").is_some() => {
            Err(refuse("AZURE_CLIENT_CERTIFICATE_PATH is not supported: use a client secret or a workload identity"))
        }
        _ => Ok(()),
    }
}

fn refuse(why: impl std::fmt::Display) -> BucketError {
    BucketError::refused("open", "", why)
}
