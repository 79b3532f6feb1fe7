//! Opens a data directory: takes the lock, checks the schema and loads the identity.

use crate::checkpoint::{Checkpointer, preallocate_wal};
use crate::coalesced_writes::coalesce_wal_writes;
use crate::connection::{self, Role, report_wal_frames};
use crate::data_dir::{DAMAGE_SUFFIX, DataDir};
use crate::identity::{Identity, insert_identity};
use crate::index_cache::{self, Extent, IndexCache};
use crate::inventory::{Inventory, Tally};
use crate::readers::Readers;
use crate::schema::{self, Found};
use crate::shared::Shared;
use crate::state::{Ledger, State};
use crate::watermark::Watermark;
use crate::{Error, Writer, files, migrate};
use netsy_api::ids::{Incarnation, Term};
use parking_lot::{Mutex, RwLock};
use roaring::RoaringTreemap;
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use std::path::Path;
use std::sync::{Arc, OnceLock};

/// A node's local database; see [`LocalDb::open`].
pub struct LocalDb;

/// Options for [`LocalDb::open`].
#[derive(Clone, Debug)]
pub struct OpenOptions {
    /// The node's cluster. A database of another cluster is refused (R11).
    pub cluster_id: String,
    /// The name of a registered SQLite VFS, or `None` for the default.
    pub vfs: Option<String>,
}

impl OpenOptions {
    /// Options for this cluster, with the default VFS.
    pub fn new(cluster_id: impl Into<String>) -> Self {
        Self { cluster_id: cluster_id.into(), vfs: None }
    }
}

impl LocalDb {
    /// Locks the data directory `dir` and opens its database, creating either if it is missing.
    ///
    /// The boot counter is not incremented, so the caller can compare it with the node's registration (R11). An
    /// existing database is verified, except for its values and the rows in its index cache, and migrated if it has an
    /// older schema. After a crash in the middle of a restore, the database from before the restore is opened.
    ///
    /// # Errors
    /// [`Error::InUse`], [`Error::OtherCluster`], [`Error::Foreign`], [`Error::NewerSchema`],
    /// [`Error::Damaged`], [`Error::DiskFull`], and errors of SQLite or the file system.
    pub fn open(dir: &Path, options: &OpenOptions) -> Result<(Writer, Readers, Identity), Error> {
        let dir = DataDir::lock(dir)?;
        dir.remove_unfinished_restores()?;
        let path = &dir.database().to_path_buf();

        if path.exists() {
            refuse_if_marked_damaged(path)?
        } else {
            remove_damage_marker(path)?
        }
        // The watermark is a file beside the database. It exists once netsy has committed to a database at this path.
        let watermark = Watermark::open(path)?;
        // SQLite would take an empty file for a new database and delete its write-ahead log.
        if watermark.exists() && path.metadata().is_ok_and(|file| file.len() == 0) {
            return Err(Error::damaged(path, "the file is empty"));
        }

        let mut conn = connection::open_unconfigured(path, options.vfs.as_deref(), Role::Writer)?;
        let verified = verify(&conn, path, &watermark, &options.cluster_id).map_err(|error| {
            // Keep the files as they were found. If this fails, closing merely checkpoints them.
            let _ = conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
            match error {
                Error::Foreign { found, .. } if watermark.exists() => Error::damaged(path, found),
                other => other,
            }
        })?;

        connection::configure(&conn, path, Role::Writer)?;
        let inventory = match verified.inventory {
            Some(inventory) => inventory,
            None => Inventory::new(RoaringTreemap::new(), create(&mut conn, path, &options.cluster_id)?),
        };

        let state = inventory.state.clone();
        let identity = state.ledger.identity.clone();
        let shared = Arc::new(Shared {
            dir,
            vfs: options.vfs.clone(),
            inventory: RwLock::new(inventory),
            deleting: Mutex::new(()),
            index_cache: Mutex::new(IndexCache::resume(path, verified.cached)),
            damage: OnceLock::new(),
            damage_found: Default::default(),
            scans: Mutex::default(),
            wal_bytes: Arc::default(),
            checkpoint_errors: Arc::default(),
        });
        shared.dir.sync()?;

        // Preallocation only speeds up syncs, and would dominate a simulated start.
        if !netsy_runtime::simulation::is_active() {
            preallocate_wal(&conn, path)?;
        }
        coalesce_wal_writes(&conn, &shared.wal_bytes).map_err(|e| Error::sqlite(path, "opening", e))?;
        shared.dir.record_opened();

        let checkpointer = Checkpointer::start(path, shared.vfs.as_deref(), Arc::clone(&shared.checkpoint_errors))?;
        report_wal_frames(&conn, &checkpointer.state().frames);

        let readers = Readers::new(Arc::clone(&shared));
        let mut writer = Writer::new(shared, readers.clone(), conn, checkpointer, state, watermark);
        if matches!(verified.schema, Found::Schema1) {
            migrate::from_schema_1(&mut writer)?;
        }
        Ok((writer, readers, identity))
    }

