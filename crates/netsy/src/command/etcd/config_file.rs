//! Reads etcd's YAML configuration file into flags.

use super::catalog::{self, Group, Kind};
use super::flags::Flags;
use super::member::CLIENT_URL;
use super::yaml::{self, Node, document, entries};
use anyhow::{Context, anyhow, bail, ensure};
use std::io::Read;
use std::path::Path;

const FILE_BYTES_MAX: u64 = 1 << 20;
/// The section of a key that is in none.
const TOP_LEVEL: &str = "";

pub fn read(path: &Path, warnings: &mut Vec<String>) -> anyhow::Result<Flags> {
    let mut bytes = vec![];
    std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "is larger than {FILE_BYTES_MAX} bytes: name etcd's YAML file");
    parse(&crate::config::document::decode(&bytes).map_err(|e| anyhow!(e))?, warnings)
}

/// etcd ignores unknown keys. Here they get a warning, or an error if they may have been meant as a security setting.
pub fn parse(text: &str, warnings: &mut Vec<String>) -> anyhow::Result<Flags> {
    let mut flags = Flags::default();
    for (key, value) in entries(&document(text.trim_start_matches('\u{feff}'))?)? {
        let key = key.as_str();
        let flag_name: fn(&str) -> String = match key {
            "client-transport-security" => client_flag,
            "peer-transport-security" => peer_flag,
            "socket-options" => |key| format!("socket-{key}"),
            "discovery-config" => |key| format!("discovery-{}", if key == "client" { "endpoints" } else { key }),
            _ => {
                let suggestion = set(&mut flags, TOP_LEVEL, key, value).with_context(|| key.to_owned())?;
                warnings.extend(suggestion.map(|nearest| unknown_key(key, nearest)));
                continue;
            }
        };

        for (inner, value) in entries(value).with_context(|| key.to_owned())? {
            let path = format!("{key}.{inner}");
            let suggestion = set(&mut flags, key, &flag_name(&inner), value).with_context(|| path.clone())?;
            warnings.extend(suggestion.map(|nearest| unknown_key(&path, nearest)));
        }
    }

    if flags.is_set("listen-client-urls") && !flags.is_set("advertise-client-urls") {
        // etcd refuses this only on the command line.
        warnings.push(format!("advertise-client-urls is not set, so the member list shows {CLIENT_URL}: set it"));
        set(&mut flags, TOP_LEVEL, "advertise-client-urls", &Node::Scalar(CLIENT_URL.into()))?;
    }
    Ok(flags)
}

fn unknown_key(key: &str, nearest: &str) -> String {
    format!("--config-file: the key {key:?} is unknown and has no effect; the nearest known flag is --{nearest}")
}

fn client_flag(key: &str) -> String {
    if key.starts_with("allowed-") { format!("client-cert-{key}") } else { key.to_owned() }
}

fn peer_flag(key: &str) -> String {
    match key {
        // The flag's name is a common mistake for the key's.
        "peer-client-cert-auth" => key.to_owned(),
        _ if key.starts_with("allowed-") => format!("peer-cert-{key}"),
        _ => format!("peer-{key}"),
    }
}

/// Returns the nearest flag if `name` is unknown.
fn set(flags: &mut Flags, section: &str, name: &str, value: &Node) -> anyhow::Result<Option<&'static str>> {
    // The client section shares its schema with the peers', but clients' addresses are never checked.
    if name == "skip-client-san-verification" {
        return Ok(None);
    }

    let Some(flag) = catalog::find(name) else {
        let is_off = matches!(value, Node::Null) || matches!(value.as_scalar(), Some("" | "false"));
        let may_be_security = section.ends_with("-transport-security") || resembles_security(name);
        ensure!(
            is_off || !may_be_security,
            "unknown key, which may be a security setting: remove it, or correct it; the nearest known flag is --{}",
            catalog::nearest(name)
        );
        return Ok(Some(catalog::nearest(name)));
    };

    let text = match value {
        Node::Null => return Ok(None),
        Node::Scalar(text) if text.is_empty() => return Ok(None),
        Node::Scalar(text) => flag_value(flag, text),
        Node::List(items) => {
            let items: Option<Vec<_>> = items.iter().map(Node::as_scalar).collect();
            let items = items.context("has an item that is not a single value: write a flat list")?;
            let bytes: usize = items.iter().map(|item| item.len()).sum();
            ensure!(bytes as u64 <= FILE_BYTES_MAX, "is longer than {FILE_BYTES_MAX} bytes: shorten it");
            items.join(",")
        }
        Node::Map(_) => bail!("is a mapping: write one value or a list"),
    };
    flags.set(flag, &text).map(|()| None)
}

/// Rewrites YAML's spellings of a number or a boolean as the flag takes them.
fn flag_value(flag: catalog::Flag, text: &str) -> String {
    match (flag.kind, yaml::integer(text)) {
        (Kind::Number, Some(number)) => number.to_string(),
        // etcd decodes a bare number as nanoseconds.
        (Kind::Duration, Some(number)) => format!("{number}ns"),
        (Kind::Bool, _) if matches!(text, "y" | "Y") => "true".to_owned(),
        (Kind::Bool, _) if matches!(text, "n" | "N") => "false".to_owned(),
        _ => text.to_owned(),
    }
}

fn resembles_security(name: &str) -> bool {
    const WORDS: [&str; 11] =
        ["auth", "ca", "cert", "cipher", "cors", "crl", "key", "security", "tls", "transport", "whitelist"];
    let name = name.to_ascii_lowercase().replace('_', "-");
    let is_near = |flag: catalog::Flag| flag.group == Group::Security && strsim::levenshtein(flag.name, &name) <= 2;
    name.len() > 64
        || name.split('-').any(|word| WORDS.contains(&word))
        || catalog::find(catalog::nearest(&name)).is_some_and(is_near)
}
