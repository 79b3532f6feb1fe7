//! Reads etcd's YAML configuration file into flags.

use super::catalog::{self, Group, Kind};
use super::flags::Flags;
use super::member::CLIENT_URL;
use anyhow::{Context, anyhow, bail, ensure};
use std::collections::{BTreeSet, HashMap};
use std::io::Read;
use std::path::Path;
use std::rc::Rc;
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::TScalarStyle;

const FILE_BYTES_MAX: u64 = 1 << 20;
/// The deepest setting is a list in a section of `discovery-config`.
const DEPTH_MAX: usize = 6;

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
        let section: fn(&str) -> String = match key {
            "client-transport-security" => client_flag,
            "peer-transport-security" => peer_flag,
            "socket-options" => |key| format!("socket-{key}"),
            "discovery-config" => |key| format!("discovery-{}", if key == "client" { "endpoints" } else { key }),
            _ => {
                let unknown = set(&mut flags, key, value, false).with_context(|| key.to_owned())?;
                warnings.extend(unknown.map(|nearest| unknown_key(key, nearest)));
                continue;
            }
        };
        for (inner, value) in entries(value).with_context(|| key.to_owned())? {
            let (path, is_security) = (format!("{key}.{inner}"), key.ends_with("-transport-security"));
            let unknown = set(&mut flags, &section(inner), value, is_security).with_context(|| path.clone())?;
            warnings.extend(unknown.map(|nearest| unknown_key(&path, nearest)));
        }
    }
    if flags.is_set("listen-client-urls") && !flags.is_set("advertise-client-urls") {
        // etcd refuses this only on the command line.
        warnings.push(format!("advertise-client-urls is not set, so the member list shows {CLIENT_URL}: set it"));
        set(&mut flags, "advertise-client-urls", &Node::Scalar(CLIENT_URL.into()), false)?;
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
fn set(flags: &mut Flags, name: &str, value: &Node, is_security: bool) -> anyhow::Result<Option<&'static str>> {
    // The client section shares its schema with the peers', but clients' addresses are never checked.
    if name == "skip-client-san-verification" {
        return Ok(None);
    }
    let Some(flag) = catalog::find(name) else {
        let is_off = matches!(value, Node::Null) || matches!(value.as_scalar(), Some("" | "false"));
        ensure!(
            is_off || !(is_security || resembles_security(name)),
            "unknown key, which may be a security setting: remove it, or correct it; the nearest known flag is --{}",
            catalog::nearest(name)
        );
        return Ok(Some(catalog::nearest(name)));
    };
    let text = match value {
        Node::Null => return Ok(None),
        Node::Scalar(text) if text.is_empty() => return Ok(None),
        // etcd decodes a bare number as nanoseconds.
        Node::Scalar(text) if flag.kind == Kind::Duration && text.parse::<u64>().is_ok() => format!("{text}ns"),
        Node::Scalar(text) => text.to_string(),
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

fn resembles_security(name: &str) -> bool {
    const WORDS: [&str; 11] =
        ["auth", "ca", "cert", "cipher", "cors", "crl", "key", "security", "tls", "transport", "whitelist"];
    let name = name.to_ascii_lowercase().replace('_', "-");
    let is_near = |flag: catalog::Flag| flag.group == Group::Security && strsim::levenshtein(flag.name, &name) <= 2;
    name.len() > 64
        || name.split('-').any(|word| WORDS.contains(&word))
        || catalog::find(catalog::nearest(&name)).is_some_and(is_near)
}

/// Scalars keep their spelling, so that a member named `007` is not read as 7. Clones are shallow, which keeps nested
/// aliases from multiplying.
#[derive(Clone)]
enum Node {
    Null,
    Scalar(Rc<str>),
    List(Rc<[Node]>),
    /// Keys and values, alternating.
    Map(Rc<[Node]>),
}

impl Node {
    fn as_scalar(&self) -> Option<&str> {
        match self {
            Self::Scalar(text) => Some(text),
            _ => None,
        }
    }
}

fn entries(node: &Node) -> anyhow::Result<Vec<(&str, &Node)>> {
    let items = match node {
        Node::Null => return Ok(vec![]),
        Node::Map(items) => items,
        _ => bail!("is not a mapping: write one `key: value` per line"),
    };
    let mut seen = BTreeSet::new();
    let entries = items.as_chunks().0.iter().map(|[key, value]| {
        let key = key.as_scalar().context("has a key that is not a name: write one `key: value` per line")?;
        ensure!(seen.insert(key), "{key} is given twice: keep one of them");
        Ok((key, value))
    });
    entries.collect()
}

fn document(text: &str) -> anyhow::Result<Node> {
    let mut parser = Parser::new_from_str(text);
    let mut anchors = HashMap::new();
    // The collections that are open, each with its anchor. The outermost holds the documents.
    let mut open: Vec<(usize, Vec<Node>)> = vec![(0, vec![])];
    loop {
        let (event, _) = parser.next_token().map_err(|e| anyhow!("is not valid YAML: {e}"))?;
        let (anchor, node) = match event {
            Event::StreamEnd => break,
            Event::Scalar(text, TScalarStyle::Plain, anchor, _) if is_null(&text) => (anchor, Node::Null),
            Event::Scalar(text, _, anchor, _) => (anchor, Node::Scalar(text.into())),
            Event::Alias(anchor) => {
                let (node, nested): &(Node, bool) = anchors.get(&anchor).context("has an alias inside its anchor")?;
                // Without this, a chain of aliases would get around the limit on depth.
                ensure!(!nested || open.len() == 2, "has an alias of a section inside a section: write the value out");
                (0, node.clone())
            }
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                ensure!(open.len() <= DEPTH_MAX, "is nested more than {DEPTH_MAX} levels deep: name etcd's YAML file");
                open.push((anchor, vec![]));
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let (anchor, items) = open.pop().context("is not valid YAML")?;
                (anchor, if event == Event::MappingEnd { Node::Map(items.into()) } else { Node::List(items.into()) })
            }
            _ => continue,
        };
        if anchor != 0 {
            let nested = match &node {
                Node::List(items) | Node::Map(items) => items.iter().any(|i| matches!(i, Node::List(_) | Node::Map(_))),
                _ => false,
            };
            anchors.insert(anchor, (node.clone(), nested));
        }
        open.last_mut().context("is not valid YAML")?.1.push(node);
    }
    let mut documents = open.into_iter().flat_map(|(_, nodes)| nodes).filter(|node| !matches!(node, Node::Null));
    let first = documents.next().unwrap_or(Node::Null);
    ensure!(documents.next().is_none(), "has several YAML documents: keep one");
    Ok(first)
}

fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}
