//! Reads and validates the `storage` section, without contacting the store.

use super::reader::{Reader, SettingSource};
use crate::input;
use netsy_objects::{BucketConfig, Encryption, Provider};
use std::time::Duration;

const S3_CLASSES: &[&str] = &["STANDARD", "STANDARD_IA", "INTELLIGENT_TIERING", "EXPRESS_ONEZONE"];
const GCS_CLASSES: &[&str] = &["STANDARD", "NEARLINE", "COLDLINE", "ARCHIVE"];
const AZURE_CLASSES: &[&str] = &["STANDARD", "PREMIUM"];
/// Classes that charge for early deletion or per read. They are a poor fit, because chunks live only for hours.
const COSTLY_CLASSES: &[&str] = &["STANDARD_IA", "NEARLINE", "COLDLINE", "ARCHIVE"];

/// What is wrong with the name of a bucket, region, endpoint or key.
#[derive(Debug, thiserror::Error)]
pub enum NameError {
    #[error("{0:?} looks like a placeholder: netsy does not expand variables, write the value itself")]
    Placeholder(String),
    #[error("{0:?} contains {1:?}: use printable ASCII without spaces")]
    Character(String, char),
    #[error("{0:?} is a URL: write the name alone, and set storage.provider or storage.endpoint")]
    BucketIsUrl(String),
    #[error("{text:?} contains a path: write {bucket:?}, and set storage.key_prefix to {prefix:?}")]
    BucketHasPath { text: String, bucket: String, prefix: String },
    #[error("{0:?} is not a bucket name: use letters, digits, hyphens and dots")]
    NotBucket(String),
    #[error("{0:?} is not a region: write one name, like \"eu-central-1\"")]
    NotRegion(String),
    /// The value is not echoed, since it may hold a secret.
    #[error("contains a user name, password or query: credentials come from the environment")]
    Credentials,
    #[error("{0:?} has no scheme: write \"https://{0}\", or http:// with storage.allow_http")]
    NoScheme(String),
    #[error("{0:?} is not one valid URL: write https://HOST or https://HOST:PORT")]
    NotUrl(String),
}

/// The scheme of a provider's object URLs.
pub fn scheme(provider: Provider) -> &'static str {
    match provider {
        Provider::File => "file",
        Provider::S3 => "s3",
        Provider::Gcs => "gs",
        Provider::Azure => "az",
    }
}

/// The cloud provider whose URLs have this scheme, in either case.
pub fn cloud_provider(name: &str) -> Option<Provider> {
    [Provider::S3, Provider::Gcs, Provider::Azure]
        .into_iter()
        .find(|provider| name.eq_ignore_ascii_case(scheme(*provider)))
}

pub fn read(r: &mut Reader<'_>) -> BucketConfig {
    let earlier_problems = r.problems.len();
    let name = r.one_of("storage.provider", "s3", &["s3", "gcs", "azure", "file"]);
    let (provider, inapplicable_keys): (_, &[&str]) = match name.as_str() {
        "gcs" => (Provider::Gcs, &["path", "region", "path_style"]),
        "azure" => (Provider::Azure, &["path", "region", "path_style"]),
        "file" => (
            Provider::File,
            &["bucket_name", "endpoint", "region", "path_style", "allow_http", "class", "encryption", "kms_key_id"],
        ),
        _ => (Provider::S3, &["path"]),
    };
    // After `ignore`, the reads below find the key unset.
    for key in inapplicable_keys.iter().map(|key| format!("storage.{key}")) {
        if r.ignore(&key) {
            r.warnings.push(format!("{key} has no effect with storage.provider {name:?}: remove it"));
        }
    }

    let mut storage = BucketConfig::new(provider);
    if provider == Provider::File {
        storage.path = r.required("storage.path", "set the directory the cluster keeps its data in", any_text).into();
        r.warnings.extend(input::path_warning("storage.path", &storage.path));
    } else {
        let remedy = "set the bucket the cluster keeps its data in";
        storage.bucket = r.required("storage.bucket_name", remedy, |text| bucket_name(provider, text));
    }
    storage.key_prefix = r.text("storage.key_prefix", "").trim_matches('/').to_owned();

    storage.endpoint = r.optional("storage.endpoint", endpoint);
    storage.region = r.optional("storage.region", region);
    storage.path_style = r.optional_bool("storage.path_style");
    if provider == Provider::S3 && storage.path_style.is_none() && input::is_enabled("AWS_S3_USE_PATH_STYLE") {
        storage.path_style = Some(true);
        r.record_effective("storage.path_style", true.to_string(), SettingSource::Variable("AWS_S3_USE_PATH_STYLE"));
    }
    storage.allow_http = r.optional_bool("storage.allow_http").unwrap_or(false);

    let class = read_class(r, provider);
    storage.class = if provider == Provider::File { None } else { Some(class) };
    storage.encryption = read_encryption(r);

    storage.timeout = r.duration("storage.timeout", Duration::from_secs(10));
    storage.retry_max_age = r.duration("storage.retry_max_age", Duration::from_secs(30));
    if storage.timeout.is_zero() {
        r.refuse("storage.timeout", "must be more than 0");
    }

    let is_each_setting_valid = r.problems.len() == earlier_problems;
    if is_each_setting_valid {
        r.problems.extend(storage.validate().err().map(|error| error.reason));
    }
    storage
}

