//! Checks that no import cycle runs between the crate's modules.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The modules that each module imports.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// The code of a file or directory, without comments. Unit tests open whole databases, so they are left out too.
fn code(path: &Path) -> String {
    if path.ends_with("tests.rs") {
        return String::new();
    }
    if let Ok(entries) = fs::read_dir(path) {
        return entries.map(|entry| code(&entry.expect("a directory entry").path())).collect();
    }
    let text = fs::read_to_string(path).expect("a source file");
    let lines = text.split("mod tests {").next().unwrap_or_default().lines();
    lines.filter(|line| !line.trim_start().starts_with("//")).flat_map(|line| [line, "\n"]).collect()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// The names in the crate root that `code` refers to.
fn imports(code: &str) -> impl Iterator<Item = &str> {
    code.split("crate::").skip(1).flat_map(|path| {
        let paths = path.strip_prefix('{').and_then(|group| group.split(';').next());
        let count = if paths.is_some() { usize::MAX } else { 1 };
        words(paths.unwrap_or(path)).take(count)
    })
}

/// The modules that are in a cycle or import one.
fn cyclic(mut graph: Graph) -> Graph {
    loop {
        let modules: BTreeSet<_> = graph.keys().cloned().collect();
        graph.retain(|module, imports| {
            imports.retain(|import| import != module && modules.contains(import));
            !imports.is_empty()
        });
        if graph.len() == modules.len() {
            return graph;
        }
    }
}

#[test]
fn modules_have_no_import_cycle() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let lib = code(&source.join("lib.rs"));
    let mut defined_in = BTreeMap::new();
    for export in lib.split("pub use ").skip(1) {
        let mut names = words(export.split(';').next().unwrap_or_default());
        let module = names.next().expect("a module");
        defined_in.extend(names.map(|name| (name, module)));
    }
    let mut graph = Graph::new();
    for entry in fs::read_dir(&source).expect("src") {
        let path = entry.expect("a directory entry").path();
        let module = path.file_stem().expect("a name").to_string_lossy().into_owned();
        let code = code(&path);
        let imported = imports(&code).map(|name| defined_in.get(name).copied().unwrap_or(name).to_owned());
        graph.entry(module).or_default().extend(imported);
    }
    assert!(graph["open"].contains("writer"), "imports are followed through re-exports");
    assert_eq!(cyclic(graph), Graph::new());
}

#[test]
fn a_cycle_is_found() {
    let codes = [("a", "use crate::{Error, b};"), ("b", "crate::a::f(c); crate::c::g();"), ("c", "")];
    let graph = codes.map(|(module, code)| (module.to_owned(), imports(code).map(str::to_owned).collect()));
    assert_eq!(cyclic(Graph::from(graph)).into_keys().collect::<Vec<_>>(), ["a", "b"]);
}