    /// The file that a process locks while it uses `dir`.
    pub fn lock_file(dir: &Path) -> std::path::PathBuf {
        dir.join(crate::data_dir::LOCK_FILE)
    }

    /// Fails with [`Error::InUse`] if a process uses `dir`. Changes nothing.
    pub fn check_unlocked(dir: &Path) -> Result<(), Error> {
        DataDir::check_unlocked(dir)
    }

    /// The files in `dir` that [`open`](Self::open) reads and writes, if they exist.
    pub fn files_in(dir: &Path) -> Vec<std::path::PathBuf> {
        DataDir::files_in(dir)
    }

    /// Whether `dir` holds a database.
    pub fn is_in(dir: &Path) -> bool {
        DataDir::database_in(dir).exists()
    }

    /// Quarantines the database in `dir` by moving it to the directory `quarantine_dir`, which is created.
    ///
    /// Use it for a database that must be neither used nor lost, such as a restored backup (R11). The database must not
    /// be open. It replaces any database in `quarantine_dir`, and the next [`open`](Self::open) creates a new one.
    ///
    /// # Errors
    /// [`Error::InUse`] and file system errors. A crash during the move leaves either a database that opens, or none.
    pub fn quarantine(dir: &Path, quarantine_dir: &Path) -> Result<(), Error> {
        let dir = DataDir::lock(dir)?;
        std::fs::create_dir_all(quarantine_dir).map_err(|e| Error::io(quarantine_dir, "creating the directory", e))?;
        dir.move_database(quarantine_dir)
    }

    /// Removes the database in `dir`, which must not be open. Meant for a database that holds no data.
    ///
    /// # Errors
    /// As [`quarantine`](Self::quarantine).
    pub fn remove(dir: &Path) -> Result<(), Error> {
        DataDir::lock(dir)?.remove_database()
    }
}

fn remove_damage_marker(database: &Path) -> Result<(), Error> {
    let marker = DataDir::companion(database, DAMAGE_SUFFIX);
    files::remove_if_exists(&marker).map(drop).map_err(|e| Error::io(&marker, "removing", e))
}

fn refuse_if_marked_damaged(database: &Path) -> Result<(), Error> {
    let marker = DataDir::companion(database, DAMAGE_SUFFIX);
    match std::fs::read(&marker) {
        Ok(detail) => Err(Error::damaged(database, String::from_utf8_lossy(&detail).replace(char::is_control, " "))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::io(&marker, "reading", error)),
    }
}

