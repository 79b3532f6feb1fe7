//! A bucket and prefix as one URL.

use anyhow::{bail, ensure};
use serde_json::{Value, json};

/// The `storage` section that `url` stands for. `what` names its flag or variable in errors.
pub fn location(what: &str, url: &str) -> anyhow::Result<Value> {
    const FORMS: &str = "write s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///PATH";
    crate::input::refuse_comment(what, url)?;
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let provider = match scheme.to_ascii_lowercase().as_str() {
        "file" if rest.starts_with('/') => return Ok(json!({ "provider": "file", "path": rest })),
        // The URL is not echoed, since it may hold a secret.
        _ if url.contains(['@', '?', '#']) => bail!(
            "{what} has a user name, query or fragment: {FORMS}, and set credentials, region and endpoint in \
             the provider's variables or in NETSY_CONFIG"
        ),
        "s3" => "s3",
        "gs" => "gcs",
        "az" => "azure",
        _ => bail!("{what} {url:?} is not a storage URL: {FORMS}"),
    };
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    ensure!(!bucket.is_empty(), "{what} {url:?} names no bucket: {FORMS}");
    let mut location = json!({ "provider": provider, "bucket_name": bucket });
    if !prefix.trim_matches('/').is_empty() {
        location["key_prefix"] = prefix.trim_matches('/').into();
    }
    Ok(location)
}
