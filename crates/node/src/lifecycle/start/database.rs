//! Opens, loads and quarantines the local database, and reads what it records about its cluster (R13).

use crate::apply::load;
use crate::cluster::manifest::cache::ClusterCache;
use crate::config::NodeConfig;
use crate::error::StartError;
use crate::host::blocking;
use crate::lifecycle::settings::NodeSettings;
use crate::log::progress::known_point;
use crate::log::term_starts::TermStarts;
use crate::telemetry::metrics::QUARANTINED;
use crate::write::worker::DELEGATION_NOTE;
use netsy_api::destination::Destination;
use netsy_api::ids::{ChunkSeq, ClusterIdentity, Incarnation, LogIndex, Term};
use netsy_bucket::format::LogPoint;
use netsy_localdb as localdb;
use netsy_mvcc::Store;
use netsy_peer::message_wire::decode_record;
use std::path::Path;
use std::sync::atomic::Ordering;

const IDENTITY_NOTE: &str = "cluster_uid";

/// What a database records about its cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClusterBinding {
    /// `None` in a database that is new, or that an older release wrote.
    pub(super) uid: Option<ClusterIdentity>,
    /// The database has never seen a log, so it belongs to no cluster yet.
    pub(super) is_unused: bool,
    pub(super) has_entries: bool,
    /// The last chunk that is known to have been uploaded, or 0.
    pub(super) uploaded: ChunkSeq,
    /// The last entry that is known to be committed, unless it is also known to be uploaded.
    pub(super) not_uploaded: Option<(LogIndex, Term)>,
    /// The newest record from a Primary is a delegation, which lets the voters elect without the bucket (R15).
    pub(super) holds_delegation: bool,
}

impl ClusterBinding {
    /// What is known without opening the database, from the `cache` beside it.
    pub(crate) fn from_cache(cache: Option<&ClusterCache>) -> Self {
        match cache {
            Some(cache) => Self { uid: cache.manifest.cluster_uid(), has_entries: true, ..Self::default() },
            None => Self { is_unused: true, ..Self::default() },
        }
    }

    /// Reads what `db` records about its cluster.
    pub(super) fn of(db: &localdb::Writer) -> Result<Self, StartError> {
        let parse = |note: Vec<u8>| String::from_utf8_lossy(&note).parse();
        let uid = db.note(IDENTITY_NOTE)?.map(parse).transpose();
        let uid =
            uid.map_err(|error| StartError::Local(format!("the note {IDENTITY_NOTE} in the local database: {error}")))?;

        // Even without entries, a database that knows of an uploaded chunk has seen a cluster's log.
        let has_entries = db.end() != localdb::LogEnd::EMPTY;
        let uploaded = db.progress().uploaded.seq;
        let is_unused = !has_entries && uploaded == ChunkSeq(0);

        // A Primary's record either delegates elections to the voters or revokes that delegation.
        let record = decode_record(&db.note(DELEGATION_NOTE)?.unwrap_or_default());
        let holds_delegation = record.is_ok_and(|record| record.delegation.is_some());

        let committed = db.progress().visible_index;
        let is_uploaded = committed <= db.progress().uploaded.index;
        let not_uploaded = if is_uploaded { None } else { db.term_at(committed).map(|term| (committed, term)) };

        Ok(Self { uid, is_unused, has_entries, uploaded, not_uploaded, holds_delegation })
    }

    pub(super) fn record(db: &mut localdb::Writer, uid: ClusterIdentity) -> Result<(), StartError> {
        Ok(db.set_note(IDENTITY_NOTE, uid.to_string().as_bytes())?)
    }
}

/// A database that is open.
pub(super) struct Database {
    pub(super) db: localdb::Writer,
    pub(super) readers: localdb::Readers,
    pub(super) identity: localdb::Identity,
    pub(super) commit_mark: localdb::CommitMark,
    pub(super) term_starts: TermStarts,
    pub(super) binding: ClusterBinding,
}

/// The local database and the state that was loaded from it.
pub(super) struct Local {
    pub(super) database: Database,
    pub(super) point: LogPoint,
    pub(super) store: Store,
}

impl Database {
    /// Where the cluster has moved, according to the newest record from a Primary (R31).
    pub(super) fn destination(&self) -> Result<Option<Destination>, StartError> {
        let record = decode_record(&self.db.note(DELEGATION_NOTE)?.unwrap_or_default());
        Ok(record.ok().and_then(|record| record.destination))
    }

