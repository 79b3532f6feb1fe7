//! What differs between two values: by field if both decode, and otherwise by line.

use super::kubernetes::{decode, is_encrypted, is_object};
use serde_json::Value;
use similar::{Algorithm, DiffTag};
use std::collections::HashMap;
use std::hash::Hash;

/// Bounds the time to align two sequences, as the product of their lengths. Longer ones are compared by position.
const CELLS_MAX: usize = 4 << 20;
/// Every difference below a field repeats its place, so a longer one is cut.
const PLACE_BYTES_MAX: usize = 512;
const MANAGED_FIELDS: &str = "metadata.managedFields";
/// The fields of a Kubernetes object that change as a consequence of others.
const BOOKKEEPING: [&str; 7] = [
    "status",
    MANAGED_FIELDS,
    "metadata.generation",
    "metadata.resourceVersion",
    "metadata.annotations.kubectl.kubernetes.io/last-applied-configuration",
    "metadata.annotations.deployment.kubernetes.io/revision",
    "metadata.annotations.deprecated.daemonset.template.generation",
];
/// The fields that tell the items of Kubernetes' lists apart.
const ITEM_NAMES: [&str; 4] = ["name", "mountPath", "type", "manager"];

/// A field or a line that differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Such as `pool.max` or `line 3`. Empty for a value that is a single line. It may contain any character.
    pub place: String,
    /// `None`: it was added.
    pub before: Option<Part>,
    /// `None`: it was removed.
    pub after: Option<Part>,
    /// It is in the status or the bookkeeping of a Kubernetes object.
    pub is_minor: bool,
}

impl Difference {
    fn new(place: String, before: Option<Part>, after: Option<Part>) -> Self {
        Self { place, before, after, is_minor: false }
    }

    /// If either text is longer than `shown_max`, the bytes to skip so that `context` precede the first that differs.
    pub fn skipped_bytes(&self, shown_max: usize, context: usize) -> usize {
        match (&self.before, &self.after) {
            (Some(Part::Text(old)), Some(Part::Text(new))) if old.len().max(new.len()) > shown_max => {
                old.iter().zip(new).take_while(|(a, b)| a == b).count().saturating_sub(context)
            }
            _ => 0,
        }
    }
}

/// The content of a field or line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    Text(Vec<u8>),
    /// A number, a boolean, null, or an empty object or array, as in JSON.
    Literal(String),
    Hidden,
}

/// With `hide`, the result has no content but a Secret's metadata. Encrypted values have no differences.
///
/// For a Kubernetes object, the metadata follows the content, and minor differences come last.
pub fn differences(before: &[u8], after: &[u8], hide: bool) -> Vec<Difference> {
    let mut found = vec![];
    if before == after || is_encrypted(before) || is_encrypted(after) {
        return found;
    }
    if let (Some(old), Some(new)) = (decode(before), decode(after)) {
        let is_kubernetes = is_object(&old) && is_object(&new);
        // The names of a hidden value's items are content.
        fields("", Some(&old), Some(&new), is_kubernetes && !hide, &mut found);
        if is_kubernetes {
            for difference in &mut found {
                difference.is_minor = BOOKKEEPING.iter().any(|field| is_within(&difference.place, field));
            }
            found.sort_by_key(|difference| (difference.is_minor, is_within(&difference.place, "metadata")));
        }
    }
    // They only repeat which fields changed.
    if found.iter().any(|difference| !difference.place.starts_with(MANAGED_FIELDS)) {
        found.retain(|difference| !difference.place.starts_with(MANAGED_FIELDS));
    }
    // Equal fields can differ in their formatting.
    if found.is_empty() {
        lines("", before, after, &mut found);
    }
    // An annotation of `kubectl apply` repeats the data.
    let is_public = |place: &str| place.starts_with("metadata.") && !place.starts_with("metadata.annotations");
    for difference in found.iter_mut().filter(|difference| hide && !is_public(&difference.place)) {
        for part in difference.before.iter_mut().chain(difference.after.iter_mut()) {
            *part = Part::Hidden;
        }
    }
    found
}

