//! Azure Blob Storage.

mod account;
mod client;

use std::sync::Arc;

use http::HeaderValue;
use object_store::RetryConfig;
use object_store::azure::{MicrosoftAzure, MicrosoftAzureBuilder};

use self::account::Account;
pub(super) use self::client::AzureClient;
use super::super::Pair;
use super::budget::RetryBudget;
use super::wire::{Wire, chain};
use super::{CloudBucket, Dialect, Limits, invalid, prefix_of};
use crate::bucket::Result;
use crate::calls::BucketMetrics;
use crate::config::{BucketConfig, Encryption};
use crate::credentials;

pub(crate) fn open(config: &BucketConfig, metrics: &Arc<BucketMetrics>) -> Result<Pair> {
    validate(config)?;
    let account = Account::resolve(config)?.ok_or_else(|| {
        let variable = config.variables.name("AZURE_STORAGE_ACCOUNT_NAME");
        invalid(format!(
            "storage.endpoint is missing: set it to https://ACCOUNT.blob.core.windows.net, or set {variable}"
        ))
    })?;
    let errors = &metrics.credential_errors;
    let provider = credentials::azure::provider(config.variables, &Wire::to_services(None)?, errors.clone())?;
    let credentials = credentials::with_fallback(provider, errors.clone());
    let budget = Arc::new(RetryBudget::default());
    let open = |limits: Limits| {
        let client = AzureClient {
            wire: Wire::to_store(limits.timeout, None)?.for_store(metrics, &budget),
            account: account.clone(),
            container: config.bucket.clone(),
            credentials: Arc::clone(&credentials),
            encryption_scope: encryption_scope(config)?,
        };
        bucket(config, limits, client)
    };
    Ok((Arc::new(open(Limits::data(config))?), Arc::new(open(Limits::control(config))?)))
}

/// The account may be missing: a file is often checked outside the nodes' environment.
pub(super) fn validate(config: &BucketConfig) -> Result<()> {
    let name = &config.bucket;
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    if !(3..=63).contains(&name.len()) || !name.split('-').all(is_word) {
        return Err(invalid(format!(
            "storage.bucket_name {name:?} is not an Azure container name: use 3 to 63 lowercase letters, digits and \
             single hyphens between them"
        )));
    }
    access_tier(config)?;
    encryption_scope(config)?;
    Account::resolve(config).map(drop)
}

fn bucket(config: &BucketConfig, limits: Limits, client: AzureClient) -> Result<CloudBucket> {
    let build = |retry: RetryConfig| -> Result<Arc<MicrosoftAzure>> {
        let builder = MicrosoftAzureBuilder::new()
            .with_account(&client.account.name)
            .with_endpoint(client.account.url.clone())
            .with_container_name(&client.container)
            .with_credentials(Arc::clone(&client.credentials))
            // `AzureClient` signs.
            .with_skip_signature(true)
            .with_retry(retry)
            .with_http_connector(client.clone());
        Ok(Arc::new(builder.build().map_err(|e| invalid(chain(&e)))?))
    };

    let prefix = prefix_of(config)?;
    Ok(CloudBucket {
        uplink: client.wire.uplink(),
        once: build(limits.once())?,
        retrying: build(limits.retrying())?,
        endpoint: Some(client.account.url.clone()),
        dialect: Dialect::Azure(Box::new(client)),
        class: access_tier(config)?,
        policy: limits.policy,
        name: format!("az://{}/{prefix}", config.bucket).trim_end_matches('/').to_string(),
        prefix,
    })
}

fn access_tier(config: &BucketConfig) -> Result<Option<String>> {
    match config.class.as_deref() {
        // Explicit, because the account's default may be a tier with a minimum billing period.
        None | Some("STANDARD") => Ok(Some("Hot".into())),
        // Premium accounts have no tiers.
        Some("PREMIUM") => Ok(None),
        Some(other) => Err(invalid(format!("storage.class {other:?} is not one of \"STANDARD\", \"PREMIUM\""))),
    }
}

fn encryption_scope(config: &BucketConfig) -> Result<Option<HeaderValue>> {
    let Encryption::CustomerManaged { kms_key_id } = &config.encryption else { return Ok(None) };
    match HeaderValue::from_str(kms_key_id) {
        Ok(scope) if kms_key_id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') => Ok(Some(scope)),
        _ => Err(invalid(format!("storage.kms_key_id {kms_key_id:?}: on Azure, give the name of an encryption scope"))),
    }
}
