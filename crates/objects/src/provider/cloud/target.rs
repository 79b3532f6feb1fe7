//! Keeps the credentials for one store from being sent to another, in a command that copies.

use super::{azure, gcs, invalid, partition, s3};
use crate::bucket::Result;
use crate::config::{BucketConfig, Provider};
use crate::variables::{TARGET_PREFIX, Variables};

const GOOGLE_SUFFIX: &str = ".googleapis.com";
const AZURE_SUFFIXES: [&str; 4] =
    [".core.windows.net", ".storage.azure.net", ".core.usgovcloudapi.net", ".core.chinacloudapi.cn"];

/// Who receives a bucket's requests.
#[derive(PartialEq, Eq)]
enum Store {
    /// Amazon, Google or Microsoft, at any of its endpoints.
    OfProvider,
    /// The scheme, host and port.
    At(String),
}

impl Store {
    /// `None` if it gets no credentials.
    fn of(config: &BucketConfig) -> Result<Option<Self>> {
        let (endpoint, is_providers): (_, fn(&str) -> bool) = match config.provider {
            Provider::File => return Ok(None),
            Provider::S3 => (s3::endpoint(config)?, partition::is_amazon_s3),
            Provider::Gcs => match gcs::endpoint(config) {
                // An emulator.
                Some(endpoint) if endpoint.starts_with("http://") => return Ok(None),
                endpoint => (endpoint, |host| host.ends_with(GOOGLE_SUFFIX)),
            },
            Provider::Azure => (azure::endpoint(config)?, |host| AZURE_SUFFIXES.iter().any(|end| host.ends_with(end))),
        };
        let Some(endpoint) = endpoint else { return Ok(Some(Self::OfProvider)) };

        let url =
            reqwest::Url::parse(&endpoint).map_err(|error| invalid(format!("the endpoint is no URL: {error}")))?;
        let is_of_provider = url.host_str().is_some_and(is_providers);
        Ok(Some(if is_of_provider { Self::OfProvider } else { Self::At(url.origin().ascii_serialization()) }))
    }

    fn describe(&self) -> &str {
        match self {
            Self::OfProvider => "the provider's own service",
            Self::At(origin) => origin,
        }
    }
}

/// The variables that each select credentials. Without one, the machine's identity or its default files apply.
fn selectors(provider: Provider) -> &'static [&'static str] {
    match provider {
        Provider::File => &[],
        Provider::S3 => {
            &["AWS_ACCESS_KEY_ID", "AWS_PROFILE", "AWS_SHARED_CREDENTIALS_FILE", "AWS_WEB_IDENTITY_TOKEN_FILE"]
        }
        Provider::Gcs => &["GOOGLE_APPLICATION_CREDENTIALS"],
        Provider::Azure => &[
            "AZURE_STORAGE_ACCOUNT_KEY",
            "AZURE_STORAGE_SAS_TOKEN",
            "AZURE_STORAGE_CONNECTION_STRING",
            "AZURE_CLIENT_ID",
        ],
    }
}

pub(crate) fn check_target(target: &BucketConfig, source: Option<&BucketConfig>) -> Result<()> {
    let Some(store) = Store::of(target)? else { return Ok(()) };
    let selectors = selectors(target.provider);

    let problem = match target.variables {
        Variables::Standard => {
            let source = source.filter(|source| source.provider == target.provider);
            match source.map(Store::of).transpose()?.flatten() {
                Some(other) if other != store => format!("would get the source's credentials for {}", other.describe()),
                _ => return Ok(()),
            }
        }
        Variables::Target => {
            if store == Store::OfProvider || selectors.iter().any(|name| Variables::Target.get(name).is_some()) {
                return Ok(());
            }
            format!("has no credentials among the {TARGET_PREFIX} variables")
        }
    };

    let names: Vec<_> = selectors.iter().map(|name| Variables::Target.name(name)).collect();
    Err(invalid(format!(
        "the target is at {}, and {problem}: set {}. Each of the target's variables needs that prefix, also for its secret \
         and endpoint",
        store.describe(),
        names.join(" or ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_store_shares_the_sources_credentials() {
        use Provider::{Azure, Gcs, S3};
        let at = |provider, endpoint: &str| BucketConfig {
            bucket: "bucket".into(),
            endpoint: Some(endpoint.into()),
            ..BucketConfig::new(provider)
        };
        let amazon = "https://s3.eu-west-1.amazonaws.com";
        for (provider, source, target, shares) in [
            (S3, "https://a.invalid", "https://A.invalid:443/", true),
            (S3, "https://a.invalid", "https://a.invalid:9000", false),
            (S3, amazon, "https://s3.us-east-2.amazonaws.com", true),
            (S3, amazon, "https://a.invalid", false),
            (S3, "https://a.invalid", amazon, false),
            (Gcs, "https://storage.googleapis.com", "https://a.invalid", false),
            (Azure, "https://one.blob.core.windows.net", "https://two.blob.core.windows.net", true),
            (Azure, "https://one.blob.core.windows.net", "https://a.invalid/two", false),
        ] {
            let checked = check_target(&at(provider, target), Some(&at(provider, source)));
            let refusal = checked.err().map(|error| error.reason.contains(TARGET_PREFIX));
            assert_eq!(refusal, (!shares).then_some(true), "{source} to {target}");
        }
        check_target(&at(S3, "https://a.invalid"), Some(&at(Gcs, "https://storage.googleapis.com"))).unwrap();
    }
}
