//! Reports that a node leaves in its data directory. Status and metrics report each one until an operator deletes it.

use crate::host::{Host, blocking};
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
const SUFFIX: &str = ".txt";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A kind of report, by the start of its file names.
#[derive(Clone, Copy)]
pub(crate) struct ReportFiles(pub(crate) &'static str);

/// The file names of the reports of one kind.
pub(crate) type ReportNames = Arc<Mutex<Vec<String>>>;

impl ReportFiles {
    pub(crate) fn path(self, directory: &Path, id: impl std::fmt::Display) -> PathBuf {
        directory.join(format!("{}{id}{SUFFIX}", self.0))
    }

    /// Keeps the returned names current until none is left. A new report always restarts the node, and this task with it.
    pub(crate) fn watch(self, host: &Arc<Host>, directory: PathBuf) -> ReportNames {
        let names = ReportNames::default();
        let watched = host.clone();
        let published = names.clone();
        host.spawn("report files", async move {
            while !watched.is_ended() {
                let directory = directory.clone();
                match off_runtime(move || self.list(&directory)).await {
                    Ok(reports) if reports.is_empty() => return published.lock().clear(),
                    Ok(reports) => *published.lock() = reports,
                    Err(error) => tracing::debug!(%error, "reports could not be listed; retrying"),
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        names
    }

    fn list(self, directory: &Path) -> io::Result<Vec<String>> {
        let mut reports = Vec::new();
        for file in std::fs::read_dir(directory)? {
            let name = file?.file_name().to_string_lossy().escape_debug().to_string();
            if name.starts_with(self.0) && name.ends_with(SUFFIX) {
                reports.push(name);
            }
        }
        reports.sort();
        Ok(reports)
    }
}

/// Writes a report durably.
pub(crate) async fn write(path: PathBuf, text: String) -> io::Result<()> {
    off_runtime(move || {
        let mut file = File::create(&path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        path.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    })
    .await
}

async fn off_runtime<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    blocking(work).await.map_err(io::Error::other)?
}
