//! What differs between two values: by field if both decode, and otherwise by line.

use super::numbers::{decode_exactly, digits_of};
use crate::kubernetes::selection::common_prefix_length;
use crate::kubernetes::{is_encrypted, is_object};
use serde_json::Value;
use similar::{Algorithm, DiffTag};
use std::collections::HashMap;
use std::hash::Hash;
use std::ops::Range;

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
    /// `None`: the field or line was added.
    pub before: Option<Part>,
    /// `None`: the field or line was removed.
    pub after: Option<Part>,
    /// The field is in the status or the bookkeeping of a Kubernetes object.
    pub is_minor: bool,
}

impl Difference {
    fn new(place: String, before: Option<Part>, after: Option<Part>) -> Self {
        Self { place, before, after, is_minor: false }
    }

    /// How many leading bytes a display should skip, so that it starts `context` bytes before the first differing byte.
    /// 0 unless both sides are text and either is longer than `shown_max`.
    pub fn skipped_bytes(&self, shown_max: usize, context: usize) -> usize {
        match (&self.before, &self.after) {
            (Some(Part::Text(old)), Some(Part::Text(new))) if old.len().max(new.len()) > shown_max => {
                common_prefix_length(old, new).saturating_sub(context)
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

/// What differs between two values. With `hide`, which is for Secrets, the result has no content except metadata.
/// Encrypted values have no differences.
///
/// For a Kubernetes object, the metadata follows the content, and minor differences come last.
pub fn differences(before: &[u8], after: &[u8], hide: bool) -> Vec<Difference> {
    let mut output = vec![];
    if before == after || is_encrypted(before) || is_encrypted(after) {
        return output;
    }

    if let (Some(old), Some(new)) = (decode_exactly(before), decode_exactly(after)) {
        let is_kubernetes = is_object(&old) && is_object(&new);
        // Matching list items by name puts their names into the places, which would reveal a hidden value's content.
        let by_name = is_kubernetes && !hide;
        fields("", Some(&old), Some(&new), by_name, &mut output);
        if is_kubernetes {
            for difference in &mut output {
                difference.is_minor = BOOKKEEPING.iter().any(|field| is_within(&difference.place, field));
            }
            output.sort_by_key(|difference| (difference.is_minor, is_within(&difference.place, "metadata")));
        }
    }

    // `managedFields` only repeats which fields changed, so it is listed only if nothing else differs.
    let is_other_field = |difference: &Difference| !difference.place.starts_with(MANAGED_FIELDS);
    if output.iter().any(is_other_field) {
        output.retain(is_other_field);
    }

    // The values do not decode, or differ only in their formatting.
    if output.is_empty() {
        lines("", before, after, &mut output);
    }

    if hide {
        for difference in &mut output {
            hide_content(difference);
        }
    }
    output
}

/// Hides both sides of a difference in a Secret, unless the field is harmless metadata.
fn hide_content(difference: &mut Difference) {
    // An annotation of `kubectl apply` repeats the Secret's data.
    let place = &difference.place;
    let is_public = place.starts_with("metadata.") && !place.starts_with("metadata.annotations");
    if is_public {
        return;
    }

    for part in [&mut difference.before, &mut difference.after].into_iter().flatten() {
        *part = Part::Hidden;
    }
}

/// Whether `place` is `field` itself, or a part of it such as `field.a`, `field[0]` or `field, line 2`.
fn is_within(place: &str, field: &str) -> bool {
    place.strip_prefix(field).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[', ',']))
}

/// Adds a difference for each leaf at or below `place` that differs. A side is `None` if it lacks the field.
/// With `by_name`, the items of a list are matched by their names if they have any.
fn fields(place: &str, before: Option<&Value>, after: Option<&Value>, by_name: bool, output: &mut Vec<Difference>) {
    if before == after {
        return;
    }

    match (before, after) {
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            let added = new.keys().filter(|name| !old.contains_key(*name));
            for name in old.keys().chain(added) {
                fields(&child_place(place, name), old.get(name), new.get(name), by_name, output);
            }
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => items(place, old, new, by_name, output),
        (Some(Value::String(old)), Some(Value::String(new))) if digits_of(old).or(digits_of(new)).is_none() => {
            lines(place, old.as_bytes(), new.as_bytes(), output)
        }
        // The field changed its type, so the old leaves are listed as removed and the new leaves as added.
        (Some(old), Some(new)) if has_children(old) || has_children(new) => {
            fields(place, before, None, by_name, output);
            fields(place, None, after, by_name, output);
        }
        // A whole object or list was added or removed. Comparing it with an empty one lists each leaf.
        (Some(only), None) | (None, Some(only)) if has_children(only) => {
            let empty = if only.is_array() { Value::Array(vec![]) } else { Value::Object(serde_json::Map::new()) };
            fields(place, before.or(Some(&empty)), after.or(Some(&empty)), by_name, output);
        }
        _ => output.push(Difference::new(place.to_owned(), before.map(part), after.map(part))),
    }
}

/// The dotted path of a field of `parent`, which is empty at the top level. Every difference below the field repeats
/// the path, so a long path is truncated.
fn child_place(parent: &str, name: &str) -> String {
    let mut place = if parent.is_empty() { name.to_owned() } else { format!("{parent}.{name}") };
    if place.len() > PLACE_BYTES_MAX {
        place.truncate(place.floor_char_boundary(PLACE_BYTES_MAX));
        place.push('…');
    }
    place
}

/// Adds the differences between two lists. With `by_name`, items are matched by a field such as `name`, if one tells
/// the items of both lists apart. Otherwise they are aligned by content.
fn items(place: &str, old: &[Value], new: &[Value], by_name: bool, output: &mut Vec<Difference>) {
    if by_name {
        for field in ITEM_NAMES {
            if let (Some(old), Some(new)) = (named(old, field), named(new, field)) {
                return named_items(place, &old, &new, output);
            }
        }
    }

    for (from, to) in differing_positions(old, new) {
        let place = format!("{place}[{}]", to.or(from).unwrap_or_default());
        fields(&place, from.map(|at| &old[at]), to.map(|at| &new[at]), by_name, output);
    }
}

/// The items of a list by their names, in their order.
struct Named<'a> {
    names: Vec<&'a str>,
    items: HashMap<&'a str, &'a Value>,
}

/// Indexes a list's items by the string in `field`. `None` unless every item has a distinct name that is fit for
/// display.
fn named<'a>(list: &'a [Value], field: &str) -> Option<Named<'a>> {
    let mut names = vec![];
    let mut items = HashMap::new();
    for item in list {
        let name = item[field].as_str()?;
        let is_duplicate = items.insert(name, item).is_some();
        if is_duplicate || name.is_empty() || name.len() >= PLACE_BYTES_MAX {
            return None;
        }
        names.push(name);
    }
    Some(Named { names, items })
}

/// The names that both lists have, in the order of `list`.
fn shared_names(list: &Named<'_>, other: &Named<'_>) -> Part {
    let mut names = list.names.clone();
    names.retain(|name| other.items.contains_key(name));
    Part::Text(names.join(", ").into_bytes())
}

/// Adds the differences between two lists whose items are matched by name.
fn named_items(place: &str, old: &Named<'_>, new: &Named<'_>, output: &mut Vec<Difference>) {
    // The order matters: init containers run in sequence, and a variable can use only the variables before it.
    let old_order = shared_names(old, new);
    let new_order = shared_names(new, old);
    if old_order != new_order {
        output.push(Difference::new(format!("{place}, order"), Some(old_order), Some(new_order)));
    }

    let added = new.names.iter().filter(|name| !old.items.contains_key(*name));
    for name in old.names.iter().chain(added) {
        let before = old.items.get(name).copied();
        let after = new.items.get(name).copied();
        fields(&format!("{place}[{name}]"), before, after, true, output);
    }
}

fn has_children(value: &Value) -> bool {
    match value {
        Value::Object(fields) => !fields.is_empty(),
        Value::Array(items) => !items.is_empty(),
        _ => false,
    }
}

fn part(value: &Value) -> Part {
    match value {
        Value::String(text) => match digits_of(text) {
            Some(digits) => Part::Literal(digits.to_owned()),
            None => Part::Text(text.as_bytes().to_vec()),
        },
        _ => Part::Literal(value.to_string()),
    }
}

/// Adds a difference for each line that differs. `field` is empty if the texts are whole values.
fn lines(field: &str, before: &[u8], after: &[u8], output: &mut Vec<Difference>) {
    let old: Vec<&[u8]> = before.split(|byte| *byte == b'\n').collect();
    let new: Vec<&[u8]> = after.split(|byte| *byte == b'\n').collect();
    let is_single_line = old.len() == 1 && new.len() == 1;

    for (from, to) in differing_positions(&old, &new) {
        let number = to.or(from).unwrap_or_default() + 1;
        let place = if is_single_line {
            field.to_owned()
        } else if field.is_empty() {
            format!("line {number}")
        } else {
            format!("{field}, line {number}")
        };

        let before = from.map(|at| Part::Text(old[at].to_vec()));
        let after = to.map(|at| Part::Text(new[at].to_vec()));
        output.push(Difference::new(place, before, after));
    }
}

/// The old and new position of each item that was replaced. A removed or added item has only one of the two.
fn differing_positions<T: Eq + Hash>(old: &[T], new: &[T]) -> Vec<(Option<usize>, Option<usize>)> {
    let prefix = common_prefix_length(old, new);
    let from_end = std::iter::zip(old[prefix..].iter().rev(), new[prefix..].iter().rev());
    let suffix = from_end.take_while(|(a, b)| a == b).count();
    let old = &old[prefix..old.len() - suffix];
    let new = &new[prefix..new.len() - suffix];

    let mut pairs = vec![];
    for (mut removed, mut added) in changed_ranges(old, new) {
        loop {
            match (removed.next(), added.next()) {
                (None, None) => break,
                // Sequences that are too long to diff come as one range, which still has equal items.
                (Some(from), Some(to)) if old[from] == new[to] => {}
                (from, to) => pairs.push((from.map(|at| prefix + at), to.map(|at| prefix + at))),
            }
        }
    }
    pairs
}

/// Pairs each changed range of `old` with the range of `new` that replaces it. Either may be empty.
fn changed_ranges<T: Eq + Hash>(old: &[T], new: &[T]) -> Vec<(Range<usize>, Range<usize>)> {
    let is_too_slow_to_diff = old.len().saturating_mul(new.len()) > CELLS_MAX;
    if old.is_empty() || new.is_empty() || is_too_slow_to_diff {
        return vec![(0..old.len(), 0..new.len())];
    }

    // The changed ranges are what lies around the equal ranges.
    let mut changed = vec![];
    let mut old_start = 0;
    let mut new_start = 0;
    for operation in similar::capture_diff_slices(Algorithm::Myers, old, new) {
        if let (DiffTag::Equal, in_old, in_new) = operation.as_tag_tuple() {
            changed.push((old_start..in_old.start, new_start..in_new.start));
            old_start = in_old.end;
            new_start = in_new.end;
        }
    }
    changed.push((old_start..old.len(), new_start..new.len()));
    changed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::protobuf::tests::{envelope, message};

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
            let pairs = differing_positions(&old, &new);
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
    fn numbers_differ_in_any_digit() {
        let before = br#"{"a":1,"b":-9999999999999999998,"c":0.1234567890123456788,"d":1.50}"#;
        let after = br#"{"a":2,"b":-9999999999999999999,"c":0.1234567890123456789,"d":"1.50"}"#;
        let expected = [
            "a: 1 2",
            "b: -9999999999999999998 -9999999999999999999",
            "c: 0.1234567890123456788 0.1234567890123456789",
            "d: 1.50 '1.50'",
        ];
        assert_eq!(listed(before, after, false), expected);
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
