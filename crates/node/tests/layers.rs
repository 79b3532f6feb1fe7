//! Checks that each module of these crates imports only those in its row, or above it, of the table in the crate's root.

use std::fs;
use std::path::{Path, PathBuf};

/// The files that have the tables, below `crates`.
const ROOTS: [&str; 7] = [
    "objects/src/lib.rs",
    "bucket/src/lib.rs",
    "etcd-files/src/lib.rs",
    "backup/src/lib.rs",
    "undo/src/lib.rs",
    "node/src/lib.rs",
    "netsy/src/main.rs",
];

/// The modules of each row.
fn layers(root: &str) -> Vec<Vec<&str>> {
    let cells = root.lines().filter_map(|line| Some(line.strip_prefix("//! | `")?.split_once("` |")?.0));
    cells.map(|cell| cell.split("`, `").collect()).collect()
}

fn rust_files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| rust_files(&entry.expect("a directory entry").path())).collect(),
        Err(_) if path.extension().is_some_and(|extension| extension == "rs") => vec![path.to_owned()],
        Err(_) => vec![],
    }
}

/// The first segment of each path in `code` that leaves its top-level module. `depth` is that of the file's own module.
/// Unit tests start whole nodes, so they are exempt.
fn imports(code: &str, depth: usize) -> Vec<String> {
    let code = code.split("mod tests {").next().unwrap_or_default();
    let roots = ["crate::".to_owned(), "super::".repeat(depth)];
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let paths = lines.flat_map(|line| roots.iter().flat_map(move |root| line.split(root.as_str()).skip(1)));

    let listed = paths.flat_map(|path| match path.strip_prefix('{') {
        Some(list) => list.split(", ").collect(),
        None => vec![path],
    });
    listed.map(|path| path.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()).collect()
}

fn violations(root: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(root);
    let source = path.parent().expect("a directory");
    let table = fs::read_to_string(&path).expect("a crate's root");
    let layers = layers(&table);

    let mut violations = Vec::new();
    for file in rust_files(source) {
        let module = file.strip_prefix(source).expect("below src").with_extension("");
        let parts: Vec<_> = module.iter().filter_map(|part| part.to_str()).filter(|part| *part != "mod").collect();
        if matches!(parts[..], ["lib" | "main" | "test_nodes"]) || parts.contains(&"tests") {
            continue;
        }

        let row = layers.iter().position(|row| row.contains(&parts[0]));
        let row = row.unwrap_or_else(|| panic!("add `{}` to the table in {root}", parts[0]));
        let allowed = layers[..=row].concat();

        let imports = imports(&fs::read_to_string(&file).expect("a source file"), parts.len());
        let upward = imports.into_iter().filter(|import| !allowed.contains(&import.as_str()));
        violations.extend(upward.map(|import| format!("{root}: {} imports crate::{import}", module.display())));
    }
    violations
}

#[test]
fn imports_run_one_way() {
    let violations: Vec<_> = ROOTS.into_iter().flat_map(violations).collect();
    assert!(violations.is_empty(), "imports of a later module or of a re-export: {violations:#?}");
}

#[test]
fn imports_are_found_in_every_form() {
    let code = "use crate::driver::Driver;\n// crate::api\nuse super::{a, b};\nuse crate::{host, log};\n\
                let x = super::super::read::f(crate::Node);";
    assert_eq!(imports(code, 2), ["driver", "host", "log", "Node", "read"]);
}
