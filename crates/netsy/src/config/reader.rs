//! Reads the keys of a parsed cluster file, records the source of each value, and collects all problems so that they
//! are reported together.

use super::document;
use super::values::{self, ValueError};
use crate::input::{boolean, trim};
use serde_json::Value;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Where an effective value came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingSource {
    Default,
    File,
    Variable(&'static str),
}

/// One line of `netsy config check`.
#[derive(Clone, Debug)]
pub struct Effective {
    pub key: String,
    pub value: String,
    pub source: SettingSource,
}

/// A cluster file being read.
pub struct Reader<'a> {
    root: &'a Value,
    known: Vec<String>,
    ignored: Vec<String>,
    pub warnings: Vec<String>,
    pub effective: Vec<Effective>,
    pub problems: Vec<String>,
}

impl<'a> Reader<'a> {
    pub fn new(root: &'a Value) -> Self {
        Self { root, known: vec![], ignored: vec![], warnings: vec![], effective: vec![], problems: vec![] }
    }

    /// The value at a dotted key. A `null` counts as absent.
    pub fn find(&mut self, key: &str) -> Option<&'a Value> {
        self.known.push(key.to_string());
        if self.ignored.iter().any(|ignored| ignored == key) {
            return None;
        }
        key.split('.').try_fold(self.root, |at, part| at.get(part)).filter(|v| !v.is_null())
    }

    pub fn record_effective(&mut self, key: &str, value: String, source: SettingSource) {
        self.effective.push(Effective { key: key.to_string(), value, source });
    }

    fn problem(&mut self, key: &str, problem: impl Display) {
        self.problems.push(format!("{key}: {problem}"));
    }

    /// The value as parsed by `parse`, or `default` if it is absent or invalid.
    fn value<T>(
        &mut self,
        key: &str,
        default: T,
        parse: impl FnOnce(&Value) -> Result<T, ValueError>,
        show: impl FnOnce(&T) -> String,
    ) -> T {
        let (value, source) = match self.find(key) {
            None => (default, SettingSource::Default),
            Some(found) => match parse(found) {
                Ok(value) => (value, SettingSource::File),
                Err(problem) => {
                    self.problem(key, problem);
                    return default;
                }
            },
        };
        self.record_effective(key, show(&value), source);
        value
    }

    pub fn text(&mut self, key: &str, default: &str) -> String {
        self.value(key, default.to_string(), text_of, |v| format!("{v:?}"))
    }

    /// Treats `key` as unset from now on. Returns whether the file sets it.
    pub fn ignore(&mut self, key: &str) -> bool {
        let is_set = self.has(key);
        self.ignored.push(key.to_owned());
        is_set
    }

    fn ignore_if_empty(&mut self, key: &str) {
        if self.find(key).is_some_and(is_empty) {
            self.ignore(key);
            self.warnings.push(format!("{key} is empty and is treated as unset"));
        }
    }

    /// An optional string, which `parse` validates and normalizes.
    pub fn optional<E: Display>(&mut self, key: &str, parse: impl FnOnce(&str) -> Result<String, E>) -> Option<String> {
        self.ignore_if_empty(key);
        let text = text_of(self.find(key)?).map_err(|problem| self.problem(key, problem)).ok()?;
        let text = parse(&text).map_err(|problem| self.problem(key, problem)).ok()?;
        self.record_effective(key, format!("{text:?}"), SettingSource::File);
        Some(text)
    }

    pub fn required<E: Display>(
        &mut self,
        key: &str,
        remedy: &str,
        parse: impl FnOnce(&str) -> Result<String, E>,
    ) -> String {
        if self.find(key).is_none_or(is_empty) {
            self.problem(key, format!("is empty: {remedy}"));
        }
        self.optional(key, parse).unwrap_or_default()
    }

    /// A list of strings, or a single one. It neither notes nor quotes the values.
    pub fn list(&mut self, key: &str) -> Vec<String> {
        let Some(found) = self.find(key) else { return vec![] };
        // Templates quote a list.
        let unquoted = found.as_str().and_then(|text| serde_json::from_str::<Value>(text).ok()).filter(Value::is_array);
        let found = unquoted.as_ref().unwrap_or(found);
        let items = found.as_array().map_or(std::slice::from_ref(found), Vec::as_slice);
        let texts: Option<Vec<_>> = items.iter().map(|item| Some(trim(item.as_str()?).to_owned())).collect();
        texts.unwrap_or_else(|| {
            self.problem(key, "is not a list of strings");
            vec![]
        })
    }

    pub fn optional_bool(&mut self, key: &str) -> Option<bool> {
        let found = self.find(key)?;
        match found.as_str().map_or_else(|| boolean(&found.to_string()), boolean) {
            Some(b) => {
                self.record_effective(key, b.to_string(), SettingSource::File);
                Some(b)
            }
            None => {
                self.problem(key, format!("{found} is not true or false"));
                None
            }
        }
    }

    pub fn duration(&mut self, key: &str, default: Duration) -> Duration {
        let parse = |v: &Value| match v.as_str() {
            Some(text) => values::duration(text),
            None if *v == 0 => Ok(Duration::ZERO),
            None => Err(ValueError::DurationType(v.clone())),
        };
        self.value(key, default, parse, |d| format!("{:?}", values::format_duration(*d)))
    }

    pub fn bytes(&mut self, key: &str, default: u64) -> u64 {
        let parse = |v: &Value| match (values::integer(v).and_then(|n| u64::try_from(n).ok()), v.as_str()) {
            (Some(n), _) => Ok(n),
            (_, Some(text)) => values::bytes(text),
            _ => Err(ValueError::SizeType(v.clone())),
        };
        self.value(key, default, parse, |n| format!("{:?}", values::format_bytes(*n)))
    }

    /// An integer in the `allowed` range.
    pub fn number(&mut self, key: &str, default: i64, allowed: RangeInclusive<i64>) -> i64 {
        let parse = |v: &Value| match values::integer(v) {
            Some(n) if allowed.contains(&n) => Ok(n),
            _ => Err(ValueError::NotInRange { found: v.clone(), min: *allowed.start(), max: *allowed.end() }),
        };
        self.value(key, default, parse, i64::to_string)
    }

    pub fn one_of(&mut self, key: &str, default: &str, allowed: &[&str]) -> String {
        self.ignore_if_empty(key);
        let canonical = |text: &str| trim(text).to_ascii_lowercase().replace('_', "-");
        let parse = |v: &Value| {
            let found = allowed.iter().find(|name| v.as_str().map(canonical) == Some(canonical(name)));
            found.map(ToString::to_string).ok_or_else(|| ValueError::NotOneOf {
                found: v.clone(),
                allowed: allowed.iter().map(ToString::to_string).collect(),
            })
        };
        self.value(key, default.to_string(), parse, |v| format!("{v:?}"))
    }

    /// Whether the file sets `key`.
    pub fn has(&mut self, key: &str) -> bool {
        self.find(key).is_some()
    }

    pub fn refuse(&mut self, key: &str, problem: impl Display) {
        self.problem(key, problem);
    }

    /// Call this last. A key that was never read is unknown, and its error suggests the nearest known key.
    pub fn finish(mut self) -> Result<Vec<Effective>, Vec<String>> {
        let mut unknown = vec![];
        collect_unknown(self.root, "", &self.known, &mut unknown);
        for key in unknown {
            if sections_and_keys(&self.known).any(|section| section == key) {
                self.problems.push(format!("unknown key {key:?}: this is a section, write it as an object, {{ … }}"));
                continue;
            }
            // Prefer the same name in another section to a similar spelling.
            let lower = key.to_ascii_lowercase();
            let is_misplaced = |known: &str| known.rsplit('.').next() == lower.rsplit('.').next();
            let nearest = sections_and_keys(&self.known)
                .map(|known| ((!is_misplaced(known), strsim::damerau_levenshtein(known, &lower)), known))
                .min()
                .map(|(_, known)| format!("; the nearest known key is {known:?}"))
                .unwrap_or_default();
            self.problems.push(format!("unknown key {key:?}{nearest}"));
        }
        if self.problems.is_empty() { Ok(self.effective) } else { Err(self.problems) }
    }
}

/// Yields `storage` as well as `storage.path`, because a section's name can be misspelled too.
fn sections_and_keys(known: &[String]) -> impl Iterator<Item = &str> {
    known.iter().flat_map(|key| key.match_indices('.').map(|(dot, _)| &key[..dot]).chain([key.as_str()]))
}

fn text_of(v: &Value) -> Result<String, ValueError> {
    v.as_str().map(|text| trim(text).to_owned()).ok_or_else(|| ValueError::NotText(v.clone()))
}

fn is_empty(value: &Value) -> bool {
    value.as_str().is_some_and(|text| trim(text).is_empty())
}

fn collect_unknown(value: &Value, path: &str, known: &[String], out: &mut Vec<String>) {
    let Value::Object(map) = value else { return };
    for (name, inner) in map {
        let key = document::join(path, name);
        let is_section = known.iter().any(|k| k.starts_with(&key) && k[key.len()..].starts_with('.'));
        match inner {
            Value::Object(_) if is_section => collect_unknown(inner, &key, known, out),
            _ if known.contains(&key) => {}
            _ => out.push(key),
        }
    }
}
