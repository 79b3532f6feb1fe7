//! Checks docs/reference/logs.md against the sources: every logged event has a name, and the page documents it.
//! Each warning and error is a single event or belongs to a condition.

use proc_macro2::{Group, TokenStream, TokenTree};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const LEVELS: [&str; 3] = ["info", "warn", "error"];
/// Field names that a JSON log line already uses.
const RESERVED_FIELDS: [&str; 6] = ["timestamp", "level", "target", "message", "span", "spans"];

/// One invocation of a logging macro.
#[derive(Debug)]
struct Call {
    location: String,
    level: String,
    event: Option<String>,
    fields: BTreeSet<String>,
    message: String,
}

/// Finds all logging calls, including those inside other macros. Skips test modules.
fn collect_calls(tokens: TokenStream, file: &str, calls: &mut Vec<Call>) {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    let mut at = 0;
    while let Some(token) = tokens.get(at) {
        let next = |n: usize| tokens.get(at + n);
        let begins_test_module = is(Some(token), "#")
            && next(1).is_some_and(|t| t.to_string().replace(' ', "") == "[cfg(test)]")
            && is(next(2), "mod");
        if begins_test_module {
            at += 5;
            continue;
        }

        if let TokenTree::Ident(name) = token
            && is(next(1), "!")
            && let Some(TokenTree::Group(args)) = next(2)
        {
            let location = format!("{file}:{}", name.span().start().line);
            let name = name.to_string();
            // `event!` takes its level as an argument, so it is collected explicitly or it would escape the check.
            if LEVELS.contains(&name.as_str()) || name == "event" {
                calls.push(call(args, name, location));
            }
        }

        if let TokenTree::Group(group) = token {
            collect_calls(group.stream(), file, calls);
        }
        at += 1;
    }
}

fn is(token: Option<&TokenTree>, text: &str) -> bool {
    token.is_some_and(|token| !matches!(token, TokenTree::Group(_)) && token.to_string() == text)
}

fn call(args: &Group, level: String, location: String) -> Call {
    let mut call = Call { location, level, event: None, fields: BTreeSet::new(), message: String::new() };
    let args: Vec<TokenTree> = args.stream().into_iter().collect();
    for arg in args.split(|token| is(Some(token), ",")) {
        let arg = if is(arg.first(), "%") || is(arg.first(), "?") { &arg[1..] } else { arg };
        match arg {
            [TokenTree::Literal(text), ..] => {
                call.message = text.to_string();
                break; // The rest are format arguments.
            }
            [TokenTree::Ident(name), assign, TokenTree::Literal(value)] if name == "event" && is(Some(assign), "=") => {
                call.event = Some(value.to_string().trim_matches('"').to_owned());
            }
            [TokenTree::Ident(_), colon, ..] if is(Some(colon), ":") => {} // `target: "…"` and the like.
            [] => {}
            [field, ..] => {
                call.fields.insert(field.to_string());
            }
        }
    }
    call
}

/// One row of the page: an event's levels and fields.
type Row = (BTreeSet<String>, BTreeSet<String>);

fn rows(page: &str, conditions: &[&str], problems: &mut Vec<String>) -> BTreeMap<String, Row> {
    let mut rows = BTreeMap::new();
    for line in page.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let [event, levels, condition, fields, meaning, to_do] = cells[..] else {
            problems.push(format!("the page has a row of {} cells: {line}", cells.len()));
            continue;
        };
        if meaning.is_empty() || to_do.is_empty() {
            problems.push(format!("the page does not say what {event} means and what to do"));
        }
        let plain = |text: &str| text.trim().replace('`', "");
        let set = |cell: &str| cell.split(',').map(plain).filter(|one| !one.is_empty()).collect();
        problems.extend(condition_fault(&plain(event), levels, condition, conditions));
        if rows.insert(plain(event), (set(levels), set(fields))).is_some() {
            problems.push(format!("the page has {event} twice"));
        }
    }
    rows
}

/// What is wrong with an event's `cell` in the column "condition", where `conditions` has every known name.
fn condition_fault(event: &str, levels: &str, cell: &str, conditions: &[&str]) -> Option<String> {
    match cell {
        "" if levels == "info" => None,
        "single" => None,
        "" => Some(format!("{event} is a warning or an error: name its condition, or mark it as single")),
        _ => {
            let mut names = cell.split(',').map(|name| name.trim().trim_matches('`'));
            let unknown = names.find(|name| !conditions.contains(name))?;
            Some(format!("{event} names the unknown condition {unknown}"))
        }
    }
}

