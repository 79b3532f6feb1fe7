//! AWS profiles, through `aws-config` on top of netsy's HTTP client.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use aws_config::meta::region::ProvideRegion;
use aws_config::profile::{ProfileFileCredentialsProvider, ProfileFileRegionProvider, ProfileSet};
use aws_config::provider_config::ProviderConfig;
use aws_config::{BehaviorVersion, Region};
use aws_credential_types::provider::{ProvideCredentials, SharedCredentialsProvider};
use aws_runtime::env_config::EnvConfigValue;
use aws_runtime::env_config::file::{EnvConfigFileKind, EnvConfigFiles};
use aws_smithy_runtime_api::client::http::{
    HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpConnector,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_runtime_api::client::runtime_components::RuntimeComponents;
use aws_smithy_types::body::SdkBody;
use http_body_util::BodyExt;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use tokio::sync::Mutex;

use super::aws::{DEFAULT_REGION, Found, named_profile, profile_files};
use super::{TIMEOUT, Variables};
use crate::bucket::{BucketError, Result};
use crate::provider::{Wire, chain};

/// Credentials are refreshed this long before they expire.
const EXPIRY_MARGIN: Duration = Duration::from_secs(300);
/// Credentials without an expiry time are refreshed after this long.
const UNDATED_AGE_MAX: Duration = Duration::from_secs(900);
/// Size limit for a token service's response.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

fn selected(variables: Variables) -> String {
    named_profile(variables).map_or("default".into(), |(_, name)| name)
}

fn files(variables: Variables) -> EnvConfigFiles {
    if variables == Variables::Standard {
        return EnvConfigFiles::default();
    }
    // The SDK needs at least one file, and fails for a named one that does not exist.
    let mut files = EnvConfigFiles::builder().with_contents(EnvConfigFileKind::Config, "");
    for (kind, path) in
        [EnvConfigFileKind::Config, EnvConfigFileKind::Credentials].into_iter().zip(profile_files(variables))
    {
        if let Some(path) = path.filter(|path| path.is_file()) {
            files = files.with_file(kind, path);
        }
    }
    files.build()
}

/// Parses the profile files. Blocks.
fn profiles(variables: Variables) -> Result<ProfileSet> {
    let real_files = Default::default();
    let real_variables = Default::default();
    let files = files(variables);
    let load = aws_config::profile::load(&real_files, &real_variables, &files, Some(selected(variables).into()));
    // The function is async, but reads its files synchronously.
    futures::executor::block_on(load).map_err(|error| {
        let error = chain(&error).replace("\n ", "");
        BucketError::refused("open", "", format_args!("{error}: write [SECTION] or NAME = VALUE, without indentation"))
    })
}

/// The selected profile's endpoint for S3, or else for all services.
pub(super) fn s3_endpoint(variables: Variables) -> Result<Option<String>> {
    let profiles = profiles(variables)?;
    let variable = variables.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS");
    let switches = [variable.as_deref(), profiles.get("ignore_configured_endpoint_urls")];
    if switches.into_iter().flatten().any(|value| value.eq_ignore_ascii_case("true")) {
        return Ok(None);
    }
    let unused = Default::default();
    let found = EnvConfigValue::new().profile("endpoint_url").service_id("S3").load(&unused, Some(&profiles));
    // The SDK keeps a comment that follows a nested value.
    Ok(found.and_then(|(value, _)| value.split_whitespace().next().map(str::to_owned)))
}

/// The selected profile's region. Reads files only.
pub(crate) async fn region(variables: Variables) -> Option<String> {
    let provider =
        ProfileFileRegionProvider::builder().profile_files(files(variables)).profile_name(selected(variables)).build();
    ProvideRegion::region(&provider).await.map(|region| region.to_string())
}

/// `why` is what made us look. Without a `region`, the instance metadata service is queried for one.
pub(crate) async fn provider(variables: Variables, why: &str, region: Option<String>, wire: &Wire) -> Result<Found> {
    // The SDK would report a syntax error only when credentials are needed, and like an outage.
    profiles(variables)?;
    let bridge = |provider| Arc::new(Bridge { provider, why: why.to_string(), cached: Mutex::new(None) });
    if variables == Variables::Target {
        // Only the profile, because the default chain begins with the source's variables.
        let sts_region = Region::new(region.clone().unwrap_or_else(|| DEFAULT_REGION.into()));
        let config =
            ProviderConfig::without_region().with_region(Some(sts_region)).with_http_client(Client(wire.clone()));
        let builder = ProfileFileCredentialsProvider::builder().configure(&config);
        let provider = builder.profile_files(files(variables)).profile_name(selected(variables)).build();
        return Ok(Found { provider: bridge(SharedCredentialsProvider::new(provider)), region });
    }

    let mut loader = aws_config::defaults(BehaviorVersion::latest())
        .profile_name(selected(variables))
        .http_client(Client(wire.clone()));
    if let Some(region) = region {
        loader = loader.region(Region::new(region));
    }
    let config = loader.load().await;
    let Some(provider) = config.credentials_provider() else {
        return Err(BucketError::refused("open", "", format_args!("{why}, but it provides no credentials")));
    };
    Ok(Found { provider: bridge(provider), region: config.region().map(|r| r.as_ref().to_string()) })
}

#[derive(Debug)]
struct Bridge {
    provider: SharedCredentialsProvider,
    why: String,
    cached: Mutex<Option<(Arc<AwsCredential>, SystemTime)>>,
}

#[async_trait]
impl CredentialProvider for Bridge {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        // The lock is held during the fetch, so that one fetch serves all waiters.
        let mut cached = self.cached.lock().await;
        let now = SystemTime::now();
        if let Some((credential, refresh_at)) = &*cached
            && *refresh_at > now
        {
            return Ok(Arc::clone(credential));
        }

        let fetched = self.provider.provide_credentials().await.map_err(|e| object_store::Error::Generic {
            store: "S3",
            source: format!("{}, but it provides no credentials: {}", self.why, chain(&e)).into(),
        })?;
        if [fetched.access_key_id(), fetched.session_token().unwrap_or_default()].concat().contains(char::is_control) {
            let source = format!("{}, but its key has a control character: remove it", self.why).into();
            return Err(object_store::Error::Generic { store: "S3", source });
        }

        let credential = Arc::new(AwsCredential {
            key_id: fetched.access_key_id().to_string(),
            secret_key: fetched.secret_access_key().to_string(),
            token: fetched.session_token().map(str::to_string),
        });
        let refresh_at = match fetched.expiry() {
            // Short-lived credentials are used for at least half their lifetime, despite the margin.
            Some(expiry) => (expiry - EXPIRY_MARGIN).max(now + expiry.duration_since(now).unwrap_or_default() / 2),
            None => now + UNDATED_AGE_MAX,
        };
        *cached = Some((Arc::clone(&credential), refresh_at));
        Ok(credential)
    }
}

