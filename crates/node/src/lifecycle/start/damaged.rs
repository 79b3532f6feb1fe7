//! Replaces a damaged database once nothing depends on it.
//!
//! A running node leaves the voters as in a graceful stop; one that finds the damage at startup has its
//! [vote removed](super::former_vote). Where the bucket alone commits, a trial restore is the proof.

use super::database::quarantine_database;
use super::former_vote::{Removal, bucket_has_all};
use crate::cluster::manifest::convert::from_stored;
use crate::cluster::manifest::store::ManifestStore;
use crate::config::NodeConfig;
use crate::error::StartError;
use crate::handle::Node;
use crate::host::{blocking, report_files};
use crate::integrity::{DAMAGE_REPORTS, REBUILDS};
use async_trait::async_trait;
use netsy_api::ids::{Incarnation, LogIndex, NodeId};
use netsy_api::log::{Entry, Row};
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::format::{ChunkInfo, LogPoint};
use netsy_bucket::log::ObjectLog;
use netsy_bucket::snapshot::restore::{RestoreSink, SinkError, restore};
use netsy_localdb::CommitMark;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

impl Node {
    /// What is wrong with the local database, if any check has found it damaged.
    pub fn damage(&self) -> Option<String> {
        self.components.local.readers.damage()
    }

    /// Resolves once there is [`damage`](Self::damage). Stop serving clients, then call
    /// [`close_damaged`](Self::close_damaged).
    pub async fn damaged(&self) {
        self.components.local.readers.wait_for_damage().await;
    }

    /// Leaves the cluster gracefully if it still can, and closes the database. The next start quarantines it.
    pub async fn close_damaged(&self) -> Result<(), StartError> {
        log_damage(&self.damage().unwrap_or_default());

        self.components.driver.give_up_vote();
        let drained = self.drain().await;
        let departed = self.depart().await;
        if let Err(reason) = drained.and(departed) {
            tracing::debug!(%reason, "the damaged node did not leave gracefully");
        }

        self.finish().await;
        let readers = self.components.local.readers.clone();
        blocking(move || readers.close()).await
    }
}

fn log_damage(detail: &str) {
    tracing::error!(event = "database_damaged", %detail, "the local database is damaged; check the disk");
}

/// Quarantines the closed, damaged database, or returns an error that says why it is still needed.
pub(crate) async fn quarantine(
    config: &NodeConfig,
    store: &ManifestStore,
    log: &ObjectLog,
    detail: &str,
) -> Result<(), StartError> {
    log_damage(detail);

    // A voter's database becomes redundant once the Primary has removed the voter.
    let removal = Removal::new(config, store);
    let incarnation = loop {
        let reason = match check_redundancy(config, store, log).await? {
            Redundancy::Proven(incarnation) => break incarnation,
            Redundancy::Unproven(reason) => reason,
        };

        // The request marks this node's registration as stopped, and pauses. It returns false without a registration,
        // without another running node, or after its deadline.
        let may_still_be_removed = removal.request(&config.node_id).await?;
        if !may_still_be_removed {
            return Err(StartError::Local(format!(
                "the local database in {} is damaged ({detail}) and was not rebuilt: {reason}. Keep the data directory, \
                 and see \"Damaged databases\" in docs/reference/integrity.md",
                config.data_dir.display()
            )));
        }
    };

    let text = format!(
        "The local database was damaged: {detail}\n\
         No acknowledged write depended on it. It was moved to set-aside-{incarnation} and the node rebuilt itself.\n\
         Check the disk. Then delete that directory, and this file to clear the alert.\n"
    );
    report_files::write(DAMAGE_REPORTS.path(&config.data_dir, incarnation), text).await?;

    quarantine_database(config, incarnation).await?;
    REBUILDS.fetch_add(1, Ordering::Relaxed);
    Ok(())
}

