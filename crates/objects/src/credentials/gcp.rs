//! Credentials for Google Cloud Storage: Application Default Credentials.
//!
//! In this order: the file that `GOOGLE_APPLICATION_CREDENTIALS` names, the file that
//! `gcloud auth application-default login` writes, the metadata server. `object_store` reads service account keys and
//! user credentials. The other file types (`external_account` for workload identity federation, and
//! `impersonated_service_account`) need the feature `gcp-external-account`.

use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use object_store::StaticCredentialProvider;
use object_store::gcp::{GcpCredential, GcpCredentialProvider, GoogleCloudStorageBuilder};

use super::{Errors, Files, TrialSlot, Variables, env, rebuilt_after_suspend, retry};
use crate::bucket::{BucketError, Result};
use crate::provider::{Wire, chain};

pub(crate) const STORAGE_SCOPE: &str = "https://www.googleapis.com/auth/devstorage.read_write";

/// An `endpoint` without TLS is assumed to be an emulator, and never gets a real token. `object_store`'s own tokens cover
/// every `scope`.
pub async fn provider(
    variables: Variables,
    endpoint: Option<&str>,
    scope: &'static str,
    wire: &Wire,
    trial: TrialSlot<GcpCredential>,
    errors: Arc<Errors>,
) -> Result<GcpCredentialProvider> {
    if endpoint.is_some_and(|e| e.starts_with("http://")) {
        return Ok(Arc::new(StaticCredentialProvider::new(GcpCredential { bearer: "emulator".into() })));
    }
    // `object_store` also reads a key from the file that one of these names.
    let keys = ["SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH"];
    let keys = keys.into_iter().filter_map(|name| variables.get(name)).map(PathBuf::from);
    let files = Files::new(keys.chain(default_file(variables).map(|(path, _)| path)).collect(), errors);
    let first = from_chain(variables, scope, wire)?;
    let wire = wire.clone();
    let make = move || std::future::ready(from_chain(variables, scope, &wire)).boxed();
    Ok(files.watch(first, Box::new(make), trial))
}

fn from_chain(variables: Variables, scope: &'static str, wire: &Wire) -> Result<GcpCredentialProvider> {
    if let Some((path, kind)) = file_kind(variables)?
        && !matches!(kind.as_str(), "service_account" | "authorized_user")
    {
        return rebuilt_after_suspend(move || other_kind(&path, &kind, scope));
    }
    let wire = wire.clone();
    rebuilt_after_suspend(move || {
        let mut builder = GoogleCloudStorageBuilder::new();
        if let Some(path) = variables.get("SERVICE_ACCOUNT") {
            builder = builder.with_service_account_path(path);
        }
        let built = variables
            .configure(builder, "GOOGLE_", GoogleCloudStorageBuilder::with_config)
            .with_bucket_name("unused")
            .with_retry(retry())
            .with_http_connector(wire.clone())
            .build();
        let store = built.map_err(|e| BucketError::refused("open", "", chain(&e)))?;
        Ok(Arc::clone(store.credentials()))
    })
}

/// The path of the Application Default Credentials, and whether a variable names it.
fn default_file(variables: Variables) -> Option<(PathBuf, bool)> {
    match variables.get("GOOGLE_APPLICATION_CREDENTIALS") {
        Some(path) => Some((PathBuf::from(path), true)),
        None => Some((PathBuf::from(env("HOME")?).join(".config/gcloud/application_default_credentials.json"), false)),
    }
}

/// The path and `type` field of the credentials file, if there is one.
fn file_kind(variables: Variables) -> Result<Option<(PathBuf, String)>> {
    let Some((path, named)) = default_file(variables) else { return Ok(None) };
    let refuse =
        |why: String| BucketError::refused("open", "", format_args!("Google credentials {}: {why}", path.display()));
    let text = match std::fs::read(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound && !named => return Ok(None),
        read => read.map_err(|e| refuse(e.to_string()))?,
    };
    // The file holds secrets: errors may quote only its type.
    let file: serde_json::Value = serde_json::from_slice(&text)
        .map_err(|e| refuse(format!("not JSON (line {}, column {})", e.line(), e.column())))?;
    match file.get("type").and_then(serde_json::Value::as_str) {
        Some(kind) => Ok(Some((path, kind.to_string()))),
        None => Err(refuse("it has no \"type\"".into())),
    }
}

#[cfg(not(feature = "gcp-external-account"))]
fn other_kind(path: &std::path::Path, kind: &str, _: &str) -> Result<GcpCredentialProvider> {
    let what = "which this build of netsy cannot read (cargo feature gcp-external-account): name a service account key \
                in GOOGLE_APPLICATION_CREDENTIALS, or build it with the feature";
    Err(BucketError::refused("open", "", format_args!("Google credentials {}: type {kind:?}, {what}", path.display())))
}