/// Adapts the client of [`Wire`] to the AWS SDK, so that there is one TLS library and one set of trusted roots.
#[derive(Debug, Clone)]
struct Client(Wire);

impl HttpClient for Client {
    fn http_connector(&self, _: &HttpConnectorSettings, _: &RuntimeComponents) -> SharedHttpConnector {
        SharedHttpConnector::new(self.clone())
    }
}

impl HttpConnector for Client {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        let wire = self.0.clone();
        HttpConnectorFuture::new(async move {
            let request = request.try_into_http1x().map_err(|e| ConnectorError::user(Box::new(e)))?;
            let (parts, body) = request.into_parts();
            let body = body.collect().await.map_err(ConnectorError::user)?.to_bytes();
            let request = http::Request::from_parts(parts, body);
            let mut request = reqwest::Request::try_from(request).map_err(|e| ConnectorError::user(Box::new(e)))?;
            *request.timeout_mut() = Some(TIMEOUT);
            let proxy = wire.through(request.url());
            let response = wire.client().execute(request).await.map_err(|e| {
                let timed_out = e.is_timeout();
                let e = (chain(&e.without_url()) + &proxy).into();
                if timed_out { ConnectorError::timeout(e) } else { ConnectorError::io(e) }
            })?;
            let response: http::Response<reqwest::Body> = response.into();
            let (parts, body) = response.into_parts();
            let body = http_body_util::Limited::new(body, RESPONSE_BYTES_MAX);
            let body = body.collect().await.map_err(ConnectorError::io)?.to_bytes();
            let response = http::Response::from_parts(parts, SdkBody::from(body));
            HttpResponse::try_from(response).map_err(|e| ConnectorError::other(Box::new(e), None))
        })
    }
}
