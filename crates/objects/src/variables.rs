//! The environment variables that give a bucket its credentials, region and endpoint.

use std::str::FromStr;

/// Turns a provider's variable into one for the target of a backup, restore or move.
pub const TARGET_PREFIX: &str = "NETSY_TO_";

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
