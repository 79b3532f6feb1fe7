//! Reads the database of a stopped node.

use crate::error::{Error, Result};
use crate::point::{Moment, now};
use crate::scan::Output;
use netsy_api::ids::Position;
use netsy_localdb::{LocalDb, LogEnd, OpenOptions, Readers, Writer};
use std::path::Path;

const STEP_ROWS: usize = 4096;
const STEP_BYTES: usize = 4 << 20;

/// Yields the node's whole log: an entry that it did not know to be committed may have been acknowledged.
pub struct DataDirectory {
    pub(super) name: String,
    pub(super) cluster_id: String,
    readers: Readers,
    pub(super) end: LogEnd,
    /// Keeps the directory locked.
    _writer: Box<Writer>,
}

impl DataDirectory {
    /// Opens the database as a node would, which migrates an older one. Fails while a node runs on it. Blocks.
    pub fn open(path: &Path) -> Result<Self> {
        let name = path.display().to_string();
        if !LocalDb::is_in(path) {
            return Err(Error::unusable(name, "it holds no netsy database"));
        }
        let open = |cluster_id: &str| LocalDb::open(path, &OpenOptions::new(cluster_id));
        let (opened, cluster_id) = match open("") {
            Err(netsy_localdb::Error::OtherCluster { found, .. }) => (open(&found), found),
            opened => (opened, String::new()),
        };
        let (writer, readers, _) = opened.map_err(|error| Error::unusable(&name, error))?;
        if writer.end().index.0 == 0 {
            return Err(Error::unusable(name, "its database is empty: use the data directory of another node"));
        }
        Ok(Self { name, cluster_id, readers, end: writer.end(), _writer: Box::new(writer) })
    }

    pub(super) async fn scan(&self, output: Output) -> Result<Moment> {
        let name = self.name.clone();
        let readers = self.readers.clone();
        let revision = self.end.revision;
        output
            .blocking(move |output| {
                let mut after = Position(0);
                let mut time = now();
                loop {
                    let rows = readers.rows_after(after, STEP_ROWS, STEP_BYTES);
                    let rows = rows.map_err(|error| Error::unusable(&name, error))?;
                    let Some(last) = rows.last() else { return Ok(Moment { revision, time }) };
                    after = last.position;
                    time = last.time;
                    rows.into_iter().try_for_each(|row| output.push(row))?;
                }
            })
            .await
    }
}
