//! Credentials for S3.
//!
//! In this order: keys in the environment; a profile, if there is one (`~/.aws/config`, `~/.aws/credentials`: keys,
//! chains of assumed roles, SSO, `aws login`, `credential_process`); web identity (EKS service accounts); container
//! credentials (ECS, EKS pod identity); instance metadata (IMDSv2).
//!
//! `aws-config` (feature `aws-profile`) runs this chain, except where variables select a source that `object_store`
//! implements. `aws-config` would read those differently: it sends STS requests to `AWS_ENDPOINT_URL`, restricts
//! container hosts and does not know `AWS_METADATA_ENDPOINT`.

use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential, AwsCredentialProvider};

use super::{Errors, Files, TrialSlot, Variables, env, rebuilt_after_suspend, retry};
use crate::bucket::{BucketError, Result};
use crate::provider::{Wire, chain, dns_suffix};

pub(crate) const DEFAULT_REGION: &str = "us-east-1";

/// A credential provider, and the region configured with it.
pub struct Found {
    pub provider: AwsCredentialProvider,
    /// The profile's region. `storage.region` and the environment take precedence.
    pub region: Option<String>,
}

pub async fn provider(
    variables: Variables,
    builder: &AmazonS3Builder,
    wire: &Wire,
    trial: TrialSlot<AwsCredential>,
    errors: Arc<Errors>,
) -> Result<Found> {
    check_variables(variables)?;
    let files = Files::new(credential_files(variables), errors);
    let Found { provider, region } = from_chain(variables, builder, wire).await?;
    let builder = builder.clone();
    let wire = wire.clone();
    let make = move || {
        let builder = builder.clone();
        let wire = wire.clone();
        async move { from_chain(variables, &builder, &wire).await.map(|found| found.provider) }.boxed()
    };
    Ok(Found { provider: files.watch(provider, Box::new(make), trial), region })
}

/// Refuses a variable that cannot be part of a request's header, on which `object_store` panics.
fn check_variables(variables: Variables) -> Result<()> {
    // Among the settings of the HTTP client is a certificate of several lines.
    let is_setting = |name: &str| name.parse().is_ok_and(|key| !matches!(key, AmazonS3ConfigKey::Client(_)));
    for (name, value) in variables.all() {
        if name.starts_with("AWS_") && is_setting(&name.to_ascii_lowercase()) && value.contains(char::is_control) {
            let why = format!("{} has a line break or another control character: remove it", variables.name(&name));
            return Err(BucketError::refused("open", "", why));
        }
    }
    Ok(())
}

/// The files that the chain may read.
fn credential_files(variables: Variables) -> Vec<PathBuf> {
    if variables.get("AWS_ACCESS_KEY_ID").is_some() {
        return Vec::new();
    }
    let tokens = ["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"];
    tokens
        .into_iter()
        .filter_map(|name| variables.get(name))
        .map(PathBuf::from)
        .chain(profile_files(variables).into_iter().flatten())
        .collect()
}

/// Chooses who finds the credentials: the AWS SDK for a profile and for its default chain, and otherwise `object_store`.
async fn from_chain(variables: Variables, builder: &AmazonS3Builder, wire: &Wire) -> Result<Found> {
    let bucket_region = builder.get_config_value(&AmazonS3ConfigKey::Region);
    if variables.get("AWS_ACCESS_KEY_ID").is_none()
        && let Some(why) = profile(variables)
    {
        // Roles are assumed in the profile's region, which need not be the bucket's.
        let region = region_variable(variables).or(profile_region(variables).await).or(bucket_region);
        return sdk_chain(variables, &why, region, wire).await;
    }

    let bucket_region = bucket_region.unwrap_or_else(|| DEFAULT_REGION.into());
    if !variables_select_source(variables) {
        match variables {
            // The SDK's default chain would find the source's keys, which leaves only the machine's metadata service.
            Variables::Target if metadata_disabled(variables) || metadata_disabled(Variables::Standard) => {
                let why = format!("the target has no credentials: set {}", variables.name("AWS_ACCESS_KEY_ID"));
                return Err(BucketError::refused("open", "", why));
            }
            // Without the feature `aws-profile`, `sdk_chain` always fails.
            Variables::Standard if cfg!(feature = "aws-profile") || metadata_disabled(variables) => {
                let why = "without AWS_ACCESS_KEY_ID or a profile, the default AWS chain applies";
                return sdk_chain(variables, why, Some(bucket_region), wire).await;
            }
            Variables::Target | Variables::Standard => {}
        }
    }
    object_store_chain(variables, builder, bucket_region, wire).await
}

fn region_variable(variables: Variables) -> Option<String> {
    variables.get("AWS_REGION").or_else(|| variables.get("AWS_DEFAULT_REGION"))
}

