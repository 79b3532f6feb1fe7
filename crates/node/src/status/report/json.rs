//! Decodes the status that a node has sent.

use super::fields::ClusterStatus;
use netsy_api::printable;
use serde::Deserialize;
use serde_json::{Value, json};
use thiserror::Error;

/// Why a response is no status.
#[derive(Debug, Error)]
pub enum InvalidStatus {
    #[error("the node's status has no list of problems: is it netsy?")]
    NotNetsy,
    #[error(
        "the node's status is invalid: {}. For a node before release 0.5.0, use that release's binary",
        printable::line(&.0.to_string())
    )]
    Fields(#[from] serde_json::Error),
}

impl ClusterStatus {
    /// Fails if a field is missing, even one that may be `null`, because its default could be an all-clear. Ignores the
    /// fields of later releases.
    pub fn from_json(received: &Value) -> Result<Self, InvalidStatus> {
        if !received["trouble"].is_array() {
            return Err(InvalidStatus::NotNetsy);
        }
        let status = Self::deserialize(received)?;

        let mut missing = vec![];
        find_missing(&json!(status), received, "", &mut missing);
        match missing.first() {
            Some(path) => Err(InvalidStatus::Fields(serde::de::Error::custom(format_args!("missing field `{path}`")))),
            None => Ok(status),
        }
    }
}

/// Collects the fields of `expected` that `found` lacks, by their names in docs/reference/status.md.
fn find_missing(expected: &Value, found: &Value, path: &str, missing: &mut Vec<String>) {
    match (expected, found) {
        (Value::Object(expected), Value::Object(found)) => {
            let dot = if path.is_empty() { "" } else { "." };
            for (name, expected) in expected {
                let path = format!("{path}{dot}{name}");
                match found.get(name) {
                    Some(found) => find_missing(expected, found, &path, missing),
                    None => missing.push(path),
                }
            }
        }
        (Value::Array(expected), Value::Array(found)) => {
            let path = format!("{path}[]");
            for (expected, found) in expected.iter().zip(found) {
                find_missing(expected, found, &path, missing);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// What the first node of a healthy `netsy dev --nodes 3` of release 0.5.0 served.
    const RELEASED: &str = include_str!("../../../tests/fixtures/status-8a1db2e4.json");

    fn parse(text: &str) -> Value {
        serde_json::from_str(text).unwrap()
    }

    /// Every field in order, as the JSON pointer of its object and its name.
    fn fields(value: &Value, pointer: &str) -> Vec<(String, String)> {
        let mut found = vec![];
        for (name, field) in value.as_object().into_iter().flatten() {
            found.push((pointer.to_owned(), name.clone()));
            found.extend(fields(field, &format!("{pointer}/{name}")));
        }
        for (index, item) in value.as_array().into_iter().flatten().enumerate() {
            found.extend(fields(item, &format!("{pointer}/{index}")));
        }
        found
    }

    #[test]
    fn the_released_status_gives_its_verdicts() {
        let status = ClusterStatus::from_json(&parse(RELEASED)).unwrap();
        assert_eq!(status.check(Duration::MAX), Ok(()));
        assert_eq!(status.can_stop("dev-1", Duration::MAX), Ok(()));
    }

    #[test]
    fn every_released_field_keeps_its_place() {
        let released = parse(RELEASED);
        let current = json!(ClusterStatus::from_json(&released).unwrap());

        let released_fields = fields(&released, "");
        let mut current_fields = fields(&current, "");
        current_fields.retain(|field| released_fields.contains(field));
        assert_eq!(current_fields, released_fields);
    }

    #[test]
    fn a_status_that_lacks_any_field_of_its_release_is_invalid() {
        let released = parse(RELEASED);
        for (pointer, name) in fields(&released, "") {
            let mut incomplete = released.clone();
            incomplete.pointer_mut(&pointer).and_then(Value::as_object_mut).unwrap().remove(&name);
            assert!(ClusterStatus::from_json(&incomplete).is_err(), "{pointer}/{name}");
        }
    }

    #[test]
    fn a_status_without_its_list_of_problems_is_no_all_clear() {
        let received = json!({ "bucket": { "verdict": { "state": "restorable" } } });
        assert!(
            ClusterStatus::from_json(&received).is_err_and(|error| error.to_string().contains("no list of problems"))
        );
    }
}
