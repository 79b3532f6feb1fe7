//! Names a bucket on the command line: by URL, directory or cluster file.

use crate::command::cluster_args::{as_url, environment};
use crate::command::etcd;
use crate::config::sources::{CLUSTER_ID, Overlap, Sources};
use crate::config::{self, ClusterConfig, document};
use crate::{input, logs};
use anyhow::{bail, ensure};
use clap::Args;
use netsy_backup::Timeline;
use netsy_bucket::encryption::{KeySettings, KeyedBucket};
use netsy_objects::{BucketConfig, Variables, layout};
use netsy_runtime::progress::Progress;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

const FORMS: &str =
    "write s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX, a directory, or a cluster file";
const DEV_STORE: &str = "./netsy-data/store";

/// The bucket that a command reads.
#[derive(Args)]
pub struct BucketArgs {
    /// The bucket or backup to read: s3://, gs://, az:// or file:// URL, or directory. Defaults to NETSY_STORAGE_URL,
    /// or else to ./netsy-data/store.
    #[arg(long, alias = "from", value_name = "URL", conflicts_with = "config")]
    bucket: Option<String>,
    /// A cluster file whose storage section names the bucket. Defaults to NETSY_CONFIG.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// A bucket, and the wrapping keys for its objects.
pub struct Location {
    pub storage: BucketConfig,
    pub keys: KeySettings,
}

impl Location {
    /// With the wrapping keys of the environment.
    fn of(storage: BucketConfig) -> anyhow::Result<Self> {
        Ok(Self { storage, keys: config::encryption::from_environment()? })
    }

    pub fn new(storage: BucketConfig, keys: KeySettings) -> Self {
        Self { storage, keys }
    }

    /// All directories count as one bucket. A target with its own variables may be on another store.
    pub fn is_in_bucket_of(&self, member: &ClusterConfig) -> bool {
        self.storage.variables == member.storage.variables
            && self.storage.provider == member.storage.provider
            && self.storage.bucket == member.storage.bucket
    }

    /// Adds what a URL cannot carry: the endpoint and the wrapping keys of a `member` that uses the same bucket.
    pub fn add_settings_of(&mut self, member: &ClusterConfig) {
        let BucketConfig { path, key_prefix, .. } = self.storage.clone();
        self.storage = BucketConfig { path, key_prefix, ..member.storage.clone() };
        self.keys.add(&member.encryption);
    }

    pub async fn open_read_only(&self) -> anyhow::Result<KeyedBucket> {
        Ok(self.keys.attach(netsy_objects::open_read_only(&self.storage).await?))
    }

    pub async fn open_timeline(&self, progress: &Progress) -> anyhow::Result<Timeline> {
        Ok(Timeline::open(self.open_read_only().await?, progress).await?)
    }

    /// For a backup. Probes the store in full unless an earlier run has written here.
    pub async fn open_writable(&self) -> anyhow::Result<KeyedBucket> {
        let bucket = netsy_objects::open(&self.storage).await?.data;
        // The probe reports a store that fails this request.
        let is_used = matches!(bucket.get(layout::CLUSTER).await, Ok(Some(_)));
        if is_used {
            netsy_objects::probe::probe_conditions(&*bucket).await?;
        } else {
            netsy_objects::probe::probe(&*bucket).await?;
        }
        Ok(self.keys.attach(bucket))
    }

    /// Whether it is a directory that has lost the provider's working files since it was opened for writing. It then
    /// takes no write until it is opened again.
    pub fn is_removed(&self) -> bool {
        self.storage.provider == netsy_objects::Provider::File && !self.storage.path.join(".netsy").exists()
    }

    /// For a bucket that has been probed in full, or will be by its first node. That takes seconds on some stores.
    pub async fn open_existing(&self) -> anyhow::Result<KeyedBucket> {
        let bucket = netsy_objects::open(&self.storage).await?.data;
        netsy_objects::probe::probe_conditions(&*bucket).await?;
        Ok(self.keys.attach(bucket))
    }

    /// Like [`Self::open_existing`], but accepts every store on which its cluster can restart.
    pub async fn open_in_use(&self) -> anyhow::Result<KeyedBucket> {
        let bucket = netsy_objects::open(&self.storage).await?.data;
        netsy_objects::probe::probe_for_restart(&*bucket).await?;
        Ok(self.keys.attach(bucket))
    }
}

pub fn has_dev_store() -> bool {
    Path::new(DEV_STORE).join(layout::CLUSTER).exists()
}

impl BucketArgs {
    /// By a flag or a variable.
    pub fn is_named(&self) -> bool {
        let has_variable = !matches!(etcd::sources(), Ok(Sources { storage_url: None, cluster_file: None }));
        self.bucket.is_some() || self.config.is_some() || has_variable
    }

