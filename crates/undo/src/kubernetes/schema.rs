//! The names and types of Kubernetes' protobuf fields, from the table that `scripts/kubernetes_schema.py` generates.
//!
//! ```text
//! @ apps/v1 Deployment apps/v1.Deployment                  a kind, and its message
//! apps/v1.DeploymentSpec 1:replicas=int 7:paused?bool …    a message, and each field's number, name, shape and type
//! ```
//!
//! A type that starts with a dot is in the message's own package. A field without a name is inlined in JSON.

use std::collections::HashMap;
use std::sync::LazyLock;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::parse(include_str!("schema.txt")));
static ONLY_METADATA: LazyLock<Vec<FieldSchema>> =
    LazyLock::new(|| Vec::from_iter(field("1:metadata=meta/v1.ObjectMeta", "")));

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// `=`
    One,
    /// `?`: protobuf stores a zero value, which JSON omits.
    UnlessZero,
    /// `*`
    List,
    /// `%`: from strings.
    Map,
}

pub(crate) struct FieldSchema {
    pub(crate) number: u64,
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    pub(crate) type_name: String,
}

#[derive(Default)]
struct Schema {
    /// The apiVersion, the kind and its message.
    kinds: Vec<[&'static str; 3]>,
    messages: HashMap<&'static str, Vec<FieldSchema>>,
}

impl Schema {
    /// Each line is a comment (`#`), a kind with the name of its message (`@`), or a message with its fields.
    fn parse(table: &'static str) -> Self {
        let mut schema = Self::default();
        for line in table.lines() {
            match line.split(' ').collect::<Vec<&str>>()[..] {
                [] | ["#", ..] => {}
                ["@", api_version, kind, message] => schema.kinds.push([api_version, kind, message]),
                [message, ref words @ ..] => {
                    let package = message.split('.').next().unwrap_or_default();
                    let fields = words.iter().filter_map(|word| field(word, package)).collect();
                    schema.messages.insert(message, fields);
                }
            }
        }
        schema
    }
}

/// Parses a word such as `1:replicas=int`: the field's number, its name, the symbol of its shape, and its type.
fn field(word: &'static str, package: &str) -> Option<FieldSchema> {
    let (number, rest) = word.split_once(':')?;
    let shapes = [('=', Shape::One), ('?', Shape::UnlessZero), ('*', Shape::List), ('%', Shape::Map)];
    let (symbol, shape) = shapes.into_iter().find(|(symbol, _)| rest.contains(*symbol))?;
    let (name, type_name) = rest.split_once(symbol)?;

    let is_in_same_package = type_name.starts_with('.');
    let type_name = if is_in_same_package { format!("{package}{type_name}") } else { type_name.to_owned() };
    Some(FieldSchema { number: number.parse().ok()?, name, shape, type_name })
}

pub(crate) fn message(name: &str) -> Option<&'static [FieldSchema]> {
    SCHEMA.messages.get(name).map(Vec::as_slice)
}

/// Every object has its metadata in field 1, so even an unknown kind has the names of those fields.
pub(crate) fn of_object(api_version: &str, kind: &str) -> &'static [FieldSchema] {
    of_kind(api_version, kind).unwrap_or(&ONLY_METADATA)
}

fn of_kind(api_version: &str, kind: &str) -> Option<&'static [FieldSchema]> {
    let [_, _, message_name] =
        SCHEMA.kinds.iter().find(|[version, name, _]| *version == api_version && *name == kind)?;
    message(message_name)
}

pub(crate) fn kinds() -> impl Iterator<Item = &'static str> {
    SCHEMA.kinds.iter().map(|[_, kind, _]| *kind)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_of_the_table_is_read_and_has_a_known_type() {
        let fields = || SCHEMA.messages.values().flatten();
        assert_eq!(fields().count(), include_str!("schema.txt").matches(':').count());
        assert!(fields().all(|field| !field.type_name.contains('.') || message(&field.type_name).is_some()));
        assert!(SCHEMA.kinds.iter().all(|[api_version, kind, _]| of_kind(api_version, kind).is_some()));
    }
}