    /// Opens the database, or creates it if there is none.
    pub(super) async fn open(config: &NodeConfig) -> Result<Self, StartError> {
        let data_dir = config.data_dir.clone();
        let mut options = localdb::OpenOptions::new(config.cluster_id.clone());
        options.vfs.clone_from(&config.sqlite_vfs);
        let (mut db, readers, identity) = blocking(move || localdb::LocalDb::open(&data_dir, &options)).await??;

        // A cache beside a new database describes an earlier database, which may have been another cluster's.
        if identity.created {
            ClusterCache::remove(&config.data_dir)?;
        }

        let commit_mark = localdb::CommitMark::recover(&config.data_dir, identity.incarnation, &mut db)?;
        let term_starts = TermStarts::read(&db, &readers)?;
        Ok(Self { binding: ClusterBinding::of(&db)?, db, readers, identity, commit_mark, term_starts })
    }

    /// Builds the in-memory state from the database.
    pub(super) async fn load(self, settings: &NodeSettings) -> Result<Local, StartError> {
        let config = &settings.config;
        let quotas = &settings.prefix_quotas;
        let point = known_point(&self.db, &self.readers)?.unwrap_or(LogPoint::START);
        let is_migration_unconfirmed = self.db.is_migration_unconfirmed();

        let loaded = load::load(self.db, self.readers.clone(), config, quotas).await;
        let (db, store) = loaded.map_err(|error| match error {
            // A migration gives valid checksums to rows that were already damaged, so such damage shows only as a
            // failed load.
            StartError::Local(detail) if is_migration_unconfirmed => {
                localdb::Error::Damaged { path: config.data_dir.clone(), detail }.into()
            }
            other => other,
        })?;
        Ok(Local { database: Self { db, ..self }, point, store })
    }

    /// Makes way for a new database. A restored backup has lost its promises, so it must not vote again (R11).
    pub(super) async fn discard(self, config: &NodeConfig) -> Result<(), StartError> {
        let Self { db, readers, identity, commit_mark, binding, .. } = self;
        drop((db, commit_mark));
        blocking(move || readers.close()).await?;

        if binding.has_entries {
            report_backup();
            return quarantine_database(config, identity.incarnation).await;
        }

        // Every start that exits before it registers can leave an empty database, which is not worth a quarantine.
        tracing::debug!("recreating an empty local database");
        let data_dir = config.data_dir.clone();
        Ok(blocking(move || localdb::LocalDb::remove(&data_dir)).await??)
    }
}

pub(super) fn report_backup() {
    tracing::warn!(event = "database_is_backup", "the local database is a restored backup");
    QUARANTINED.backups.fetch_add(1, Ordering::Relaxed);
}

/// Quarantines a database that must not be used again. It must have no readers or writers. The next start creates a new
/// one, as a new incarnation (R11).
pub(crate) async fn quarantine_database(config: &NodeConfig, incarnation: Incarnation) -> Result<(), StartError> {
    let data_dir = config.data_dir.clone();
    let mut aside = data_dir.join(format!("set-aside-{incarnation}"));

    // A backup has the same incarnation as its original, which may already be quarantined and must not be overwritten.
    let mut number = 1;
    while localdb::LocalDb::is_in(&aside) {
        number += 1;
        aside = data_dir.join(format!("set-aside-{incarnation}-{number}"));
    }

    tracing::warn!(
        event = "database_set_aside",
        folder = %aside.display(),
        "quarantined the local database; restoring from the bucket"
    );
    blocking(move || localdb::LocalDb::quarantine(&data_dir, &aside)).await?.map_err(Into::into)
}

/// Whether the data directory holds a database that has been part of a cluster. One that a refused or waiting start left
/// behind does not count. Blocks.
pub fn has_joined(data_dir: &Path, cluster_id: &str) -> bool {
    if !localdb::LocalDb::is_in(data_dir) {
        return false;
    }

    // Only a node that has run writes the cache. Reading it avoids opening a large database, which takes long.
    if ClusterCache::read(data_dir).is_some() {
        return true;
    }

    // A database that cannot be read may hold a cluster's data.
    let options = localdb::OpenOptions::new(cluster_id);
    let Ok((db, readers, _)) = localdb::LocalDb::open(data_dir, &options) else { return true };
    let is_known_unused = ClusterBinding::of(&db).is_ok_and(|binding| binding.is_unused);

    drop(db);
    readers.close();
    !is_known_unused
}
