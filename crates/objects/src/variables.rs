//! The environment variables that give a bucket its credentials, region and endpoint.

use object_store::aws::AmazonS3ConfigKey;
use object_store::azure::AzureConfigKey;
use object_store::gcp::GoogleConfigKey;
use std::str::FromStr;

/// Turns a provider's variable into one for the target of a backup, restore or move.
pub const TARGET_PREFIX: &str = "NETSY_TO_";

/// The standard names that netsy reads itself, in addition to the settings of `object_store`.
const OWN_NAMES: &[&str] = &[
    "AWS_CA_BUNDLE",
    "AWS_CONFIG_FILE",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    "AWS_DEFAULT_PROFILE",
    "AWS_EC2_METADATA_DISABLED",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT",
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT_URL_STS",
    "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
    "AWS_PROFILE",
    "AWS_SHARED_CREDENTIALS_FILE",
    "AZURE_CLIENT_CERTIFICATE_PATH",
    "AZURE_STORAGE_ACCOUNT",
    "AZURE_STORAGE_CONNECTION_STRING",
    "AZURE_STORAGE_KEY",
    "IDENTITY_ENDPOINT",
    "SERVICE_ACCOUNT",
    "STORAGE_EMULATOR_HOST",
];

/// Whether `name` is [`TARGET_PREFIX`] and a variable that some provider reads.
pub fn is_target_variable(name: &str) -> bool {
    let Some(standard) = name.strip_prefix(TARGET_PREFIX) else { return false };
    let setting = standard.to_ascii_lowercase();
    let is_setting = match standard.split_once('_') {
        Some(("AWS", _)) => AmazonS3ConfigKey::from_str(&setting).is_ok(),
        Some(("AZURE", _)) => AzureConfigKey::from_str(&setting).is_ok(),
        Some(("GOOGLE", _)) => GoogleConfigKey::from_str(&setting).is_ok(),
        _ => false,
    };
    is_setting || OWN_NAMES.contains(&standard)
}

/// A bucket reads one set or the other, so that a key is never combined with another store's endpoint or token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Variables {
    /// The providers' standard names.
    Standard,
    /// The same names after [`TARGET_PREFIX`].
    Target,
}

impl Variables {
    /// A target has its own variables as soon as one of them is set.
    pub fn of_target() -> Self {
        if Self::Target.all().next().is_some() { Self::Target } else { Self::Standard }
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::Standard => "",
            Self::Target => TARGET_PREFIX,
        }
    }

    /// How the operator spells the variable with this standard name.
    pub(crate) fn name(self, standard: &str) -> String {
        format!("{}{standard}", self.prefix())
    }

    /// `None` if it is unset or empty.
    pub(crate) fn get(self, standard: &str) -> Option<String> {
        debug_assert!(self == Self::Standard || is_target_variable(&self.name(standard)), "{standard} is not listed");
        std::env::var(self.name(standard)).ok().filter(|value| !value.is_empty())
    }

    /// The standard name and the value of each variable that is not empty.
    pub(crate) fn all(self) -> impl Iterator<Item = (String, String)> {
        std::env::vars_os().filter_map(move |(name, value)| {
            let name = name.to_str()?.strip_prefix(self.prefix())?.to_owned();
            Some((name, value.into_string().ok().filter(|value| !value.is_empty())?))
        })
    }

    /// Does for these variables what the `from_env` of an `object_store` builder does. `family` is like `AWS_`.
    pub(crate) fn configure<B, K: FromStr>(self, builder: B, family: &str, with_config: fn(B, K, String) -> B) -> B {
        let named = self.all().filter(|(name, _)| name.starts_with(family));
        let settings = named.filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value)));
        settings.fold(builder, |builder, (key, value)| with_config(builder, key, value))
    }
}