fn read_class(r: &mut Reader<'_>, provider: Provider) -> String {
    let classes = match provider {
        Provider::Gcs => GCS_CLASSES,
        Provider::Azure => AZURE_CLASSES,
        Provider::S3 | Provider::File => S3_CLASSES,
    };
    let class = r.one_of("storage.class", "STANDARD", classes);
    if COSTLY_CLASSES.contains(&class.as_str()) {
        r.warnings.push(format!(
            "storage.class {class} bills a minimum storage duration or each read, and netsy replaces its objects \
             within hours: STANDARD is cheaper"
        ));
    }
    class
}

fn read_encryption(r: &mut Reader<'_>) -> Encryption {
    let key = r.optional("storage.kms_key_id", single_word);
    let mode = r.one_of("storage.encryption", "provider-managed", &["provider-managed", "customer-managed", "none"]);
    match (mode.as_str(), key) {
        ("customer-managed", Some(kms_key_id)) => return Encryption::CustomerManaged { kms_key_id },
        ("customer-managed", None) => {
            r.refuse("storage.kms_key_id", "is missing: storage.encryption \"customer-managed\" needs the key's id");
        }
        (_, Some(_)) => r.refuse(
            "storage.kms_key_id",
            format!("has no effect with storage.encryption {mode:?}: set that to \"customer-managed\""),
        ),
        ("none", None) => return Encryption::None,
        (_, None) => {}
    }
    Encryption::ProviderManaged
}

fn any_text(text: &str) -> Result<String, NameError> {
    Ok(text.to_owned())
}

fn single_word(text: &str) -> Result<String, NameError> {
    if text.contains(['$', '{', '<']) {
        Err(NameError::Placeholder(text.to_owned()))
    } else if let Some(c) = text.chars().find(|c| !c.is_ascii_graphic()) {
        Err(NameError::Character(text.to_owned(), c))
    } else {
        Ok(text.to_owned())
    }
}

/// Looser than Amazon's rule: other stores allow capitals, underscores and `tenant:bucket`.
pub fn bucket_name(provider: Provider, text: &str) -> Result<String, NameError> {
    single_word(text)?;
    let name = match text.split_once("://") {
        None => text,
        Some((given, name)) if given.eq_ignore_ascii_case(scheme(provider)) => name,
        Some(_) => return Err(NameError::BucketIsUrl(text.to_owned())),
    };
    let name = name.trim_matches('/');
    if let Some((bucket, prefix)) = name.split_once('/') {
        return Err(NameError::BucketHasPath { text: text.into(), bucket: bucket.into(), prefix: prefix.into() });
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-._:%".contains(c);
    if name.trim_matches('.').is_empty() || name.starts_with("arn:") || !name.chars().all(allowed) {
        return Err(NameError::NotBucket(text.to_owned()));
    }
    Ok(name.to_owned())
}

fn region(text: &str) -> Result<String, NameError> {
    if text.contains(['/', ',']) {
        return Err(NameError::NotRegion(text.to_owned()));
    }
    single_word(text)
}

pub fn endpoint(text: &str) -> Result<String, NameError> {
    if text.contains(['@', '?']) {
        return Err(NameError::Credentials);
    }
    single_word(text)?;
    let Some((scheme, rest)) = text.split_once("://") else {
        return Err(NameError::NoScheme(text.to_owned()));
    };
    if rest.contains([',', '#']) || input::host_and_port(text).is_none() {
        return Err(NameError::NotUrl(text.to_owned()));
    }
    Ok(format!("{}://{rest}", scheme.to_ascii_lowercase()))
}
