//! Keeps an existing cluster on its data when the same cluster file used to name another location.
//!
//! The first release ignored dotted keys and did not trim `storage.path`. A cluster that it created from
//! `"storage.key_prefix": "a"` lives at the bucket's root, and applying the key would start an empty one under `a/`.

use super::{Loaded, storage};
use anyhow::bail;
use netsy_bucket::control::claim::Claim;
use netsy_bucket::control::manifest::{ClusterManifest, JsonObject};
use netsy_objects::{BucketConfig, Provider, layout};
use serde_json::Value;
use std::path::PathBuf;

const REMEDY: &str = "write the location that holds the data as nested keys inside \"storage\": { … } \
                          (rename a directory whose name starts or ends with whitespace)";

/// The location the first release used for this file, if it was usable and differs from `configured`.
/// That release ignored dotted keys and did not trim `storage.path`, so `unexpanded` is the file as written.
pub fn previous(unexpanded: &Value, configured: &BucketConfig) -> Option<BucketConfig> {
    let section = &unexpanded["storage"];
    let text = |key: &str| section[key].as_str().map(str::to_owned);
    let provider = match section["provider"].as_str() {
        _ if configured.provider == Provider::Azure => return None, // No file for the first release names it.
        None | Some("s3") => Provider::S3,
        Some("gcs") => Provider::Gcs,
        Some("file") => Provider::File,
        Some(_) => return None,
    };

    let mut previous = if provider == configured.provider { configured.clone() } else { BucketConfig::new(provider) };
    previous.key_prefix = text("key_prefix").unwrap_or_default().trim_matches('/').to_owned();
    if provider == Provider::File {
        previous.path = text("path")?.into();
    } else {
        previous.bucket = storage::bucket_name(provider, &text("bucket_name")?).ok()?;
        previous.endpoint = text("endpoint").as_deref().map(storage::endpoint).transpose().ok()?;
    }
    if previous == *configured {
        return None;
    }

    previous.region = text("region");
    previous.path_style = section["path_style"].as_bool();
    previous.allow_http = section["allow_http"] == true;
    previous.validate().is_ok().then_some(previous)
}

pub fn warning(previous: &BucketConfig, configured: &BucketConfig) -> String {
    let differences = [
        ("storage.provider", previous.provider != configured.provider),
        ("storage.path", previous.path != configured.path),
        ("storage.key_prefix", previous.key_prefix != configured.key_prefix),
        ("storage.endpoint", previous.endpoint != configured.endpoint),
    ];
    let keys: Vec<_> = differences.into_iter().filter_map(|(key, differs)| differs.then_some(key)).collect();
    format!(
        "{}: this file names {}, but the first release read it as {}, and a cluster that exists there stays there: {REMEDY}",
        keys.join(", "),
        describe(configured),
        describe(previous)
    )
}

/// The URL of a location, in one spelling. It has no endpoint.
pub fn url(storage: &BucketConfig) -> String {
    if storage.provider == Provider::File {
        let root = storage.path.join(&storage.key_prefix);
        let root: PathBuf = std::path::absolute(&root).unwrap_or(root).components().collect();
        return format!("file://{}", root.display());
    }

    let url = format!("{}://{}/{}", storage::scheme(storage.provider), storage.bucket, storage.key_prefix);
    url.trim_end_matches('/').to_owned()
}

fn describe(storage: &BucketConfig) -> String {
    let root = match storage.provider {
        Provider::File => storage.path.display().to_string(),
        provider => format!("{}://{}", storage::scheme(provider), storage.bucket),
    };
    let endpoint = storage.endpoint.as_ref().map(|endpoint| format!(" on {endpoint}")).unwrap_or_default();
    format!("{:?}{endpoint}", format!("{root}/{}", storage.key_prefix))
}

/// Switches `loaded` to its previous location if the cluster is there. Reads both locations and writes to neither.
/// Returns a warning if it switched.
pub async fn keep_existing(loaded: &mut Loaded) -> anyhow::Result<Option<String>> {
    let Some(previous) = loaded.previous_storage.take() else { return Ok(None) };
    let config = &mut loaded.config;
    let id = &config.cluster_id;
    let found = tokio::join!(find_manifest(&previous, id), find_manifest(&config.storage, id));
    let old = describe(&previous);
    let new = describe(&config.storage);
    match found {
        // Two spellings of one location, such as an endpoint that a variable also sets.
        (Ok(Some(a)), Ok(Some(b))) if a == b => {}
        (Ok(Some(_)), Ok(Some(_))) => bail!("cluster {id} exists both in {old} and in {new}: {REMEDY}"),
        (Ok(Some(_)), _) => {
            let warning = format!("cluster {id} already has data in {old}: using it instead of {new}");
            config.storage = previous;
            return Ok(Some(warning));
        }
        (Ok(None), _) | (Err(_), Ok(Some(_))) => {}
        (Err(error), _) => bail!("cannot check whether cluster {id} has data in {old} ({error:#}): {REMEDY}"),
    }
    Ok(None)
}

/// The manifest at this location, unless there is none or it belongs to another cluster.
async fn find_manifest(storage: &BucketConfig, cluster_id: &str) -> anyhow::Result<Option<ClusterManifest>> {
    // Opening a file store would create its directory.
    if storage.provider == Provider::File && !storage.path.join(&storage.key_prefix).try_exists()? {
        return Ok(None);
    }
    let buckets = netsy_objects::open(storage).await?;
    let Some(object) = buckets.data.get(layout::CLUSTER).await? else { return Ok(None) };
    if Claim::from_json(&object.bytes).is_ok() {
        return Ok(None);
    }
    Ok(Some(ClusterManifest::from_json(&object.bytes)?).filter(|manifest| manifest.cluster_id == cluster_id))
}