fn is_within(place: &str, field: &str) -> bool {
    place.strip_prefix(field).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[', ',']))
}

/// With `by_name`, the items of a list are matched by their names if they have any.
fn fields(place: &str, before: Option<&Value>, after: Option<&Value>, by_name: bool, found: &mut Vec<Difference>) {
    if before == after {
        return;
    }
    let child = |name: &str| {
        let mut child = if place.is_empty() { name.to_owned() } else { format!("{place}.{name}") };
        if child.len() > PLACE_BYTES_MAX {
            child.truncate(child.floor_char_boundary(PLACE_BYTES_MAX));
            child.push('…');
        }
        child
    };
    match (before, after) {
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            for name in old.keys().chain(new.keys().filter(|name| !old.contains_key(name.as_str()))) {
                fields(&child(name), old.get(name), new.get(name), by_name, found);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => {
            if by_name && let Some((old, new)) = ITEM_NAMES.iter().find_map(|by| named(old, by).zip(named(new, by))) {
                return named_items(place, &old, &new, found);
            }
            for (from, to) in align(old, new) {
                let place = format!("{place}[{}]", to.or(from).unwrap_or_default());
                fields(&place, from.map(|at| &old[at]), to.map(|at| &new[at]), by_name, found);
            }
        }
        (Some(Value::String(old)), Some(Value::String(new))) => lines(place, old.as_bytes(), new.as_bytes(), found),
        (Some(old), Some(new)) if has_children(old) || has_children(new) => {
            fields(place, before, None, by_name, found);
            fields(place, None, after, by_name, found);
        }
        (Some(only), None) | (None, Some(only)) if has_children(only) => {
            let empty = if only.is_array() { Value::Array(vec![]) } else { Value::Object(serde_json::Map::new()) };
            fields(place, before.or(Some(&empty)), after.or(Some(&empty)), by_name, found);
        }
        _ => found.push(Difference::new(place.to_owned(), before.map(part), after.map(part))),
    }
}

/// The items of a list by their names, in their order.
struct Named<'a> {
    names: Vec<&'a str>,
    items: HashMap<&'a str, &'a Value>,
}

/// `None` unless every item has its own value in the field `by`.
fn named<'a>(list: &'a [Value], by: &str) -> Option<Named<'a>> {
    let name = |item: &'a Value| item[by].as_str().filter(|name| (1..PLACE_BYTES_MAX).contains(&name.len()));
    let names: Vec<&str> = list.iter().map(name).collect::<Option<_>>()?;
    let items: HashMap<&str, &Value> = names.iter().copied().zip(list).collect();
    (items.len() == names.len()).then_some(Named { names, items })
}

fn named_items(place: &str, old: &Named<'_>, new: &Named<'_>, found: &mut Vec<Difference>) {
    let order = |own: &Named<'_>, other: &Named<'_>| {
        let kept: Vec<&str> = own.names.iter().copied().filter(|name| other.items.contains_key(name)).collect();
        Some(Part::Text(kept.join(", ").into_bytes()))
    };
    // Init containers run in their order, and a variable can use only those before it.
    if order(old, new) != order(new, old) {
        found.push(Difference::new(format!("{place}, order"), order(old, new), order(new, old)));
    }
    for name in old.names.iter().chain(new.names.iter().filter(|name| !old.items.contains_key(*name))) {
        fields(&format!("{place}[{name}]"), old.items.get(name).copied(), new.items.get(name).copied(), true, found);
    }
}

fn has_children(value: &Value) -> bool {
    value.as_object().is_some_and(|map| !map.is_empty()) || value.as_array().is_some_and(|items| !items.is_empty())
}

fn part(value: &Value) -> Part {
    value.as_str().map_or_else(|| Part::Literal(value.to_string()), |text| Part::Text(text.as_bytes().to_vec()))
}

fn lines(field: &str, before: &[u8], after: &[u8], found: &mut Vec<Difference>) {
    let old: Vec<&[u8]> = before.split(|byte| *byte == b'\n').collect();
    let new: Vec<&[u8]> = after.split(|byte| *byte == b'\n').collect();
    for (from, to) in align(&old, &new) {
        let number = to.or(from).unwrap_or_default() + 1;
        let place = match field {
            _ if old.len() == 1 && new.len() == 1 => field.to_owned(),
            "" => format!("line {number}"),
            _ => format!("{field}, line {number}"),
        };
        let before = from.map(|at| Part::Text(old[at].to_vec()));
        let after = to.map(|at| Part::Text(new[at].to_vec()));
        found.push(Difference::new(place, before, after));
    }
}

