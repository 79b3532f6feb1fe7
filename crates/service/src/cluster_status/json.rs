//! Decodes the status of a node of any release.

use super::fields::ClusterStatus;
use super::release::Release;
use netsy_api::printable;
use serde::Deserialize;
use serde_json::{Value, json};

const FIRST_RELEASE: Release = Release(0, 1);

/// The release that added each field. Every node must send a field that is not listed.
const ADDED: &[(&str, Release)] = &[
    ("bucket.restorable", Release(0, 2)),
    ("cluster.elections", Release(0, 2)),
    ("cluster.elects_without_bucket", Release(0, 2)),
    ("cluster.encryption", Release(0, 2)),
    ("cluster.migration", Release(0, 2)),
    ("cluster.uid", Release(0, 2)),
    ("database", Release(0, 2)),
    ("nodes[].member_name", Release(0, 2)),
    ("bucket.verdict", Release(0, 3)),
    ("cluster.electorate", Release(0, 3)),
    ("commit", Release(0, 3)),
    ("version", Release(0, 3)),
    ("bucket.in_data_directory", Release(0, 4)),
    ("cluster.healthy_voters", Release(0, 4)),
    ("cluster.needed_voters", Release(0, 4)),
    ("cluster.spare_voters", Release(0, 4)),
    ("cluster.voters_confirmed", Release(0, 4)),
    ("database.prefix_quotas", Release(0, 4)),
    ("nodes[].healthy", Release(0, 4)),
    ("slow", Release(0, 4)),
    ("conditions", Release(0, 5)),
    ("database.exempt_prefixes", Release(0, 5)),
    ("nodes[].restart_checked_seconds_ago", Release(0, 5)),
];

impl ClusterStatus {
    /// Fails if a field that the responding node's release has is missing, because its default could be an all-clear.
    /// Ignores the fields of later releases.
    pub fn from_json(received: &Value) -> Result<Self, String> {
        if !received["trouble"].is_array() {
            return Err("the node's status has no list of problems: is it netsy?".to_owned());
        }

        let status = Self::deserialize(received)
            .map_err(|error| format!("the node's status is invalid: {}", printable::line(&error.to_string())))?;

        let mut missing = vec![];
        find_missing(&json!(status), received, "", &mut missing);
        if let Some(path) = missing.iter().find(|path| !status.may_lack(path)) {
            return Err(format!("the node's status is invalid: missing field `{path}`"));
        }
        Ok(status)
    }

    /// Writes this status over the JSON that it was decoded from. That JSON neither gains nor loses a field.
    pub fn update_json(&self, received: &mut Value) {
        overwrite(received, &json!(self));
    }

    fn may_lack(&self, path: &str) -> bool {
        let Some(release) = self.release() else { return false };
        ADDED.iter().any(|(field, added)| *field == path && release < *added)
    }

