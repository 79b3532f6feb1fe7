//! Finds damage to the local database that no request has met yet, and recovers from it. See docs/reference/integrity.md.
//!
//! `scrub` reads cold rows, `compare` checks the state digest against other sources, and `snapshot_check` does so before a
//! snapshot is published. Damage from any source is recorded by `localdb`; `lifecycle::start::damaged` decides what follows.

mod bucket_digest;
mod compare;
pub(crate) mod digest;
mod last_scan;
mod pace;
mod scrub;
pub(crate) mod snapshot_check;
#[cfg(test)]
mod tests;

use crate::apply::AppliedState;
use crate::apply::store::Generation;
use crate::cluster::peers::PeerLinks;
use crate::driver::Driver;
use crate::host::Host;
use crate::host::report_files::{ReportFiles, ReportNames};
use crate::log::LocalLog;
use crate::telemetry::conditions::{Found, Kind, Occurrence};
use crate::write::LogThread;
use last_scan::LastScan;
use netsy_api::ids::NodeId;
use netsy_bucket::log::ObjectLog;
use netsy_localdb::DigestPoint;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

pub(crate) const DAMAGE_REPORTS: ReportFiles = ReportFiles("damaged-");
/// Outlives the node, which a rebuild replaces.
pub(crate) static REBUILDS: AtomicU64 = AtomicU64::new(0);

/// What a node knows about the integrity of its local database.
#[derive(Clone, Debug, Default)]
pub struct IntegrityStatus {
    /// File names of the damage reports in the data directory.
    pub damage_reports: Vec<String>,
    /// Damaged databases that this process has quarantined.
    pub rebuilds: u64,
    /// The differing digests, while no majority shows which is right.
    pub mismatch: Option<String>,
    /// Comparisons that confirmed this node's digest.
    pub digests_matched: u64,
    /// Comparisons that did not.
    pub digests_mismatched: u64,
    /// Comparisons for which no other source was available.
    pub digests_skipped: u64,
    /// Bytes of keys and values that the scrub has verified.
    pub scrub_bytes: u64,
    /// Completed scrubs of the whole database.
    pub scrub_passes: u64,
}

impl IntegrityStatus {
    pub(crate) fn problems(&self) -> Found {
        let mut found = Vec::new();
        if let Some(digests) = &self.mismatch {
            found.push((Kind::DigestMismatch, Occurrence::new("database", format!("state digests differ: {digests}"))));
        }
        for name in &self.damage_reports {
            let message = format!("this node quarantined a damaged database: read {name} in its data directory");
            found.push((Kind::DatabaseQuarantined, Occurrence::new(name, message)));
        }
        found
    }
}

pub(crate) struct Integrity {
    pub(crate) host: Arc<Host>,
    pub(crate) state: Arc<AppliedState>,
    pub(crate) local: Arc<LocalLog>,
    pub(crate) log_thread: Arc<LogThread>,
    pub(crate) object_log: ObjectLog,
    pub(crate) peers: Arc<PeerLinks>,
    pub(crate) driver: Arc<Driver>,
    pub(crate) node_id: NodeId,
    pub(crate) damage_reports: ReportNames,
    pub(crate) results: CheckResults,
}

#[derive(Default)]
pub(crate) struct CheckResults {
    status: Mutex<IntegrityStatus>,
    /// Rotates the node whose digest is requested first.
    next_witness: AtomicUsize,
    last_scan: LastScan<(Generation, DigestPoint)>,
}

impl Integrity {
    pub(crate) fn status(&self) -> IntegrityStatus {
        let rebuilds = REBUILDS.load(Ordering::Relaxed);
        let damage_reports = self.damage_reports.lock().clone();
        IntegrityStatus { rebuilds, damage_reports, ..self.results.status.lock().clone() }
    }
}