#[cfg(feature = "gcp-external-account")]
fn other_kind(path: &std::path::Path, kind: &str, scope: &'static str) -> Result<GcpCredentialProvider> {
    external::provider(path, kind, scope)
}

#[cfg(feature = "gcp-external-account")]
mod external {
    use std::path::Path;
    use std::sync::Arc;

    use async_trait::async_trait;
    use google_cloud_auth::credentials::{AccessTokenCredentials, external_account, impersonated};
    use http::uri::{Scheme, Uri};
    use hyper_util::client::proxy::matcher::Matcher;
    use object_store::CredentialProvider;
    use object_store::gcp::{GcpCredential, GcpCredentialProvider};
    use parking_lot::Mutex;
    use serde_json::Value;

    use crate::bucket::{BucketError, Result};
    use crate::provider::chain;

    pub(super) fn provider(path: &Path, kind: &str, scope: &'static str) -> Result<GcpCredentialProvider> {
        let name = format!("Google credentials {} of type {kind:?}", path.display());
        // The file holds secrets, so no error quotes it.
        let file: Value = serde_json::from_slice(&std::fs::read(path).unwrap_or_default()).unwrap_or_default();
        check_proxies(&file, &name)?;
        let bridge = Bridge { credentials: Mutex::new(None), file, name, scope };
        bridge.credentials()?;
        Ok(Arc::new(bridge))
    }

    /// The library has its own HTTP client, which would show tokens without TLS to a proxy, and cannot be told otherwise.
    fn check_proxies(file: &Value, name: &str) -> Result<()> {
        let proxies = Matcher::from_system();
        let is_exposed = |url: &Uri| url.scheme() == Some(&Scheme::HTTP) && proxies.intercept(url).is_some();
        let Some(url) = urls(file).into_iter().find(is_exposed) else { return Ok(()) };
        let host = url.host().unwrap_or_default();
        let why = format!("{name}: tokens of {host} would pass the proxy without TLS: add {host} to NO_PROXY");
        Err(BucketError::refused("open", "", why))
    }

    /// The services that a credentials file names, at any depth.
    fn urls(file: &Value) -> Vec<Uri> {
        let mut found = Vec::new();
        for (field, value) in file.as_object().into_iter().flatten() {
            match value.as_str() {
                Some(url) if field.ends_with("url") || field.ends_with("uri") => found.extend(url.parse::<Uri>()),
                _ => found.extend(urls(value)),
            }
        }
        found
    }

    /// Caches no tokens, because the library caches and refreshes them.
    struct Bridge {
        credentials: Mutex<Option<AccessTokenCredentials>>,
        /// Holds secrets.
        file: Value,
        name: String,
        scope: &'static str,
    }

    impl std::fmt::Debug for Bridge {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str(&self.name)
        }
    }

    impl Bridge {
        fn credentials(&self) -> Result<AccessTokenCredentials> {
            let mut current = self.credentials.lock();
            if let Some(credentials) = &*current {
                return Ok(credentials.clone());
            }
            // The library's general builder would read the standard variable, also for a target.
            let refuse = |why: &str| BucketError::refused("open", "", format!("{}: {why}", self.name));
            let file = self.file.clone();
            let scopes = [self.scope];
            let built = match self.file["type"].as_str() {
                Some("external_account") => {
                    external_account::Builder::new(file).with_scopes(scopes).build_access_token_credentials()
                }
                Some("impersonated_service_account") => {
                    impersonated::Builder::new(file).with_scopes(scopes).build_access_token_credentials()
                }
                _ => {
                    return Err(refuse("that type is not supported: use a service account key or an external account"));
                }
            };
            let built = built.map_err(|e| refuse(&chain(&e)))?;
            Ok(current.insert(built).clone())
        }
    }

    #[async_trait]
    impl CredentialProvider for Bridge {
        type Credential = GcpCredential;

        async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
            let fail = |why: String| object_store::Error::Generic { store: "GCS", source: why.into() };
            match self.credentials().map_err(|error| fail(error.reason))?.access_token().await {
                Ok(token) => Ok(Arc::new(GcpCredential { bearer: token.token })),
                Err(e) => {
                    // The library never fetches again after an error that it considers permanent, such as any 400 or 404.
                    if !e.is_transient() {
                        *self.credentials.lock() = None;
                    }
                    Err(fail(format!("{}: cannot obtain a token: {}", self.name, chain(&e))))
                }
            }
        }
    }
}
