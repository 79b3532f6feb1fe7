//! Detects the loss of committed data: from the bucket (`check`, `repair`, `last_stop`) and from the replicated log
//! (`lost_commits`).

pub(crate) mod check;
pub(crate) mod last_stop;
pub(crate) mod lost_commits;
pub(crate) mod repair;

use crate::node::{Inner, Node};
use netsy_objects::snapshot::HistoryStart;

/// What a node knows about damage to the bucket and about lost commits.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ArchiveStatus {
    /// The missing or damaged object that is not repaired yet. Only the Primary reports it.
    pub damage: Option<String>,
    /// The oldest restorable state. Only the Primary reports it, after its first check.
    pub history_start: Option<HistoryStart>,
    /// Bucket checks that found no damage.
    pub checks_intact: u64,
    /// Bucket checks that found damage.
    pub checks_damaged: u64,
    /// Bucket checks that could not be completed.
    pub checks_failed: u64,
    /// Times that damage was found and a later check passed.
    pub repairs: u64,
    /// File names of the lost-commit reports in the data directory.
    pub lost_commit_reports: Vec<String>,
}

impl ArchiveStatus {
    /// One sentence for each problem that needs an operator's attention.
    pub fn trouble(&self) -> Vec<String> {
        let damage = self.damage.iter().map(|damage| {
            format!("the bucket is damaged and not repaired yet, so keep all data directories: {damage}")
        });
        let lost = self.lost_commit_reports.iter().map(|name| {
            format!(
                "the cluster lost committed writes, and this node quarantined its copy: read {name} in its data \
                 directory, then delete that file"
            )
        });
        damage.chain(lost).collect()
    }
}

/// The state of this module in a running node.
#[derive(Default)]
pub(crate) struct Archive {
    status: parking_lot::Mutex<ArchiveStatus>,
    /// Locked for a whole check and its repair.
    auditor: tokio::sync::Mutex<netsy_objects::snapshot::Auditor>,
    commit_mark: parking_lot::Mutex<Option<netsy_localdb::CommitMark>>,
}

impl Node {
    /// The results of bucket checks, and reports of lost commits. Does no I/O.
    pub fn archive_status(&self) -> ArchiveStatus {
        self.0.archive_status()
    }
}

impl Inner {
    pub(crate) fn archive_status(&self) -> ArchiveStatus {
        let mut status = self.driver.archive.status.lock().clone();
        if !self.leads() {
            (status.damage, status.history_start) = (None, None);
        }
        status
    }
}
