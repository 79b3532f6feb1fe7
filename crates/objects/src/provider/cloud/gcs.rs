//! Google Cloud Storage.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use object_store::gcp::{GcpCredentialProvider, GoogleCloudStorage, GoogleCloudStorageBuilder};
use object_store::{ClientOptions, RetryConfig};

use super::super::Pair;
use super::budget::RetryBudget;
use super::wire::{Wire, chain};
use super::{
    CloudBucket, Dialect, Limits, STANDARD, check_endpoint, invalid, prefix_of, require_bucket, trial, warn_of_class,
};
use crate::bucket::{BucketError, Result};
use crate::calls::BucketMetrics;
use crate::config::{BucketConfig, Encryption};
use crate::credentials;

/// Returns the data bucket and the control bucket.
pub(crate) async fn open(config: &BucketConfig, metrics: &Arc<BucketMetrics>) -> Result<Pair> {
    validate(config)?;
    // Always sent: an object without a class inherits the bucket's default, which may be a cold one.
    let class = config.class.as_deref().unwrap_or(STANDARD);
    if class != STANDARD {
        warn_of_class(class);
    }
    let endpoint = endpoint(config);
    let prefix = prefix_of(config)?;

    let wire = Wire::to_services(None)?;
    let slot = credentials::TrialSlot::default();
    let template = builder(config, endpoint.as_deref(), &Wire::to_store(credentials::TIMEOUT, None)?);
    let once = Limits::control(config).once();
    let build = move |provider| template.clone().with_retry(once.clone()).with_credentials(provider).build();
    // Sends nothing yet: the trial is one read, which tests new credentials after their files change.
    slot.get_or_init(|| trial(&prefix, build));

    let errors = &metrics.credential_errors;
    let scope = credentials::gcp::STORAGE_SCOPE;
    let credentials =
        credentials::gcp::provider(config.variables, endpoint.as_deref(), scope, &wire, slot, errors.clone()).await?;
    let credentials = credentials::with_fallback(credentials, errors.clone());

    let headers = object_headers(config)?;
    let budget = Arc::new(RetryBudget::default());
    let open = |limits: Limits, class| {
        let wire = Wire::to_store(limits.timeout, None)?
            .for_store(metrics, &budget)
            .with_object_headers(headers.clone())
            .with_goog_hash();
        bucket(config, &prefix, endpoint.as_deref(), limits, class, &credentials, &wire)
    };
    Ok((Arc::new(open(Limits::data(config), class)?), Arc::new(open(Limits::control(config), STANDARD)?)))
}

pub(super) fn validate(config: &BucketConfig) -> Result<()> {
    require_bucket(config)?;
    if let Some(class) = config.class.as_deref()
        && !matches!(class, STANDARD | "NEARLINE" | "COLDLINE" | "ARCHIVE")
    {
        return Err(invalid(format!(
            "storage.class {class:?} is not one of \"STANDARD\", \"NEARLINE\", \"COLDLINE\", \"ARCHIVE\""
        )));
    }
    if let Some(endpoint) = endpoint(config) {
        check_endpoint(&endpoint, config.allow_http || config.endpoint.is_none())?;
    }
    object_headers(config).map(drop)
}

/// `storage.endpoint`, or else the emulator in the variable that Google's libraries use, whose value may lack a scheme.
fn endpoint(config: &BucketConfig) -> Option<String> {
    let with_scheme = |host: String| if host.contains("://") { host } else { format!("http://{host}") };
    config.endpoint.clone().or_else(|| config.variables.get("STORAGE_EMULATOR_HOST").map(with_scheme))
}

/// A builder without retry limits or credentials.
fn builder(config: &BucketConfig, endpoint: Option<&str>, wire: &Wire) -> GoogleCloudStorageBuilder {
    let builder = GoogleCloudStorageBuilder::new()
        .with_bucket_name(&config.bucket)
        // `check_endpoint` has enforced `allow_http`.
        .with_client_options(ClientOptions::new().with_allow_http(true))
        // One DELETE per key: batches are a part of the JSON API, and netsy uses only the XML API.
        .with_disable_bulk_delete(true)
        .with_http_connector(wire.clone());
    match endpoint {
        Some(endpoint) => builder.with_base_url(endpoint.trim_end_matches('/')),
        None => builder,
    }
}

fn bucket(
    config: &BucketConfig,
    prefix: &str,
    endpoint: Option<&str>,
    limits: Limits,
    class: &str,
    credentials: &GcpCredentialProvider,
    wire: &Wire,
) -> Result<CloudBucket> {
    let build = |retry: RetryConfig| -> Result<Arc<GoogleCloudStorage>> {
        let builder = builder(config, endpoint, wire).with_credentials(Arc::clone(credentials)).with_retry(retry);
        Ok(Arc::new(builder.build().map_err(|e| BucketError::refused("open", "", chain(&e)))?))
    };
    Ok(CloudBucket {
        uplink: wire.uplink(),
        dialect: Dialect::Gcs,
        once: build(limits.once())?,
        retrying: build(limits.retrying())?,
        prefix: prefix.to_string(),
        class: Some(class.into()),
        policy: limits.policy,
        endpoint: endpoint.map(str::to_owned),
        name: format!("gs://{}/{prefix}", config.bucket).trim_end_matches('/').to_string(),
    })
}

/// The header for a customer-managed encryption key, for which `object_store` has no setting.
fn object_headers(config: &BucketConfig) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    let Encryption::CustomerManaged { kms_key_id } = &config.encryption else { return Ok(headers) };
    let value = HeaderValue::from_str(kms_key_id)
        .map_err(|e| BucketError::refused("open", "", format_args!("storage.kms_key_id {kms_key_id:?}: {e}")))?;
    headers.insert(HeaderName::from_static("x-goog-encryption-kms-key-name"), value);
    Ok(headers)
}
