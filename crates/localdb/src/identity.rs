//! The table `identity`.

use crate::Error;
use netsy_api::ids::{Incarnation, Term};
use rusqlite::{Connection, OptionalExtension, params};
use std::path::Path;

/// The node's identity, as the database records it (R11).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's ID.
    pub cluster_id: String,
    /// A random ID, generated when the database is created.
    pub incarnation: Incarnation,
    /// The number of earlier starts. [`Writer::count_start`](crate::Writer::count_start) adds the current one.
    pub boot_counter: u64,
    /// The highest term promised (R2).
    pub promised_term: Term,
    /// Whether this call created the database.
    pub created: bool,
}

pub(crate) fn insert_identity(conn: &Connection, identity: &Identity) -> rusqlite::Result<()> {
    conn.execute(
        "INSERT INTO identity (one, cluster_id, incarnation, boot_counter, promised_term) VALUES (1, ?1, ?2, ?3, ?4)",
        params![
            identity.cluster_id,
            identity.incarnation.to_string(),
            identity.boot_counter as i64,
            identity.promised_term.0 as i64
        ],
    )?;
    Ok(())
}

pub(crate) fn load_identity(conn: &Connection, path: &Path) -> Result<Identity, Error> {
    let damaged = |detail: String| Error::Damaged { path: path.to_path_buf(), detail };
    let (cluster_id, incarnation, boot, promised) = conn
        .query_row("SELECT cluster_id, incarnation, boot_counter, promised_term FROM identity", [], |row| {
            Ok((row.get::<_, String>(0)?, row.get::<_, String>(1)?, row.get::<_, i64>(2)?, row.get::<_, i64>(3)?))
        })
        .optional()
        .map_err(|e| Error::sqlite(path, "reading the identity in", e))?
        .ok_or_else(|| damaged("table identity is empty".to_string()))?;
    Ok(Identity {
        cluster_id,
        incarnation: incarnation.parse().map_err(|e| damaged(format!("identity: {e}")))?,
        boot_counter: boot as u64,
        promised_term: Term(promised as u64),
        created: false,
    })
}
