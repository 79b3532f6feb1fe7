//! Turns the bytes of a cluster file into a JSON tree: encoding, JSONC syntax and dotted keys.

use jsonc_parser::ast::Value as Ast;
use jsonc_parser::errors::ParseError;
use serde_json::{Map, Value};
use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

const FILE_BYTES_MAX: u64 = 16 << 20;
/// The most components a key has, as in `replication.chunk_buffer.threshold_age`.
const KEY_DEPTH_MAX: usize = 3;

/// Why a file is not a JSON object. The caller adds the file's name.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    #[error("{0}: set --config or NETSY_CONFIG to the cluster's JSONC file")]
    Unreadable(std::io::Error),
    #[error("is larger than {} MiB: is this the cluster's JSONC file?", FILE_BYTES_MAX >> 20)]
    TooLarge,
    #[error("line {line} is not valid UTF-8: save the file as UTF-8")]
    InvalidUtf8 { line: usize },
    #[error("is neither UTF-8 nor UTF-16: save the file as UTF-8")]
    UnknownEncoding,
    #[error("not valid JSON: {0}")]
    Syntax(ParseError),
    #[error("{0}: is given twice: keep one of them")]
    DuplicateKey(String),
    #[error("not a JSON object: write {{ \"cluster_id\": … }}")]
    NotObject,
}

/// Reads and parses a UTF-8 or UTF-16 file.
pub fn load(path: &Path) -> Result<Value, DocumentError> {
    let mut bytes = vec![];
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(DocumentError::Unreadable)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(DocumentError::TooLarge);
    }
    parse(&decode(&bytes)?)
}

pub fn decode(bytes: &[u8]) -> Result<String, DocumentError> {
    // JSON starts with an ASCII character, so a zero byte identifies UTF-16 that has no byte order mark.
    let code_unit = match bytes {
        [0xff, 0xfe, ..] | [_, 0, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] | [0, ..] => u16::from_be_bytes,
        _ => {
            return str::from_utf8(bytes).map(str::to_owned).map_err(|e| {
                let line = bytes[..e.valid_up_to()].split(|&byte| byte == b'\n').count();
                DocumentError::InvalidUtf8 { line }
            });
        }
    };
    let (pairs, odd_byte) = bytes.as_chunks();
    char::decode_utf16(pairs.iter().copied().map(code_unit))
        .collect::<Result<String, _>>()
        .ok()
        .filter(|text| odd_byte.is_empty() && !text.contains('\0'))
        .ok_or(DocumentError::UnknownEncoding)
}

/// Parses a JSON object that may have comments and trailing commas.
pub fn parse(text: &str) -> Result<Value, DocumentError> {
    let options = jsonc_parser::ParseOptions {
        allow_comments: true,
        allow_trailing_commas: true,
        allow_loose_object_property_names: false,
        allow_missing_commas: false,
        allow_single_quoted_strings: false,
        allow_hexadecimal_numbers: false,
        allow_unary_plus_numbers: false,
        allow_bare_decimal_point_numbers: false,
        allow_non_finite_numbers: false,
        allow_extended_string_escapes: false,
    };
    // A lone CR must end a `//` comment too, or the comment would swallow the settings after it.
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
    let root: Value = jsonc_parser::parse_to_serde_value(&text, &options).map_err(DocumentError::Syntax)?;
    let tree = jsonc_parser::parse_to_ast(&text, &Default::default(), &options).map_err(DocumentError::Syntax)?;
    match tree.value.and_then(|tree| duplicate_key(&tree, "")) {
        Some(key) => Err(DocumentError::DuplicateKey(key)),
        None if root.is_object() => Ok(root),
        None => Err(DocumentError::NotObject),
    }
}

fn duplicate_key(value: &Ast<'_>, path: &str) -> Option<String> {
    let Ast::Object(object) = value else { return None };
    let mut seen = BTreeSet::new();
    object.properties.iter().find_map(|property| {
        let name = property.name.as_str();
        let path = join(path, name);
        if seen.insert(name) { duplicate_key(&property.value, &path) } else { Some(path) }
    })
}

pub fn join(section: &str, name: &str) -> String {
    if section.is_empty() { name.to_owned() } else { format!("{section}.{name}") }
}

/// Rewrites `{"a.b": 1}` as `{"a": {"b": 1}}` and drops nulls. If a key is set both ways, the nested value wins.
pub fn expand_dotted_keys(root: &Value, warnings: &mut Vec<String>) -> Value {
    expand(root, "", warnings)
}

fn expand(value: &Value, path: &str, warnings: &mut Vec<String>) -> Value {
    let Value::Object(object) = value else { return value.clone() };
    // Its names are key prefixes, which may contain dots.
    if path == super::quotas::PREFIXES_KEY {
        return value.clone();
    }
    let mut properties: Vec<_> = object.iter().collect();
    properties.sort_by_key(|(name, _)| name.contains('.'));
    let mut expanded = Value::Object(Map::new());
    for (name, value) in properties {
        if value.is_null() {
            warnings.push(format!("{} is null and is treated as unset", join(path, name)));
            continue;
        }
        let value = expand(value, &join(path, name), warnings);
        let wrap = |inner, part: &str| Value::Object(Map::from_iter([(part.to_owned(), inner)]));
        merge(&mut expanded, name.rsplitn(KEY_DEPTH_MAX, '.').fold(value, wrap), path, warnings);
    }
    expanded
}

fn merge(existing: &mut Value, added: Value, path: &str, warnings: &mut Vec<String>) {
    match (existing, added) {
        (existing @ Value::Null, added) => *existing = added,
        (Value::Object(existing), Value::Object(added)) => {
            for (name, value) in added {
                let path = join(path, &name);
                merge(existing.entry(name).or_insert(Value::Null), value, &path, warnings);
            }
        }
        _ => warnings.push(format!("{path} is set twice, and the dotted key is ignored: keep one of them")),
    }
}