/// Why a damaged database must be kept.
#[derive(Debug, thiserror::Error)]
enum StillNeeded {
    #[error("the bucket has no cluster with a node {0}; check the bucket, the prefix and this node's name")]
    NotRegistered(NodeId),
    #[error("the bucket is damaged too: its log ends at entry {end}, but entry {committed} was committed")]
    LogEndsEarly { end: LogIndex, committed: LogIndex },
    #[error("the bucket is damaged too: {0}")]
    NotRestorable(StartError),
    #[error(
        "it may hold the only copy of acknowledged writes, and no Primary has shown otherwise; start the other voters, \
         if there are any"
    )]
    Votes,
}

enum Redundancy {
    /// No acknowledged write depends on the database, which is registered with this incarnation.
    Proven(Incarnation),
    Unproven(StillNeeded),
}

/// Finds out whether the cluster can do without this node's database.
async fn check_redundancy(
    config: &NodeConfig,
    store: &ManifestStore,
    log: &ObjectLog,
) -> Result<Redundancy, StartError> {
    let me = &config.node_id;
    let registration = store.registration(me).await?;
    let manifest = store.read().await?;
    let (Some((registration, _)), Some(manifest)) = (registration, manifest) else {
        return Ok(Redundancy::Unproven(StillNeeded::NotRegistered(me.clone())));
    };
    let manifest = from_stored(&manifest);
    let database = registration.incarnation;

    // Where only the bucket commits, a trial restore must reach the last entry that this node knew to be committed.
    // This branch is skipped while the manifest names a node whose log a recovery kept.
    if bucket_has_all(&manifest) {
        let committed = CommitMark::read(&config.data_dir, database).unwrap_or_default();
        let bucket_damage = try_restore(log, committed).await?;
        return Ok(bucket_damage.map_or(Redundancy::Proven(database), Redundancy::Unproven));
    }

    // The database may vote under a former name of this node.
    let elections_need_this_node =
        manifest.election_participants().any(|voter| voter.node_id == *me || voter.incarnation == database);
    if elections_need_this_node {
        return Ok(Redundancy::Unproven(StillNeeded::Votes));
    }
    Ok(Redundancy::Proven(database))
}

/// Reads everything that a restore needs. Returns what keeps it from reaching entry `committed`, if anything.
async fn try_restore(log: &ObjectLog, committed: LogIndex) -> Result<Option<StillNeeded>, StartError> {
    let mut sink = Discard { records: 0, next_report: Instant::now() };
    match restore(log, &mut sink).await.map_err(StartError::from) {
        Ok(restored) => {
            let end = restored.end.last_index;
            Ok((end < committed).then_some(StillNeeded::LogEndsEarly { end, committed }))
        }
        // An outage shows nothing about the bucket's contents.
        Err(error) if error.bucket_is_out() => Err(error),
        Err(error) => Ok(Some(StillNeeded::NotRestorable(error))),
    }
}

/// The sink of a trial restore, which only counts what it receives.
struct Discard {
    records: usize,
    next_report: Instant,
}

impl Discard {
    /// Counts restored records, and logs the total at most once per interval.
    fn count(&mut self, records: usize) -> Result<(), SinkError> {
        self.records += records;
        if Instant::now() >= self.next_report {
            self.next_report = Instant::now() + PROGRESS_INTERVAL;
            tracing::info!(event = "trial_restore", records = self.records, "verifying the bucket before the rebuild");
        }
        Ok(())
    }
}

#[async_trait]
impl RestoreSink for Discard {
    async fn begin(&mut self, _: Option<&SnapshotManifest>, _: u64) -> Result<(), SinkError> {
        self.count(0)
    }

    async fn rows(&mut self, rows: Vec<Row>) -> Result<(), SinkError> {
        self.count(rows.len())
    }

    async fn entries(&mut self, entries: &[Arc<Entry>], _: &[ChunkInfo], _: &LogPoint) -> Result<(), SinkError> {
        self.count(entries.len())
    }
}
