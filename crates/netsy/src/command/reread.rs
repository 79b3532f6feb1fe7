//! Reads a running node's settings again for its restart check: the part that `netsy server` and `netsy etcd` share.

use crate::{config, traces};
use anyhow::Context;
use netsy_node::{NextStart, SettingsReader};
use netsy_objects::BucketConfig;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Lets a running node `read` its settings again. `None` if one of their `files` is a pipe, which can be read only once.
pub fn settings_reader(
    files: impl IntoIterator<Item = PathBuf>,
    read: impl Fn() -> anyhow::Result<NextStart> + Send + Sync + 'static,
) -> Option<SettingsReader> {
    let is_pipe = |path: PathBuf| path.exists() && !path.is_file();
    if files.into_iter().chain(traces::tls_files()).any(is_pipe) {
        return None;
    }

    let read_all = move || {
        traces::check()?;
        read()
    };
    Some(Arc::new(move || read_all().map_err(|error| format!("{error:#}").into())))
}

/// Fails unless the `next` start could open the store. Returns its URL, unless it is one of the `own` settings, each of which
/// leads to the node's present bucket.
pub fn changed_bucket(own: &[BucketConfig], next: &BucketConfig) -> anyhow::Result<Option<String>> {
    netsy_objects::check_ca_bundle(next).context("object storage")?;
    let is_unchanged = own.iter().any(|own| is_same_location(own, next));
    Ok((!is_unchanged).then(|| config::location::url(next)))
}

/// The endpoint does not count, because only a request could show whether another one leads to the same bucket.
fn is_same_location(a: &BucketConfig, b: &BucketConfig) -> bool {
    let root = |storage: &BucketConfig| storage.path.join(&storage.key_prefix);
    a.provider == b.provider && a.bucket == b.bucket && is_same_directory(&root(a), &root(b))
}

/// Whether the paths are equal, or lead to one directory.
pub fn is_same_directory(a: &Path, b: &Path) -> bool {
    let resolved = a.canonicalize().ok().zip(b.canonicalize().ok());
    a == b || resolved.is_some_and(|(a, b)| a == b)
}
