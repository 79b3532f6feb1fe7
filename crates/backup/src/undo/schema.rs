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

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    /// `=`
    One,
    /// `?`: protobuf stores a zero value, which JSON omits.
    UnlessZero,
    /// `*`
    List,
    /// `%`: from strings.
    Map,
}

pub(super) struct FieldSchema {
    pub(super) number: u64,
    pub(super) name: &'static str,
    pub(super) shape: Shape,
    pub(super) type_name: String,
}

#[derive(Default)]
struct Schema {
    /// The apiVersion, the kind and its message.
    kinds: Vec<[&'static str; 3]>,
    messages: HashMap<&'static str, Vec<FieldSchema>>,
}

impl Schema {
    fn parse(table: &'static str) -> Self {
        let mut schema = Self::default();
        for line in table.lines() {
            match line.split(' ').collect::<Vec<&str>>()[..] {
                [] | ["#", ..] => {}
                ["@", api_version, kind, message] => schema.kinds.push([api_version, kind, message]),
                [message, ref words @ ..] => {
                    let package = message.split('.').next().unwrap_or_default();
                    schema.messages.insert(message, words.iter().filter_map(|word| field(word, package)).collect());
                }
            }
        }
        schema
    }
}

fn field(word: &'static str, package: &str) -> Option<FieldSchema> {
    let (number, rest) = word.split_once(':')?;
    let shapes = [('=', Shape::One), ('?', Shape::UnlessZero), ('*', Shape::List), ('%', Shape::Map)];
    let ((name, to), shape) = shapes.into_iter().find_map(|(mark, shape)| Some((rest.split_once(mark)?, shape)))?;
    let type_name = if to.starts_with('.') { format!("{package}{to}") } else { to.to_owned() };
    Some(FieldSchema { number: number.parse().ok()?, name, shape, type_name })
}

pub(super) fn message(name: &str) -> Option<&'static [FieldSchema]> {
    SCHEMA.messages.get(name).map(Vec::as_slice)
}

pub(super) fn of_kind(api_version: &str, kind: &str) -> Option<&'static [FieldSchema]> {
    message(SCHEMA.kinds.iter().find(|known| known[0] == api_version && known[1] == kind)?[2])
}

pub(super) fn kinds() -> impl Iterator<Item = &'static str> {
    SCHEMA.kinds.iter().map(|known| known[1])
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
