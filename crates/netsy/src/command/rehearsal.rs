//! The rehearsal of a start, as far as `netsy server`, `netsy etcd` and `netsy config check` share it.

use crate::traces;
use anyhow::ensure;
use netsy_node::{Depth, NextStart, SettingsReader, StepFailure};
use std::path::PathBuf;
use std::sync::Arc;

/// Lets a running node `read` its settings again. `None` if one of their `files` is a pipe, which can be read only once.
pub fn settings_reader(
    files: impl IntoIterator<Item = PathBuf>,
    read: impl Fn() -> anyhow::Result<NextStart> + Send + Sync + 'static,
) -> Option<SettingsReader> {
    let is_pipe = |path: PathBuf| path.exists() && !path.is_file();
    if files.into_iter().chain(traces::tls_files()).any(is_pipe) {
        return None;
    }

    let read_all = move || {
        traces::check()?;
        read()
    };
    Some(Arc::new(move || read_all().map_err(|error| format!("{error:#}").into())))
}

/// Rehearses the `next` start outside a node, and fails with every failure. Must not be called within a runtime.
pub fn check(next: &NextStart, depth: Depth) -> anyhow::Result<()> {
    let failures = super::runtime::block_on(netsy_node::check_start(next, depth))?;

    let describe =
        |failure: &StepFailure| format!("a start would fail at the {}: {}", failure.step.name(), failure.error);
    ensure!(failures.is_empty(), "{}", failures.iter().map(describe).collect::<Vec<_>>().join("; "));
    Ok(())
}
