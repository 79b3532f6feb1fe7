//! Finds the field manager that made a write to a Kubernetes object.

use super::kubernetes::{decode, list};
use serde_json::Value;

/// The only manager whose entry in `managedFields` is new, has a new time or has gained a field. An entry also loses fields
/// when someone else removes them, so that proves nothing. Without `before`, the write must have created the object.
pub fn manager(before: Option<&[u8]>, after: &[u8]) -> Option<String> {
    let before = before.and_then(decode).unwrap_or_default();
    let after = decode(after)?;
    let earlier = list(&before["metadata"]["managedFields"]);
    let has_written = |new: &&Value| {
        let is_same = |old: &&Value| ["manager", "operation", "subresource"].iter().all(|name| old[name] == new[name]);
        let has_changed = |old: &Value| old["time"] != new["time"] || has_gained(&old["fieldsV1"], &new["fieldsV1"]);
        earlier.iter().find(is_same).is_none_or(has_changed)
    };
    let entries = list(&after["metadata"]["managedFields"]).iter();
    let mut names = entries.filter(has_written).filter_map(|entry| entry["manager"].as_str());
    let first = names.next()?;
    names.all(|name| name == first).then(|| first.to_owned())
}

fn has_gained(old: &Value, new: &Value) -> bool {
    let mut fields = new.as_object().into_iter().flatten();
    fields.any(|(name, new)| old.get(name).is_none_or(|old| has_gained(old, new)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_the_entry_that_a_write_changed_names_its_manager() {
        let value = |entries: &[(&str, Option<u8>, Value)]| {
            let entry = |(name, time, fields): &(&str, Option<u8>, Value)| json!({ "manager": name, "time": time, "fieldsV1": { "f:spec": fields } });
            json!({ "metadata": { "managedFields": entries.iter().map(entry).collect::<Vec<_>>() } }).to_string()
        };
        let one = json!({ "f:a": {} });
        let two = json!({ "f:a": {}, "f:b": {} });
        let before = value(&[("old", Some(1), one.clone()), ("new", Some(2), two.clone())]);
        for (entries, expected) in [
            (vec![("new", Some(2), one.clone()), ("scaler", None, one.clone())], Some("scaler")),
            (vec![("old", Some(1), one.clone()), ("new", Some(2), one.clone())], None),
            (vec![("old", Some(1), two.clone()), ("new", Some(2), one.clone())], Some("old")),
            (vec![("old", Some(3), one.clone()), ("new", Some(2), two.clone())], Some("old")),
            (vec![("old", Some(3), one), ("new", Some(3), two)], None),
        ] {
            assert_eq!(manager(Some(before.as_bytes()), value(&entries).as_bytes()).as_deref(), expected);
        }
    }
}
