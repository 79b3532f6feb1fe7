//! Finds the field manager that made a write to a Kubernetes object.

use super::{decode, list};
use serde_json::Value;

/// The field manager that changed a Kubernetes object from `before` to `after`. `None` unless `managedFields` points to
/// exactly one. Without `before`, the write must have created the object.
pub fn manager(before: Option<&[u8]>, after: &[u8]) -> Option<String> {
    let before = before.and_then(decode).unwrap_or_default();
    let after = decode(after)?;
    let old_entries = list(&before["metadata"]["managedFields"]);
    let new_entries = list(&after["metadata"]["managedFields"]);

    let written = new_entries.iter().filter(|entry| shows_write(entry, old_entries));
    let mut names = written.filter_map(|entry| entry["manager"].as_str());
    let first = names.next()?;
    let is_unambiguous = names.all(|name| name == first);
    is_unambiguous.then(|| first.to_owned())
}

/// Whether an entry of `managedFields` is new, has a new time or has gained a field. An entry also loses fields when
/// another manager removes them, so a lost field proves nothing.
fn shows_write(entry: &Value, old_entries: &[Value]) -> bool {
    let identity = ["manager", "operation", "subresource"];
    let is_same_entry = |old: &&Value| identity.iter().all(|field| old[field] == entry[field]);
    let Some(old) = old_entries.iter().find(is_same_entry) else { return true };

    old["time"] != entry["time"] || has_gained(&old["fieldsV1"], &entry["fieldsV1"])
}

/// Whether `new` has a field, at any depth, that `old` lacks.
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