    /// The responding node's release, if the status reveals it.
    fn release(&self) -> Option<Release> {
        if let Some(version) = &self.version {
            return Release::of(version);
        }

        // The releases before 0.3 report no version, and nothing that an all-clear could rest on.
        let has_evidence = self.bucket.verdict.is_some() || self.cluster.needed_voters.is_some();
        if has_evidence { None } else { Some(FIRST_RELEASE) }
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

fn overwrite(old: &mut Value, new: &Value) {
    if let Some(fields) = old.as_object_mut() {
        for (name, field) in fields {
            if let Some(new_field) = new.get(name.as_str()) {
                overwrite(field, new_field);
            }
        }
        return;
    }

    if let Some(items) = old.as_array_mut()
        && let Some(new_items) = new.as_array()
    {
        items.resize(new_items.len(), Value::Null);
        for (item, new_item) in items.iter_mut().zip(new_items) {
            overwrite(item, new_item);
        }
        return;
    }

    old.clone_from(new);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// What the first node of a healthy `netsy dev --nodes 3` served, and whether `--check` and `--can-stop` pass on it.
    const RELEASED: &[(&str, bool, bool)] = &[
        (include_str!("../../tests/fixtures/status/bac25d6.json"), false, false),
        (include_str!("../../tests/fixtures/status/af657fd.json"), false, false),
        (include_str!("../../tests/fixtures/status/1c7a8929.json"), false, false),
        (include_str!("../../tests/fixtures/status/9b1246b1.json"), true, false),
        (RELEASE_0_4, true, true),
    ];
    const RELEASE_0_4: &str = include_str!("../../tests/fixtures/status/48ab0181.json");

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
    fn the_status_of_each_release_gives_its_verdicts() {
        for &(text, passes_check, can_stop) in RELEASED {
            let status = ClusterStatus::from_json(&parse(text)).unwrap();
            assert_eq!(status.check(Duration::ZERO).is_ok(), passes_check, "{text}");
            assert_eq!(status.can_stop("dev-1", Duration::ZERO).is_ok(), can_stop, "{text}");
            assert_eq!(status.cluster.spare_voters, usize::from(can_stop), "{text}");
        }
    }

    #[test]
    fn every_released_field_keeps_its_place_and_its_value() {
        for &(text, _, _) in RELEASED {
            let released = parse(text);
            let status = ClusterStatus::from_json(&released).unwrap();

            let released_fields = fields(&released, "");
            let mut current_fields = fields(&json!(status), "");
            current_fields.retain(|field| released_fields.contains(field));
            assert_eq!(current_fields, released_fields);

            let mut updated = released.clone();
            status.update_json(&mut updated);
            assert_eq!(updated, released);
        }
    }

    #[test]
    fn a_status_that_lacks_any_field_of_its_release_is_invalid() {
        let released = parse(RELEASE_0_4);
        for (pointer, name) in fields(&released, "") {
            let mut incomplete = released.clone();
            incomplete.pointer_mut(&pointer).and_then(Value::as_object_mut).unwrap().remove(&name);
            assert!(ClusterStatus::from_json(&incomplete).is_err(), "{pointer}/{name}");
        }
    }

    #[test]
    fn only_an_earlier_release_may_lack_the_conditions() {
        for version in ["0.5.0-dev", "0.10.0", "1.0.0", "unknown"] {
            let mut received = parse(RELEASE_0_4);
            received["version"] = json!(version);
            let error = ClusterStatus::from_json(&received).unwrap_err();
            assert!(error.ends_with("missing field `conditions`"), "{version}: {error}");
        }
    }

    #[test]
    fn a_status_without_its_list_of_problems_is_no_all_clear() {
        let received = json!({ "bucket": { "verdict": { "state": "restorable" } } });
        assert!(ClusterStatus::from_json(&received).is_err_and(|error| error.contains("no list of problems")));
    }

    #[test]
    fn null_differs_from_an_absent_field() {
        let mut received = parse(RELEASE_0_4);
        received["nodes"][1]["healthy"] = Value::Null;
        received["cluster"]["needed_voters"] = Value::Null;

        let status = ClusterStatus::from_json(&received).unwrap();
        assert_eq!(status.nodes[1].healthy, Some(None));
        assert_eq!(status.cluster.needed_voters, Some(None));
        assert_eq!(status.nodes[1].restart_checked_seconds_ago, None);
    }

    #[test]
    fn an_update_keeps_the_fields_of_a_later_release() {
        let mut received = parse(RELEASE_0_4);
        received["later"] = json!(1);
        received["nodes"][1]["later"] = json!(2);

        let mut status = ClusterStatus::from_json(&received).unwrap();
        status.nodes[1].healthy = Some(Some(false));
        status.trouble.push("a problem".to_owned());

        let mut expected = received.clone();
        expected["nodes"][1]["healthy"] = json!(false);
        expected["trouble"] = json!(["a problem"]);
        status.update_json(&mut received);
        assert_eq!(received, expected);
    }
}
