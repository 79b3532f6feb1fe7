//! YAML as etcd's parser reads it: version 1.1, with merge keys, and keys in any case.

use anyhow::{Context, anyhow, bail, ensure};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use yaml_rust2::parser::{Event, Parser};
use yaml_rust2::scanner::{ScanError, TScalarStyle};

/// The deepest setting is a list in a section of `discovery-config`.
const DEPTH_MAX: usize = 6;
/// Each tab that the parser stumbles over costs a pass over the file. etcd has fewer settings than this.
const TABS_MAX: usize = 256;
/// Each merge copies the keys of a mapping.
const MERGED_KEYS_MAX: usize = 1 << 16;
const MERGE_KEY: &str = "<<";

/// Scalars keep their spelling, so that a member named `007` is not read as 7. Clones are shallow, which keeps nested
/// aliases from multiplying.
#[derive(Clone)]
pub enum Node {
    Null,
    Scalar(Rc<str>),
    List(Rc<[Node]>),
    /// Keys and values, alternating.
    Map(Rc<[Node]>),
}

impl Node {
    pub fn as_scalar(&self) -> Option<&str> {
        match self {
            Self::Scalar(text) => Some(text),
            _ => None,
        }
    }
}

/// The keys of a mapping, in lower case, with their values.
pub fn entries(node: &Node) -> anyhow::Result<Vec<(String, &Node)>> {
    let items = match node {
        Node::Null => return Ok(vec![]),
        Node::Map(items) => items,
        _ => bail!("is not a mapping: write one `key: value` per line"),
    };
    let mut seen = BTreeSet::new();
    let entries = items.as_chunks().0.iter().map(|[key, value]| {
        let key = key.as_scalar().context("has a key that is not a name: write one `key: value` per line")?;
        let key = key.to_lowercase();
        ensure!(seen.insert(key.clone()), "{key} is given twice: keep one of them");
        Ok((key, value))
    });
    entries.collect()
}

/// Resolves the merge key among the `items` of a mapping. As in etcd, merged keys replace those written above the merge key and
/// yield to those below it, and the first of several merged mappings wins.
fn merged(items: Vec<Node>, budget: &mut usize) -> anyhow::Result<Vec<Node>> {
    let pairs = items.as_chunks::<2>().0;
    if !pairs.iter().any(|[key, _]| key.as_scalar() == Some(MERGE_KEY)) {
        return Ok(items);
    }

    let mut result = BTreeMap::new();
    let mut written = BTreeSet::new();
    for pair @ [key, value] in pairs {
        let name = key.as_scalar();
        if name != Some(MERGE_KEY) {
            ensure!(written.insert(name), "{} is given twice: keep one", name.unwrap_or("a key"));
            result.insert(name, pair);
            continue;
        }

        let sources = match value {
            Node::List(sources) => &sources[..],
            source => std::slice::from_ref(source),
        };
        for source in sources.iter().rev() {
            let Node::Map(source) = source else { bail!("{MERGE_KEY} takes a mapping or a list of mappings") };
            *budget = budget.checked_sub(1 + source.len() / 2).context("merges too many keys: write the values out")?;
            result.extend(source.as_chunks::<2>().0.iter().map(|pair| (pair[0].as_scalar(), pair)));
        }
    }

    Ok(result.into_values().flatten().cloned().collect())
}

/// Parses a file of at most one document.
pub fn document(text: &str) -> anyhow::Result<Node> {
    let mut text = text.to_owned();
    for _ in 0..TABS_MAX {
        match tree(&text) {
            Err(error) => match error.downcast_ref().and_then(|error| tab_before(&text, error)) {
                Some(at) => text.replace_range(at..=at, " "),
                None => {
                    return Err(error
                        .downcast::<ScanError>()
                        .map_or_else(|e| e, |e| anyhow!("is not valid YAML: {e}")));
                }
            },
            tree => return tree,
        }
    }
    bail!("has more than {TABS_MAX} tabs after a colon: use spaces")
}