fn create(conn: &mut Connection, path: &Path, cluster_id: &str) -> Result<State, Error> {
    let mut random = [0; 16];
    netsy_runtime::fill_random(&mut random).map_err(Error::Random)?;
    let identity = Identity {
        cluster_id: cluster_id.to_string(),
        incarnation: Incarnation(u128::from_be_bytes(random)),
        boot_counter: 0,
        promised_term: Term(0),
        created: true,
    };
    let failed = |e| Error::sqlite(path, "making", e);
    let tx = conn.transaction_with_behavior(rusqlite::TransactionBehavior::Immediate).map_err(failed)?;
    schema::create(&tx, path)?;
    insert_identity(&tx, &identity).map_err(failed)?;
    let state = State::new(Ledger { identity, runs: Vec::new(), notes: Default::default() });
    state.save(&tx).map_err(failed)?;
    tx.commit().map_err(failed)?;
    Ok(state)
}

struct Verified {
    schema: Found,
    /// `None` for a new database.
    inventory: Option<Inventory>,
    /// The part of the index cache that matches the database.
    cached: Option<Extent>,
}

/// Verifies a database and its owner without changing it.
fn verify(conn: &Connection, path: &Path, watermark: &Watermark, cluster_id: &str) -> Result<Verified, Error> {
    let schema = schema::inspect(conn, path)?;
    let state = match schema {
        Found::Empty if watermark.exists() => return Err(Error::damaged(path, "its tables are gone")),
        Found::Empty => return Ok(Verified { schema, inventory: None, cached: None }),
        Found::Schema1 => migrate::load_schema_1(conn, path)?,
        Found::Ours => State::load(conn, path)?,
    };
    let owner = &state.ledger.identity.cluster_id;
    if owner != cluster_id {
        return Err(Error::OtherCluster {
            path: path.to_path_buf(),
            found: owner.clone(),
            wanted: cluster_id.to_string(),
        });
    }
    // Fails if the database has fewer commits than the watermark recorded: SQLite silently drops those after a damaged
    // WAL frame.
    watermark.check(&state).map_err(|detail| Error::damaged(path, detail))?;

    // SQLite has recovered a commit whose sync may have failed. A power loss would then end the WAL at that commit, and
    // so take all later ones too. This precedes the scan of the rows, which could evict that commit's pages.
    if !watermark.covers(&state) {
        let wal = DataDir::companion(path, "-wal");
        files::write_again(&wal).map_err(|e| Error::io(&wal, "syncing", e))?;
    }

    let (inventory, cached) = match schema {
        Found::Ours => load_inventory(conn, path, &state)?,
        // The migration builds the inventory.
        _ => (Inventory::new(RoaringTreemap::new(), state), None),
    };
    Ok(Verified { schema, inventory: Some(inventory), cached })
}

/// Also returns the part of the index cache that matches the database.
fn load_inventory(conn: &Connection, path: &Path, state: &State) -> Result<(Inventory, Option<Extent>), Error> {
    if let Some((tally, extent)) = index_cache::tally(path, state.commits) {
        match Inventory::load(conn, path, state, tally, extent.last.next().0 as i64) {
            Ok(inventory) if extent.last <= state.end.position => return Ok((inventory, Some(extent))),
            _ => tracing::info!(
                event = "key_file_stale",
                "the index cache does not match the local database: reading the keys from there, which takes longer"
            ),
        }
    }
    Ok((Inventory::load(conn, path, state, Tally::default(), i64::MIN)?, None))
}

impl Writer {
    /// Durably increments the boot counter and returns its new value.
    ///
    /// Call it once, after comparing the stored counter with the registration. That order keeps a restored backup
    /// detectable until it is quarantined (R11).
    ///
    /// # Errors
    /// SQLite's errors, or [`Error::Stopped`] after an earlier disk failure.
    pub fn count_start(&mut self) -> Result<u64, Error> {
        let counter = self.state.ledger.identity.boot_counter + 1;
        self.change("incrementing the boot counter in", |conn, state, _| {
            state.amend(|ledger| ledger.identity.boot_counter = counter);
            conn.execute("UPDATE identity SET boot_counter = ?1", [counter as i64]).map(drop)
        })?;
        Ok(counter)
    }
}
