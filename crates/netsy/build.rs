//! Records the commit that is being built. No other crate reads it, so a new commit recompiles only this one.

use std::path::Path;
use std::process::Command;

/// Names the commit of sources that are not a git checkout, as in an image's build.
const OVERRIDE: &str = "SOURCE_COMMIT";
const DIGITS: usize = 12;

fn main() {
    println!("cargo::rerun-if-env-changed={OVERRIDE}");
    let given = std::env::var(OVERRIDE).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty());
    let mut commit = given.or_else(checked_out).unwrap_or_default();
    if !commit.chars().all(|c| c.is_ascii_hexdigit()) {
        println!("cargo::warning={OVERRIDE} {commit:?} is ignored: set it to the output of `git rev-parse HEAD`");
        commit.clear();
    }
    commit.truncate(DIGITS);
    let suffix = if commit.is_empty() { String::new() } else { format!(" ({commit})") };
    // `cargo run` passes these on to the binary, which would warn about unknown NETSY_* variables.
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
    println!("cargo::rustc-env=BUILD_VERSION={}{suffix}", env!("CARGO_PKG_VERSION"));
}

/// The commit of this checkout. Tells cargo which files change with it.
fn checked_out() -> Option<String> {
    // Otherwise the sources are a copy inside another project's repository.
    git(&["rev-parse", "--show-prefix"]).filter(|prefix| prefix == "crates/netsy/")?;
    let head = git(&["rev-parse", "--git-path", "HEAD"])?;
    println!("cargo::rerun-if-changed={head}");
    if let Some(branch) = git(&["symbolic-ref", "--quiet", "HEAD"]) {
        let reftable = git(&["rev-parse", "--git-path", "reftable"]).filter(|path| Path::new(path).exists());
        let reference = reftable.or_else(|| git(&["rev-parse", "--git-path", &branch]))?;
        // A packed branch has no file until its next commit, and a missing file would make every build run this again.
        let watched = Path::new(&reference).ancestors().find(|path| path.exists())?;
        println!("cargo::rerun-if-changed={}", watched.display());
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