    /// The flag that names the bucket, and its value.
    pub fn given_flag(&self) -> Option<(&'static str, &OsStr)> {
        let bucket = self.bucket.as_deref().map(|url| ("--bucket", OsStr::new(url)));
        bucket.or(self.config.as_deref().map(|file| ("--config", file.as_os_str())))
    }

    /// Finds the bucket as a node in the same environment does, unless a flag names another.
    pub fn location(&self) -> anyhow::Result<Location> {
        if let Some(location) = &self.bucket {
            return parse_as_member(location);
        }
        let (sources, overlap) = environment(self.config.clone())?;
        match (&sources.storage_url, sources.cluster_file.as_deref().map(as_url)) {
            (None, None) if has_dev_store() => {
                logs::on_stderr(&format!("no bucket is named: reading {DEV_STORE}, the store of `netsy dev`"));
                parse(DEV_STORE)
            }
            (None, None) => bail!("no bucket is named: pass --bucket URL or --config FILE"),
            (_, Some(Some(url))) => parse(url),
            // Unlike a node, a command also takes a directory or a cluster file here.
            (Some(url), None) if local_path(url).is_some() => parse(url),
            _ => match sources.merged(overlap, None)? {
                Some(loaded) => {
                    logs::config_warnings(&loaded.warnings);
                    Ok(Location { keys: loaded.config.encryption, storage: loaded.config.storage })
                }
                None => cluster_file(&sources.cluster_file.unwrap_or_default(), Variables::Standard),
            },
        }
    }
}

/// Like [`parse`], but the URL of the bucket of the node in this environment gets that node's settings, since a URL
/// cannot carry an endpoint.
pub fn parse_as_member(location: &str) -> anyhow::Result<Location> {
    let named = parse(location)?;
    if local_path(input::trim(location)).is_some() {
        return Ok(named);
    }

    Ok(match member() {
        Some(member) => with_member_settings(named, member),
        None => named,
    })
}

/// The settings of the node in this environment, if it has a cluster file.
pub fn member() -> Option<ClusterConfig> {
    // A URL may name another bucket, which a broken cluster file must not make unusable.
    let member = environment(None).and_then(|(sources, overlap)| member_config(&sources, overlap));
    member.unwrap_or_else(|error| {
        logs::on_stderr(&format!("warning: using the bucket without the settings in NETSY_CONFIG: {error:#}"));
        None
    })
}

/// `None` without a cluster file, since only a file has settings that a URL lacks.
fn member_config(sources: &Sources, overlap: Overlap) -> anyhow::Result<Option<ClusterConfig>> {
    let Some(file) = sources.cluster_file.as_deref().filter(|file| as_url(file).is_none()) else { return Ok(None) };
    let loaded = match sources.merged(overlap, None)? {
        Some(loaded) => loaded,
        None => load_with_default_id(file, CLUSTER_ID)?,
    };
    Ok(Some(loaded.config))
}

/// Another bucket or prefix may be on another store, so it gets none of the member's settings.
fn with_member_settings(named: Location, member: ClusterConfig) -> Location {
    if !named.is_in_bucket_of(&member) || member.storage.key_prefix != named.storage.key_prefix {
        return named;
    }
    Location { storage: member.storage, keys: member.encryption }
}

/// Must not be called within a runtime.
fn cluster_file(path: &Path, variables: Variables) -> anyhow::Result<Location> {
    let mut loaded = load_with_default_id(path, CLUSTER_ID)?;
    loaded.use_variables(variables);
    Ok(Location { keys: loaded.config.encryption.clone(), storage: prepared(loaded)?.storage })
}

/// A file for `netsy etcd` may omit `cluster_id`.
pub fn load_with_default_id(path: &Path, cluster_id: &str) -> Result<config::Loaded, config::InvalidFile> {
    let mut root = document::load(path).map_err(|problem| config::in_file(path, &[problem]))?;
    if root["cluster_id"].is_null() {
        // `netsy etcd` has always read dotted keys, so there is no previous location to look in.
        let mut warnings = vec![];
        root = document::expand_dotted_keys(&root, &mut warnings);
        logs::config_warnings(&warnings);
        root["cluster_id"] = cluster_id.into();
    }
    config::from_json(&root).map_err(|problems| config::in_file(path, &problems))
}

/// Reports the warnings, and finds where the cluster is. Must not be called within a runtime.
pub fn prepared(mut loaded: config::Loaded) -> anyhow::Result<ClusterConfig> {
    logs::config_warnings(&loaded.warnings);
    crate::command::config::keep_existing_location(&mut loaded)?;
    Ok(loaded.config)
}

/// The path in a plain path or a `file://` URL.
pub fn local_path(location: &str) -> Option<&Path> {
    match location.split_once("://") {
        None => Some(Path::new(location)),
        Some((scheme, path)) => scheme.eq_ignore_ascii_case("file").then(|| Path::new(path)),
    }
}

/// For a URL, the endpoint, region and credentials come from the provider's variables.
pub fn parse(location: &str) -> anyhow::Result<Location> {
    parse_with(location, Variables::Standard)
}

/// Like [`parse`], for the bucket that a command copies into, which may have its own variables.
pub fn parse_target(location: &str) -> anyhow::Result<Location> {
    parse_with(location, Variables::of_target())
}

fn parse_with(location: &str, variables: Variables) -> anyhow::Result<Location> {
    let location = input::trim(location);
    input::refuse_comment("the location", location)?;

    if let Some(path) = local_path(location) {
        ensure!(!path.as_os_str().is_empty(), "the location is empty: {FORMS}");
        if path.is_file() {
            return cluster_file(path, variables);
        }

        // A backup would otherwise succeed, into a new local directory.
        let lower = location.to_ascii_lowercase();
        let has_scheme = ["s3:", "gs:", "az:", "file:"].iter().any(|scheme| lower.starts_with(scheme));
        let is_mistyped_url = has_scheme && !lower.contains("://");
        let is_mistyped = is_mistyped_url || lower.ends_with(".json") || lower.ends_with(".jsonc");
        ensure!(!is_mistyped || path.exists(), "{location:?} is neither a URL nor an existing file: {FORMS}");
        logs::config_warnings(input::path_warning("the path", path).as_slice());
        return Location::of(BucketConfig::file(path));
    }

    // The URL is not echoed, since it may hold a secret.
    ensure!(
        !location.contains(['@', '?', '#']),
        "the URL has a user name, query or fragment: set credentials in the provider's variables, and {FORMS}"
    );

    let (scheme, rest) = location.split_once("://").unwrap_or_default();
    let Some(provider) = config::cloud_provider(scheme) else { bail!("{location:?} is not a storage URL: {FORMS}") };
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    ensure!(!bucket.is_empty(), "{location:?} names no bucket: {FORMS}");
    Location::of(BucketConfig {
        variables,
        bucket: bucket.into(),
        key_prefix: prefix.trim_matches('/').into(),
        ..BucketConfig::new(provider)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const ENDPOINT: &str = "https://store.invalid";

    #[test]
    fn another_prefix_of_a_members_bucket_can_get_its_endpoint() {
        let storage = json!({ "endpoint": ENDPOINT, "bucket_name": "data", "key_prefix": "prod" });
        let member = config::from_json(&json!({ "cluster_id": "c", "storage": storage })).unwrap().config;
        for other in ["s3://backup/prod", "gs://data/prod", "/data/prod"] {
            assert!(!parse(other).unwrap().is_in_bucket_of(&member), "{other}");
        }

        let mut target = parse("s3://data/prod-2").unwrap();
        assert!(target.is_in_bucket_of(&member));
        target.add_settings_of(&member);
        assert_eq!((target.storage.endpoint.as_deref(), &*target.storage.key_prefix), (Some(ENDPOINT), "prod-2"));
    }

    #[test]
    fn only_a_members_own_url_gets_its_endpoint() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("cluster.json");
        for (storage_url, storage) in [
            (Some("s3://data/prod"), json!({ "endpoint": ENDPOINT })),
            (None, json!({ "endpoint": ENDPOINT, "bucket_name": "data", "key_prefix": "prod" })),
        ] {
            std::fs::write(&file, json!({ "storage": storage }).to_string()).unwrap();
            let sources = Sources { storage_url: storage_url.map(str::to_owned), cluster_file: Some(file.clone()) };
            let endpoint = |url: &str| {
                let member = member_config(&sources, Overlap::Merge).unwrap().unwrap();
                with_member_settings(parse(url).unwrap(), member).storage.endpoint
            };

            for own in ["s3://data/prod", "S3://data/prod/"] {
                assert_eq!(endpoint(own).as_deref(), Some(ENDPOINT), "{own}");
            }
            for other in ["s3://data", "s3://data/prod2", "s3://backup/prod", "gs://data/prod"] {
                assert_eq!(endpoint(other), None, "{other}");
            }
        }
    }
}
