//! Scans the nodes' logs for panics, halts, errors and warnings.

use anyhow::{Result, bail};
use netsy_harness::{Cluster, name};
use netsy_history::Bump;
use std::collections::BTreeMap;

/// How many kinds of line the summary shows. The rest are only counted.
const KINDS_MAX: usize = 12;

/// Messages that indicate a bug. A halting node may be killed before its last line, so its log event counts too.
const BUGS: [&str; 5] = ["panicked at", "halted: ", "event=halted", "committed_entries_lost", "fatal runtime error"];

fn bug_in(text: &str) -> Option<&str> {
    text.lines().find(|line| BUGS.iter().any(|message| line.contains(message)))
}

/// Fails on a panic or a halt, which no fault justifies.
pub fn no_panic(cluster: &Cluster) -> Result<()> {
    for (number, node) in cluster.nodes.iter().enumerate() {
        let text = text(node.process.log());
        if let Some(line) = bug_in(&text) {
            bail!("{}: {line}", name(number));
        }
    }
    Ok(())
}

/// The highest revision bump that any node has logged.
pub fn revision_bump(cluster: &Cluster) -> Option<Bump> {
    let parse = |line: &str| {
        let field = |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name)?.parse().ok());
        Some(Bump { from: field("from=")?, to: field("to=")? })
    };
    let logs: Vec<String> = cluster.nodes.iter().map(|node| text(node.process.log())).collect();
    let lines = logs.iter().flat_map(|log| log.lines()).filter(|line| line.contains("event=revision_bumped"));
    lines.filter_map(parse).max_by_key(|bump| bump.to)
}

/// Summarizes the errors and warnings by kind, with counts.
pub fn summarize(cluster: &Cluster) -> String {
    let mut kinds: BTreeMap<String, usize> = BTreeMap::new();
    for node in &cluster.nodes {
        for line in text(node.process.log()).lines() {
            if let Some(kind) = kind_of(line) {
                *kinds.entry(kind).or_default() += 1;
            }
        }
    }
    let mut kinds: Vec<(String, usize)> = kinds.into_iter().collect();
    // Errors before warnings, then the most frequent first.
    kinds.sort_by_key(|(kind, count)| (!kind.starts_with("ERROR"), std::cmp::Reverse(*count)));
    let more = kinds.len().saturating_sub(KINDS_MAX);
    let mut lines: String =
        kinds.iter().take(KINDS_MAX).map(|(kind, count)| format!("\n        {count} × {kind}")).collect();
    if more > 0 {
        lines += &format!("\n        and {more} kinds of lines more");
    }
    lines
}

/// The level and text of an error or a warning, with its numbers masked.
fn kind_of(line: &str) -> Option<String> {
    let at = ["ERROR", "WARN"].iter().filter_map(|level| line.find(level)).min()?;
    let mut kind: String = line[at..].chars().take(160).collect();
    kind = kind.chars().map(|c| if c.is_ascii_digit() { '#' } else { c }).collect();
    while kind.contains("##") {
        kind = kind.replace("##", "#");
    }
    Some(kind)
}

fn text(log: &std::path::Path) -> String {
    String::from_utf8_lossy(&std::fs::read(log).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::{bug_in, kind_of};

    #[test]
    fn a_halt_is_detected_before_the_process_exits() {
        let halted = "2026-01-01T00:00:02Z ERROR netsy_node::driver: halted why=two entries 7 event=halted";
        assert_eq!(bug_in(&format!("one\n{halted}\ntwo")), Some(halted));
        assert_eq!(bug_in("2026-01-01T00:00:02Z  WARN netsy_node: no quorum term=3 event=quorum_lost"), None);
    }

    #[test]
    fn lines_that_differ_only_in_numbers_are_grouped() {
        let a = kind_of("2026-01-01T00:00:01Z  WARN netsy_node: no quorum term=12");
        assert_eq!(a, kind_of("2026-01-01T00:00:02Z  WARN netsy_node: no quorum term=3"));
        assert_eq!(a.as_deref(), Some("WARN netsy_node: no quorum term=#"));
        assert_eq!(kind_of("2026-01-01T00:00:02Z  INFO netsy_node: fine"), None);
    }
}