/// Returns the problems with the events in `sources`, given as (file name, text), and with their documentation.
fn faults(sources: &[(String, String)], page: &str, conditions: &[&str]) -> Vec<String> {
    let mut problems = vec![];
    let mut calls = vec![];
    for (file, text) in sources {
        match text.parse::<TokenStream>() {
            Ok(tokens) => collect_calls(tokens, file, &mut calls),
            Err(error) => problems.push(format!("{file}: {error}")),
        }
    }

    let mut events: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    for call in &calls {
        let location = &call.location;
        if call.level == "event" {
            problems.push(format!("{location}: event! hides its level: write info!, warn! or error!"));
        }
        for field in call.fields.iter().filter(|field| RESERVED_FIELDS.contains(&field.as_str())) {
            problems.push(format!("{location}: the field {field} has another meaning in JSON"));
        }
        match call.event.as_deref() {
            Some(name) if !name.is_empty() && name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_') => {
                events.entry(name).or_default().push(call);
            }
            Some(name) => problems.push(format!("{location}: {name:?} is not made of small letters and _")),
            None => problems
                .push(format!("{location}: no name: begin with event = \"…\", and add it to docs/reference/logs.md")),
        }
    }

    let rows = rows(page, conditions, &mut problems);
    for (name, calls) in &events {
        let first = calls[0];
        for other in calls.iter().filter(|call| (&call.message, &call.fields) != (&first.message, &first.fields)) {
            problems.push(format!("{name} has two texts, or other fields: {} and {}", first.location, other.location));
        }
        let levels: BTreeSet<String> = calls.iter().map(|call| call.level.clone()).collect();
        if rows.get(*name) != Some(&(levels.clone(), first.fields.clone())) {
            let fields = first.fields.iter().map(|field| format!("`{field}`")).collect::<Vec<_>>().join(", ");
            let levels = levels.into_iter().collect::<Vec<_>>().join(", ");
            let row = format!("| `{name}` | {levels} | … | {fields} | … | … |");
            problems.push(format!("{}: the page should say: {row}", first.location));
        }
    }

    for name in rows.keys().filter(|name| !events.contains_key(name.as_str())) {
        problems.push(format!("{name} is on the page, and nothing logs it"));
    }

    problems
}

fn read(directory: &Path, sources: &mut Vec<(String, String)>) {
    let entries = std::fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    for path in entries.map(|entry| entry.expect("an entry").path()) {
        if path.is_dir() {
            read(&path, sources);
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            sources.push((path.display().to_string(), std::fs::read_to_string(&path).expect("a source")));
        }
    }
}

#[test]
fn every_event_is_named_and_documented() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("a folder of crates");
    let mut sources = vec![];
    for one in std::fs::read_dir(crates).expect("crates") {
        read(&one.expect("a crate").path().join("src"), &mut sources);
    }
    let page = std::fs::read_to_string(crates.join("../docs/reference/logs.md")).expect("the page");

    // A test of netsy-node keeps these headings equal to its table of conditions.
    let runbooks = std::fs::read_to_string(crates.join("../docs/reference/conditions.md")).expect("the page");
    let conditions: Vec<&str> = runbooks.lines().filter_map(|line| line.strip_prefix("#### ")).collect();

    let problems = faults(&sources, &page, &conditions);
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn the_check_finds_every_kind_of_problem() {
    let faults =
        |source: &str, page: &str| faults(&[("a.rs".to_owned(), source.to_owned())], page, &["c", "d"]).join("\n");

    let good = r#"fn f() { select! { _ = x => tracing::warn!(event = "b_c", %why, n = a.f(1, 2), "t {}", y) } }"#;
    let page = "| event | level |\n|---|---|\n| `b_c` | warn | `c`, `d` | `n`, `why` | it is | do |\n";
    assert_eq!(faults(good, page), "");

    let and = |more: &str| format!("{good}\n{more}");
    for (source, page, known) in [
        (and(""), "", "a.rs:1: the page should say: | `b_c` | warn | … | `n`, `why` | … | … |"),
        (and(""), "| `b_c` | info | | `n`, `why` | it is | do |", "the page should say"),
        (and(""), "| `b_c` | warn | single | `n` | it is | do |", "the page should say"),
        (and(""), "| `b_c` | warn | single | `n`, `why` | it is | |", "what to do"),
        (and(""), "| `b_c` | warn | | `n`, `why` | it is | do |", "name its condition"),
        (and(""), "| `b_c` | warn | `c`, `e` | `n`, `why` | it is | do |", "the unknown condition e"),
        (String::new(), page, "b_c is on the page, and nothing logs it"),
        (and(r#"fn g() { info!("t") }"#), page, "a.rs:2: no name"),
        (and(r#"fn g() { m!({ error!(%why, "t") }) }"#), page, "a.rs:2: no name"),
        (and(r#"fn g() { event!(Level::INFO, "t") }"#), page, "a.rs:2: event! hides its level"),
        (and(&good.replace("t {}", "u {}")), page, "b_c has two texts"),
        (and(&good.replace("%why, ", "")), page, "b_c has two texts"),
        (good.replace("b_c", "b c"), "", "is not made of"),
        (good.replace("%why", "%target"), page, "the field target has another meaning"),
    ] {
        let found = faults(&source, page);
        assert!(found.contains(known), "{source}\n{page}\n{found}");
    }

    // Comments, strings, tests and debug lines are not events.
    let none = r#"
        // info!("t")
        const T: &str = "warn!(1)";
        fn f() { debug!("t") }
        #[cfg(test)]
        mod tests { fn f() { info!("t") } }
    "#;
    assert_eq!(faults(none, ""), "");
}