/// The credentials of the source that the variables select, or else of the machine's metadata service.
async fn object_store_chain(
    variables: Variables,
    builder: &AmazonS3Builder,
    bucket_region: String,
    wire: &Wire,
) -> Result<Found> {
    // A private network has an endpoint only for the STS of its own region, which need not be the bucket's.
    let region = region_variable(variables).unwrap_or(bucket_region);
    let sts = variables
        .get("AWS_ENDPOINT_URL_STS")
        .unwrap_or_else(|| format!("https://sts.{region}.{}", dns_suffix(&region)));
    let mut builder = builder
        .clone()
        .with_retry(retry())
        .with_http_connector(wire.clone())
        .with_config(AmazonS3ConfigKey::StsEndpoint, sts);
    if let Some(endpoint) =
        variables.get("AWS_METADATA_ENDPOINT").or_else(|| variables.get("AWS_EC2_METADATA_SERVICE_ENDPOINT"))
    {
        builder = builder.with_metadata_endpoint(endpoint.trim_end_matches('/'));
    }

    let provider = rebuilt_after_suspend(move || {
        let store = builder.clone().build().map_err(|e| BucketError::refused("open", "", chain(&e)))?;
        Ok(Arc::clone(store.credentials()))
    })?;
    Ok(Found { provider, region: profile_region(variables).await })
}

fn variables_select_source(variables: Variables) -> bool {
    let set = |name| variables.get(name).is_some();
    set("AWS_ACCESS_KEY_ID")
        || set("AWS_SECRET_ACCESS_KEY")
        || (set("AWS_WEB_IDENTITY_TOKEN_FILE") && set("AWS_ROLE_ARN"))
        || set("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
        || (set("AWS_CONTAINER_CREDENTIALS_FULL_URI") && set("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"))
        || set("AWS_METADATA_ENDPOINT")
        || (set("AWS_IMDSV1_FALLBACK") && !metadata_disabled(variables))
}

fn metadata_disabled(variables: Variables) -> bool {
    variables.get("AWS_EC2_METADATA_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

#[cfg_attr(not(feature = "aws-profile"), allow(unused_variables))]
async fn profile_region(variables: Variables) -> Option<String> {
    #[cfg(feature = "aws-profile")]
    if profile(variables).is_some() {
        return super::aws_profile::region(variables).await;
    }
    None
}

/// The variable that selects a profile, and its value. The SDK knows only the first.
pub(super) fn named_profile(variables: Variables) -> Option<(&'static str, String)> {
    ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"].into_iter().find_map(|variable| Some((variable, variables.get(variable)?)))
}

/// Why profiles apply, if they do: a variable names one, or a profile file exists.
fn profile(variables: Variables) -> Option<String> {
    if let Some((variable, name)) = named_profile(variables) {
        return Some(format!("{} names {name:?}", variables.name(variable)));
    }
    profile_files(variables)
        .into_iter()
        .flatten()
        .find(|path| path.is_file())
        .map(|path| format!("there is {}", path.display()))
}

/// The configuration file and the credentials file.
pub(super) fn profile_files(variables: Variables) -> [Option<PathBuf>; 2] {
    let files = [("AWS_CONFIG_FILE", "~/.aws/config"), ("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")];
    let expanded = |(variable, usual): (&str, &str)| {
        let path = PathBuf::from(variables.get(variable).unwrap_or(usual.into()));
        match path.strip_prefix("~") {
            Ok(in_home) => env("HOME").map(|home| PathBuf::from(home).join(in_home)),
            Err(_) => Some(path),
        }
    };
    files.map(expanded)
}

/// The S3 endpoint that the selected profile names. Fails if a profile file has a syntax error.
#[cfg_attr(not(feature = "aws-profile"), allow(unused_variables))]
pub(crate) fn profile_endpoint(variables: Variables) -> Result<Option<String>> {
    #[cfg(feature = "aws-profile")]
    if profile(variables).is_some() {
        return super::aws_profile::s3_endpoint(variables);
    }
    Ok(None)
}

#[cfg(not(feature = "aws-profile"))]
async fn sdk_chain(_: Variables, why: &str, _: Option<String>, _: &Wire) -> Result<Found> {
    let what = "this build of netsy cannot read AWS profiles (cargo feature aws-profile): set AWS_ACCESS_KEY_ID and \
                AWS_SECRET_ACCESS_KEY, or build it with the feature";
    Err(BucketError::refused("open", "", format_args!("{why}, but {what}")))
}

#[cfg(feature = "aws-profile")]
async fn sdk_chain(variables: Variables, why: &str, region: Option<String>, wire: &Wire) -> Result<Found> {
    super::aws_profile::provider(variables, why, region, wire).await
}
