//! The parameters of a request. They are percent-encoded bytes, since a key need not be text.

use crate::command::source::point;
use anyhow::{anyhow, bail, ensure};
use netsy_backup::Point;
use netsy_undo::{Revisions, Scope};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use std::collections::BTreeMap;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');

pub struct Query(BTreeMap<String, Vec<u8>>);

impl Query {
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let mut parameters = BTreeMap::new();
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let bytes: Vec<u8> = percent_decode_str(value).collect();
            // Each escape is two bytes shorter once decoded. The library keeps a malformed one as it is.
            let is_valid = bytes.len() + 2 * value.matches('%').count() == value.len();
            ensure!(is_valid, "{name} has a % without two hexadecimal digits");
            parameters.insert(name.to_owned(), bytes);
        }
        Ok(Self(parameters))
    }

    /// Empty if it is absent.
    pub fn bytes(&self, name: &str) -> &[u8] {
        self.0.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    pub fn number(&self, name: &str) -> anyhow::Result<Option<i64>> {
        let text = String::from_utf8_lossy(self.bytes(name));
        match text.parse::<i64>() {
            Ok(number) if number >= 0 => Ok(Some(number)),
            _ if text.is_empty() => Ok(None),
            _ => bail!("{name} is {text:?}: pass a number from 0"),
        }
    }

    pub fn offset(&self) -> anyhow::Result<usize> {
        Ok(self.number("offset")?.unwrap_or_default() as usize)
    }

    /// `at`, or else the latest state.
    pub fn point(&self) -> anyhow::Result<Point> {
        let text = String::from_utf8_lossy(self.bytes("at"));
        if text.is_empty() {
            return Ok(Point::Latest);
        }
        Ok(point::parse_past(&text)?)
    }

    /// The revisions of a deletion.
    pub fn range(&self) -> anyhow::Result<Option<Revisions>> {
        let text = String::from_utf8_lossy(self.bytes("range"));
        if text.is_empty() {
            return Ok(None);
        }
        point::parse_range(&text).map(Some).map_err(|remedy| anyhow!("range is {text:?}: {remedy}"))
    }

    /// `key`, or else `prefix`.
    pub fn scope(&self) -> Scope {
        let key = self.bytes("key");
        if key.is_empty() { Scope::Prefix(self.bytes("prefix").to_vec()) } else { Scope::Key(key.to_vec()) }
    }
}

/// As a parameter's value.
pub fn encode(bytes: &[u8]) -> String {
    percent_encode(bytes, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_key_survives_a_query_and_a_malformed_one_is_refused() {
        let key: Vec<u8> = (0..=u8::MAX).collect();
        let query = Query::parse(&format!("prefix=a&key={}&offset=-1", encode(&key))).unwrap();
        assert_eq!(query.scope(), Scope::Key(key));
        assert!(query.offset().is_err());
        for text in ["key=%", "key=%4", "key=%zz"] {
            assert!(Query::parse(text).is_err(), "{text}");
        }
    }
}
