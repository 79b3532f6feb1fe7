//! `storage.encryption_keys`, `storage.encryption_required` and their variables.

use super::reader::{Reader, SettingSource};
use crate::input;
use netsy_bucket::encryption::KeySettings;
use std::error::Error;

const KEYS: &str = "storage.encryption_keys";
const REQUIRED: &str = "storage.encryption_required";
/// The second is for supervisors that pass only `ETCD_*` variables.
pub const VARIABLES: [&str; 2] = ["NETSY_ENCRYPTION_KEYS", "ETCD_NETSY_ENCRYPTION_KEYS"];
const REQUIRED_VARIABLES: [&str; 2] = ["NETSY_ENCRYPTION_REQUIRED", "ETCD_NETSY_ENCRYPTION_REQUIRED"];

/// Why the environment's wrapping keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    #[error("the variable {} is unknown: write {} or {}", name.escape_debug(), VARIABLES[0], REQUIRED_VARIABLES[0])]
    UnknownVariable { name: String },
    #[error("{name}: {value:?} is not true or false")]
    NotBoolean { name: String, value: String },
    #[error("{}: {problem}", VARIABLES[0])]
    InvalidKeys { problem: Box<dyn Error + Send + Sync> },
}

/// The variables add to the file's keys, so that an operator can supply an offline one. Either can require encryption.
pub(super) fn read(r: &mut Reader<'_>) -> KeySettings {
    let in_file = r.list(KEYS);
    let mut settings = parse(&in_file).unwrap_or_else(|problem| {
        r.refuse(KEYS, problem);
        KeySettings::default()
    });
    let is_in_file = r.has(KEYS);
    if is_in_file {
        r.record_effective(KEYS, names(&settings), SettingSource::File);
    }

    let mut is_required_by_variable = false;
    match from_environment() {
        Ok(added) => {
            if !added.is_empty() {
                r.record_effective(KEYS, names(&added), SettingSource::Variable(VARIABLES[0]));
            } else if !is_in_file {
                r.record_effective(KEYS, "[]".to_owned(), SettingSource::Default);
            }
            settings.add(&added);
            is_required_by_variable = added.required;
        }
        Err(problem) => r.problems.push(problem.to_string()),
    }

    let required_in_file = r.optional_bool(REQUIRED);
    if is_required_by_variable {
        r.record_effective(REQUIRED, "true".to_owned(), SettingSource::Variable(REQUIRED_VARIABLES[0]));
    } else if required_in_file.is_none() {
        r.record_effective(REQUIRED, "false".to_owned(), SettingSource::Default);
    }
    settings.required = is_required_by_variable || required_in_file == Some(true);

    if settings.required && settings.is_empty() && in_file.is_empty() {
        r.refuse(REQUIRED, format!("needs a wrapping key: set {KEYS} or {}", VARIABLES[0]));
    }
    settings
}

/// The wrapping keys that the variables name, separated by commas, and whether they require encryption.
pub fn from_environment() -> Result<KeySettings, KeysError> {
    from_variables(input::variables().collect())
}

fn from_variables(variables: Vec<(String, String)>) -> Result<KeySettings, KeysError> {
    let mut all = Vec::<String>::new();
    let mut required = false;
    for (name, value) in variables.into_iter().filter(|(name, value)| !input::is_service_link(name, value)) {
        if VARIABLES.contains(&name.as_str()) {
            all.extend(value.split(',').map(|key| input::trim(key).to_owned()).filter(|key| !key.is_empty()));
        } else if REQUIRED_VARIABLES.contains(&name.as_str()) {
            match input::boolean(&value) {
                Some(is_set) => required |= is_set,
                None if input::trim(&value).is_empty() => {}
                None => return Err(KeysError::NotBoolean { name, value }),
            }
        } else if name.trim_start_matches("ETCD_").to_ascii_uppercase().starts_with("NETSY_ENCRYPT") {
            // Ignoring it would leave the bucket unencrypted.
            return Err(KeysError::UnknownVariable { name });
        }
    }
    let settings = parse(&all).map_err(|problem| KeysError::InvalidKeys { problem })?;
    Ok(KeySettings { required, ..settings })
}

fn parse(names: &[String]) -> Result<KeySettings, Box<dyn Error + Send + Sync>> {
    let mut distinct = KeySettings::default();
    distinct.add(&KeySettings::parse(names.iter().map(String::as_str)).map_err(|error| error.to_string())?);
    Ok(distinct)
}

fn names(settings: &KeySettings) -> String {
    format!("{:?}", settings.wrapping_keys.iter().map(|key| key.name()).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use crate::config::parse;
    use serde_json::{Value, json};

    fn keys(keys: &Value, required: bool) -> Result<usize, Vec<String>> {
        let storage = json!({ "bucket_name": "b", "encryption_keys": keys, "encryption_required": required });
        let loaded = parse(&json!({ "cluster_id": "c", "storage": storage }).to_string());
        loaded.map(|loaded| loaded.config.encryption.wrapping_keys.len())
    }

    #[test]
    fn a_variable_requires_encryption_and_a_mistyped_one_is_an_error() {
        let required = |name: &str, value: &str| {
            super::from_variables(vec![(name.to_owned(), value.to_owned())]).ok().map(|settings| settings.required)
        };
        for name in super::REQUIRED_VARIABLES {
            let found = ["true", "0", "", "ture"].map(|value| required(name, value));
            assert_eq!(found, [Some(true), Some(false), Some(false), None]);
        }
        assert_eq!(required("NETSY_ENCRYPTION_REQUIRE", "true"), None);
        assert_eq!(required("NETSY_ENCRYPTION_SERVICE_HOST", "10.0.0.1"), Some(false));
    }

    #[test]
    fn every_kind_of_wrapping_key_is_accepted() {
        let all = json!([
            "file:/etc/netsy/key",
            " file:/etc/netsy/key ",
            "awskms:arn:aws:kms:eu-west-1:123456789012:alias/netsy",
            "gcpkms:projects/p/locations/global/keyRings/r/cryptoKeys/k",
            "azurekv:https://v.vault.azure.net/keys/netsy",
            "transit:https://vault:8200/v1/transit/keys/netsy",
        ]);
        assert_eq!([keys(&all, true), keys(&json!("file:key"), false), keys(&json!([]), false)], [Ok(5), Ok(1), Ok(0)]);
    }

    #[test]
    fn a_wrong_wrapping_key_gets_its_remedy_and_a_pasted_one_is_not_repeated() {
        for (wrong, remedy) in [
            (json!("SECRETSECRET="), "write file:PATH"),
            (json!([7]), "list of strings"),
            (json!("awskms:1234"), "awskms:arn:aws:kms:"),
            (json!("gcpkms:projects/p"), "cryptoKeys/KEY"),
            (json!("azurekv:https://v.vault.azure.net/keys/k/0a1b"), "without a version"),
            (json!("transit:http://vault:8200/v1/transit/keys/k"), "use https://"),
            (json!("transit:https://u:SECRET@vault/v1/transit/keys/k"), "user name"),
            (json!([]), "needs a wrapping key"),
        ] {
            let problem = keys(&wrong, true).expect_err("refused").join("\n");
            assert!(problem.contains(remedy) && !problem.contains("SECRET"), "{problem}");
        }
    }
}
