//! Object storage settings: the `storage.*` keys of the cluster file.

use crate::layout;
use std::path::PathBuf;
use std::time::Duration;

use crate::bucket::Result;
use crate::variables::Variables;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provider {
    File,
    S3,
    Gcs,
    /// Azure Blob Storage.
    Azure,
}

/// The file provider's own directories, below `storage.path`.
pub(crate) const LOCKS_DIRECTORY: &str = ".netsy/locks";
pub(crate) const TEMPORARY_DIRECTORY: &str = ".netsy/tmp";

/// Server-side encryption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Encryption {
    /// The provider's default (Amazon and Google encrypt everything). No encryption header is sent, because stores
    /// without encryption reject it.
    ProviderManaged,
    /// A customer-managed key in the provider's key management service.
    CustomerManaged { kms_key_id: String },
    /// For stores without server-side encryption. No encryption header is sent.
    None,
}

/// Parsed but unvalidated settings. [`crate::open`] validates them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketConfig {
    pub provider: Provider,
    /// S3, GCS: the bucket's name. Azure: the container's.
    pub bucket: String,
    /// File: the directory, on a local file system.
    pub path: PathBuf,
    /// Prepended to every key with a `/`; empty for none.
    pub key_prefix: String,
    /// Where the credentials come from, and whatever these settings leave open.
    pub variables: Variables,
    /// `None` leaves it to the variables.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// S3: `endpoint/bucket/key` instead of `bucket.endpoint/key`. `None`: on if an endpoint is set.
    pub path_style: Option<bool>,
    /// Allows an `http://` endpoint.
    pub allow_http: bool,
    /// `STANDARD` and so on; `None` is `STANDARD`.
    pub class: Option<String>,
    pub encryption: Encryption,
    /// How long a request may make no progress.
    pub timeout: Duration,
    /// Total time for all attempts of one operation.
    pub retry_max_age: Duration,
    /// Delay added before each call, to simulate a distant store. For benchmarks only.
    pub extra_latency: Duration,
}

impl BucketConfig {
    /// The defaults of the cluster file.
    pub fn new(provider: Provider) -> Self {
        BucketConfig {
            provider,
            bucket: String::new(),
            path: PathBuf::new(),
            key_prefix: String::new(),
            variables: Variables::Standard,
            endpoint: None,
            region: None,
            path_style: None,
            allow_http: false,
            class: None,
            encryption: Encryption::ProviderManaged,
            timeout: Duration::from_secs(10),
            retry_max_age: Duration::from_secs(30),
            extra_latency: Duration::ZERO,
        }
    }

    /// Checks the settings as [`crate::open`] does, without network access, credentials or side effects.
    /// The error's `reason` names the setting.
    pub fn validate(&self) -> Result<()> {
        crate::provider::validate(self)
    }

    /// A warning about an endpoint that comes from outside these settings and the variables.
    pub fn endpoint_warning(&self) -> Option<String> {
        crate::provider::endpoint_note(self)
    }

    /// For the file provider, the directory that keys are relative to.
    pub fn directory(&self) -> Option<PathBuf> {
        (self.provider == Provider::File).then(|| self.path.join(&self.key_prefix))
    }

    /// For the file provider, the directories in which a node creates files. They need not exist yet.
    pub fn written_directories(&self) -> Vec<PathBuf> {
        let Some(directory) = self.directory() else { return vec![] };
        let prefixes = [layout::LOG, layout::SEGMENTS, layout::SNAPSHOTS, layout::NODES, layout::PROBE_PREFIX];

        let mut written = vec![directory.clone(), self.path.join(LOCKS_DIRECTORY), self.path.join(TEMPORARY_DIRECTORY)];
        written.extend(prefixes.map(|prefix| directory.join(prefix)));
        written
    }

    /// The settings for a local directory.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        BucketConfig { path: path.into(), ..Self::new(Provider::File) }
    }
}