/// The offset of a tab between a colon and the place of `error`. YAML allows it, and the parser does not.
fn tab_before(text: &str, error: &ScanError) -> Option<usize> {
    let start: usize = text.split_inclusive('\n').take(error.marker().line().checked_sub(1)?).map(str::len).sum();
    let (column, _) = text[start..].char_indices().nth(error.marker().col())?;
    let before = text[..start + column].strip_suffix('\t')?.trim_end_matches('\t');
    before.ends_with(':').then_some(before.len())
}

/// A list or mapping whose end has not been read yet.
#[derive(Default)]
struct OpenCollection {
    /// 0 without an anchor.
    anchor: usize,
    items: Vec<Node>,
    /// The depth of its deepest item.
    depth: usize,
}

fn tree(text: &str) -> anyhow::Result<Node> {
    let mut merge_budget = MERGED_KEYS_MAX;
    let mut parser = Parser::new_from_str(text);
    let mut anchors = HashMap::new();
    // The outermost collection holds the documents.
    let mut open = vec![OpenCollection::default()];

    loop {
        let (event, _) = parser.next_token()?;
        let (anchor, node, depth) = match event {
            Event::StreamEnd => break,
            Event::Scalar(text, TScalarStyle::Plain, anchor, _) if is_null(&text) => (anchor, Node::Null, 0),
            Event::Scalar(text, _, anchor, _) => (anchor, Node::Scalar(text.into()), 0),
            Event::Alias(anchor) => {
                let (node, depth): &(Node, usize) = anchors.get(&anchor).context("has an alias inside its anchor")?;
                // Without this, a chain of aliases would get around the limit on depth.
                ensure!(open.len() + depth <= DEPTH_MAX + 1, "has an alias that nests too deeply: write the value out");
                (0, node.clone(), *depth)
            }
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                ensure!(open.len() <= DEPTH_MAX, "is nested more than {DEPTH_MAX} levels deep: name etcd's YAML file");
                open.push(OpenCollection { anchor, ..OpenCollection::default() });
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let OpenCollection { anchor, items, depth } = open.pop().context("is not valid YAML")?;
                match event {
                    Event::MappingEnd => (anchor, Node::Map(merged(items, &mut merge_budget)?.into()), depth + 1),
                    _ => (anchor, Node::List(items.into()), depth + 1),
                }
            }
            _ => continue,
        };

        if anchor != 0 {
            anchors.insert(anchor, (node.clone(), depth));
        }
        let parent = open.last_mut().context("is not valid YAML")?;
        parent.items.push(node);
        parent.depth = parent.depth.max(depth);
    }

    let mut documents = open.into_iter().flat_map(|root| root.items).filter(|node| !matches!(node, Node::Null));
    let first = documents.next().unwrap_or(Node::Null);
    ensure!(documents.next().is_none(), "has several YAML documents: keep one");
    Ok(first)
}

fn is_null(text: &str) -> bool {
    matches!(text, "" | "~" | "null" | "Null" | "NULL")
}

/// A plain scalar as a whole number: with underscores, a base prefix, a leading 0 for octal, or as a float.
pub fn integer(text: &str) -> Option<i128> {
    let plain = text.strip_prefix('_').is_none().then(|| text.replace('_', "").to_ascii_lowercase())?;
    let (sign, digits) = plain.strip_prefix('-').map_or((1, plain.strip_prefix('+').unwrap_or(&plain)), |d| (-1, d));
    let prefixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
    let in_base = |(prefix, radix): (&str, u32)| u64::from_str_radix(digits.strip_prefix(prefix)?, radix).ok();
    match prefixes.into_iter().find_map(in_base) {
        Some(number) => Some(sign * i128::from(number)),
        None => crate::config::values::integer(&plain.parse::<f64>().ok()?.into()).map(i128::from),
    }
}
