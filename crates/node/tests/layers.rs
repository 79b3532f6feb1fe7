//! Checks that each module of the crate imports only those that precede it in the table in `src/lib.rs`.

use std::fs;
use std::path::{Path, PathBuf};

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(path)
}

fn layers() -> Vec<String> {
    let lib = fs::read_to_string(source("lib.rs")).expect("lib.rs");
    lib.lines().filter_map(|line| Some(line.strip_prefix("//! | `")?.split_once('`')?.0.to_owned())).collect()
}

fn rust_files(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| rust_files(&entry.expect("a directory entry").path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

/// The first segment of each path in `code` that leaves its top-level module. `depth` is that of the file's own module.
/// Unit tests start whole nodes, so they are exempt.
fn imports(code: &str, depth: usize) -> Vec<String> {
    let code = code.split("mod tests {").next().unwrap_or_default();
    let roots = ["crate::".to_owned(), "super::".repeat(depth)];
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let paths = lines.flat_map(|line| roots.iter().flat_map(move |root| line.split(root.as_str()).skip(1)));
    paths.map(|path| path.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()).collect()
}

#[test]
fn imports_run_one_way() {
    let layers = layers();
    let mut violations = Vec::new();
    for file in rust_files(&source("")) {
        let module = file.strip_prefix(source("")).expect("below src").with_extension("");
        let parts: Vec<_> = module.iter().filter_map(|part| part.to_str()).filter(|part| *part != "mod").collect();
        if parts == ["lib"] || parts == ["test_nodes"] || parts.ends_with(&["tests"]) {
            continue;
        }
        let layer = layers.iter().position(|layer| layer == parts[0]);
        let layer = layer.unwrap_or_else(|| panic!("add `{}` to the table in src/lib.rs", parts[0]));
        let imports = imports(&fs::read_to_string(&file).expect("a source file"), parts.len());
        let upward = imports.into_iter().filter(|import| !layers[..=layer].contains(import));
        violations.extend(upward.map(|import| format!("{} imports crate::{import}", module.display())));
    }
    assert!(violations.is_empty(), "imports of a later module or of a re-export: {violations:#?}");
}

#[test]
fn imports_are_found_in_every_form() {
    let code =
        "use crate::driver::Driver;\n// crate::api\nuse super::{a, b};\nlet x = super::super::read::f(crate::Node);";
    assert_eq!(imports(code, 2), ["driver", "Node", "read"]);
}