/// The positions of the items that were replaced, removed or added.
fn align<T: Eq + Hash>(old: &[T], new: &[T]) -> Vec<(Option<usize>, Option<usize>)> {
    let start = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let end = old[start..].iter().rev().zip(new[start..].iter().rev()).take_while(|(a, b)| a == b).count();
    let old = &old[start..old.len() - end];
    let new = &new[start..new.len() - end];
    let mut changed = vec![(0..old.len(), 0..new.len())];
    if old.len().min(new.len()) > 0 && old.len().saturating_mul(new.len()) <= CELLS_MAX {
        changed.clear();
        // Each changed stretch lies between two equal ones.
        let mut next = (0, 0);
        for operation in similar::capture_diff_slices(Algorithm::Myers, old, new) {
            if let (DiffTag::Equal, from, to) = operation.as_tag_tuple() {
                changed.push((next.0..from.start, next.1..to.start));
                next = (from.end, to.end);
            }
        }
        changed.push((next.0..old.len(), next.1..new.len()));
    }
    let mut pairs = vec![];
    for (mut removed, mut added) in changed {
        loop {
            match (removed.next(), added.next()) {
                (None, None) => break,
                (Some(from), Some(to)) if old[from] == new[to] => {}
                (from, to) => pairs.push((from.map(|at| start + at), to.map(|at| start + at))),
            }
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::undo::protobuf::tests::{envelope, message};

    fn listed(before: &[u8], after: &[u8], hide: bool) -> Vec<String> {
        let shown = |part: Option<Part>| match part {
            Some(Part::Text(text)) => format!("'{}'", text.escape_ascii()),
            Some(Part::Literal(literal)) => literal,
            Some(Part::Hidden) => "hidden".to_owned(),
            None => "none".to_owned(),
        };
        let found = differences(before, after, hide).into_iter();
        found.map(|found| format!("{}: {} {}", found.place, shown(found.before), shown(found.after))).collect()
    }

    #[test]
    fn what_an_alignment_leaves_out_is_equal() {
        let sequence = |bits: u32| -> Vec<u32> { (0..bits.ilog2()).map(|at| (bits >> at) & 1).collect() };
        for (old, new) in (1..64).flat_map(|old| (1..64).map(move |new| (sequence(old), sequence(new)))) {
            let pairs = align(&old, &new);
            let kept_old = (0..old.len()).filter(|at| pairs.iter().all(|pair| pair.0 != Some(*at))).map(|at| old[at]);
            let kept_new = (0..new.len()).filter(|at| pairs.iter().all(|pair| pair.1 != Some(*at))).map(|at| new[at]);
            assert!(kept_old.eq(kept_new), "{old:?} {new:?} {pairs:?}");
        }
    }

    #[test]
    fn a_long_name_is_not_repeated_in_full() {
        let after = format!(r#"{{"{}":[1,2,3]}}"#, "é".repeat(100_000));
        let found = differences(b"{}", after.as_bytes(), false);
        assert!(found.len() == 3 && found.iter().all(|found| found.place.len() < 2 * PLACE_BYTES_MAX));
    }

    #[test]
    fn documents_differ_by_field_and_text_by_line() {
        let before = br#"{"a":{"b":1},"c":[1,2],"t":"x\ny"}"#;
        let after = br#"{"t":"x\nz","a":{"b":"1"},"c":[0,1,2],"d":{"e":null}}"#;
        assert_eq!(
            listed(before, after, false),
            ["a.b: 1 '1'", "c[0]: none 0", "t, line 2: 'y' 'z'", "d.e: none null"]
        );
        assert_eq!(listed(b"a\nb\nc\nd", b"b\nc\nx", false), ["line 1: 'a' none", "line 3: 'd' 'x'"]);
        assert_eq!(listed(b"[1]", b"[ 1]", false), [": '[1]' '[ 1]'"]);
    }

    #[test]
    fn a_secret_shows_only_which_entries_changed() {
        let secret = |uid: &[u8], data: &[u8]| {
            let metadata = message(&[(5, uid), (12, &message(&[(1, b"applied"), (2, data)]))]);
            envelope("Secret", &metadata, &message(&[(1, b"password"), (2, data)]))
        };
        let before = secret(b"u1", b"old");
        let after = secret(b"u2", b"new");
        let hidden =
            ["data.password: hidden hidden", "metadata.uid: 'u1' 'u2'", "metadata.annotations.applied: hidden hidden"];
        assert_eq!(listed(&before, &after, true), hidden);
        assert_eq!(listed(&before, &after, false)[0], "data.password: 'old' 'new'");
    }

    #[test]
    fn an_object_shows_its_spec_first_and_its_items_by_name_and_order() {
        let object = |number: u8, items: [(&str, u8); 2]| {
            let spec = serde_json::json!({ "c": items.map(|(name, v)| serde_json::json!({ "name": name, "v": v })) });
            let metadata = format!(r#""metadata":{{"generation":{number},"uid":{number}}}"#);
            format!(r#"{{"apiVersion":"v1","kind":"K","status":{number},{metadata},"spec":{spec}}}"#).into_bytes()
        };
        let before = object(1, [("a", 0), ("b", 0)]);
        let after = object(2, [("b", 1), ("a", 0)]);
        let expected = ["spec.c, order: 'a, b' 'b, a'", "spec.c[b].v: 0 1", "metadata.uid: 1 2"];
        assert_eq!(listed(&before, &after, false)[..3], expected);
        let minor: Vec<bool> = differences(&before, &after, false).iter().map(|found| found.is_minor).collect();
        assert_eq!(minor, [false, false, false, true, true]);
    }
}
