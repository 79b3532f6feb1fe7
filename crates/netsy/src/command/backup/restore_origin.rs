//! Recognizes what `netsy restore --from` names, and opens it with all that can be learned about its cluster.

use super::running_source;
use crate::command::node_client::NodeArgs;
use crate::command::source::location::{self, Location};
use crate::logs;
use anyhow::{Context, bail, ensure};
use netsy_backup::contract::{Currency, Encryption, Flags, Refusal};
use netsy_backup::{DataDirectory, KnownCluster, Point, RestoreSource};
use netsy_bucket::encryption::{KeySettings, KeyedBucket};
use netsy_etcd_files::EtcdFile;
use netsy_localdb::LocalDb;
use netsy_node::ClusterCache;
use netsy_objects::layout;
use netsy_runtime::progress::Progress;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

const ENDPOINT_SCHEMES: [&str; 4] = ["http", "https", "unix", "unixs"];
/// A data directory is mostly restored because its bucket is gone, so that bucket gets one attempt.
const OWN_BUCKET_TIMEOUT: Duration = Duration::from_secs(10);

pub enum Origin {
    RunningMember,
    SnapshotFile {
        file: File,
        skip_hash_check: bool,
    },
    DataDirectory {
        path: PathBuf,
        /// Where its node last registered.
        bucket: Option<Box<Location>>,
    },
    Bucket(Box<Location>),
}

impl Origin {
    /// Must not be called within a runtime.
    pub fn of(from: &str, flags: &Flags, skip_hash_check: bool) -> anyhow::Result<Self> {
        let origin = Self::recognize(from, skip_hash_check)?;
        ensure!(
            !skip_hash_check || matches!(origin, Self::SnapshotFile { .. }),
            "--skip-hash-check applies only to an etcd database file: leave it out"
        );

        // The contract would refuse it too, but only after the download.
        ensure!(flags.point == Point::Latest || !matches!(origin, Self::RunningMember), Refusal::NoEarlierPoints);
        Ok(origin)
    }

    fn recognize(from: &str, skip_hash_check: bool) -> anyhow::Result<Self> {
        let scheme = from.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
        if scheme.is_some_and(|scheme| ENDPOINT_SCHEMES.contains(&scheme.as_str())) {
            ensure!(!from.contains('@'), "the URL in --from has a user name: pass --user instead");
            return Ok(Self::RunningMember);
        }

        if let Some(path) = location::local_path(from) {
            let remedy =
                || format!("--from {from:?}: name an existing file or directory, a bucket's URL, or http://HOST:PORT");
            let metadata = path.metadata().with_context(remedy)?;
            ensure!(
                metadata.is_file() || metadata.is_dir(),
                "--from {from:?} is a pipe or device: save it to a file first"
            );

            if metadata.is_file() && !is_cluster_file(path).with_context(remedy)? {
                return Ok(Self::SnapshotFile { file: File::open(path).with_context(remedy)?, skip_hash_check });
            }
            if metadata.is_dir() && LocalDb::is_in(path) {
                let url = ClusterCache::read(path).and_then(|cache| cache.own()?.probed_store());
                let bucket = url.and_then(|url| location::parse_as_member(&url).ok());
                return Ok(Self::DataDirectory { path: path.to_owned(), bucket: bucket.map(Box::new) });
            }
            if path.join("member/snap/db").exists() {
                bail!(
                    "{from} is etcd's data directory, whose database may lack the last writes: start that etcd, and \
                     pass its URL or a file from `etcdctl snapshot save` as --from; or start `netsy etcd` on it, which \
                     imports it"
                );
            }
        }

        Ok(Self::Bucket(Box::new(location::parse(from)?)))
    }

    /// The target's wrapping keys may also open the source.
    pub fn add_keys(&mut self, keys: &KeySettings) {
        if let Self::Bucket(bucket) | Self::DataDirectory { bucket: Some(bucket), .. } = self {
            bucket.keys.add(keys);
        }
    }

    /// `node` has the credentials for a running cluster, and `from` as its endpoint.
    pub async fn open(
        self,
        from: &str,
        node: &NodeArgs,
        flags: &Flags,
        progress: &Progress,
    ) -> anyhow::Result<RestoreSource> {
        match self {
            Self::RunningMember => running_source::download(from, node, progress).await,
            Self::SnapshotFile { file, skip_hash_check: true } => {
                Ok(RestoreSource::snapshot(EtcdFile::open(file, from, true, progress)?))
            }
            Self::SnapshotFile { file, skip_hash_check: false } => {
                Ok(RestoreSource::snapshot(EtcdFile::open_for_restore(file, from, progress)?))
            }
            Self::DataDirectory { path, bucket } => open_data_directory(&path, bucket.as_deref(), progress).await,
            Self::Bucket(location) => open_bucket(&location, node, flags, progress).await,
        }
    }
}

/// JSONC starts with a brace or a comment, and a bbolt file with zeros.
fn is_cluster_file(path: &Path) -> std::io::Result<bool> {
    let mut start = vec![];
    File::open(path)?.take(1024).read_to_end(&mut start)?;
    Ok(crate::input::trim(&String::from_utf8_lossy(&start)).starts_with(['{', '/']))
}

async fn open_bucket(
    location: &Location,
    node: &NodeArgs,
    flags: &Flags,
    progress: &Progress,
) -> anyhow::Result<RestoreSource> {
    let mut source = RestoreSource::bucket(location.open_read_only().await?, flags, progress).await?;

    // A cluster with a wrapping key is meant to encrypt, even if it has not begun to.
    if source.facts.encryption == Encryption::Plaintext && !location.keys.is_empty() {
        source.facts.encryption = Encryption::By(vec![]);
    }

    // An earlier point needs the latest writes too, because they may withdraw a user.
    if matches!(source.facts.currency, Currency::Doubtful(_)) && !flags.allow_stale && !flags.allow_incomplete {
        source.facts.currency = running_source::await_uploads(&source, node, progress).await?;
    }
    Ok(source)
}

async fn open_data_directory(
    path: &Path,
    bucket: Option<&Location>,
    progress: &Progress,
) -> anyhow::Result<RestoreSource> {
    let directory = DataDirectory::open(path)?;
    let Some(cache) = ClusterCache::read(path) else { return Ok(RestoreSource::data_directory(directory, None)) };
    let known = KnownCluster {
        manifest: cache.manifest.clone(),
        location: cache.own().and_then(|own| own.probed_store()),
        data_key: ClusterCache::read_data_key(path),
    };
    let mut source = RestoreSource::data_directory(directory, Some(known));

    match reach_own_bucket(&cache, bucket).await {
        Ok(bucket) => source.compare_with(bucket, progress).await?,
        Err(error) => logs::on_stderr(&format!(
            "warning: the cluster's bucket or another disk may have later writes than {}: {error:#}",
            path.display()
        )),
    }
    Ok(source)
}

/// The data directory does not choose the endpoint that gets this command's credentials.
async fn reach_own_bucket(cache: &ClusterCache, location: Option<&Location>) -> anyhow::Result<KeyedBucket> {
    let bucket = location.context("it does not name its bucket")?.open_read_only().await?;
    let name = bucket.describe();
    ensure!(cache.is_from(&*bucket), "its node reached {name} at another endpoint than this command would");

    let response = tokio::time::timeout(OWN_BUCKET_TIMEOUT, bucket.get(layout::CLUSTER)).await;
    response.with_context(|| format!("{name} does not respond"))??;
    Ok(bucket)
}
