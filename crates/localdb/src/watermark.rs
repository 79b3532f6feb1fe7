//! A lower bound on the number of committed transactions, kept outside SQLite.
//!
//! SQLite takes a damaged WAL frame for the end of the log and silently discards every later commit. What remains is a
//! consistent database that has forgotten promises and receipts. The watermark is written after each commit and never
//! synced: it costs no I/O wait, is exact after a process crash, and can lag after a power loss.
//!
//! ```text
//! | 8 low half of the incarnation | 8 commits | 8 XXH3-64 of both |    little-endian
//! ```

use crate::Error;
use crate::checksum::of_words;
use crate::damage::Damage;
use crate::data_dir::{DataDir, WATERMARK_SUFFIX};
use crate::state::State;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(crate) struct Watermark {
    file: File,
    /// The incarnation and commit count found at startup.
    found: Option<[u64; 2]>,
}

impl Watermark {
    /// Call this before SQLite opens `database`. A watermark without a database is discarded.
    pub(crate) fn open(database: &Path) -> Result<Self, Error> {
        let path = DataDir::companion(database, WATERMARK_SUFFIX);
        let file = File::options().read(true).write(true).create(true).truncate(!database.exists()).open(&path);
        let file = file.map_err(|e| Error::io(&path, "opening", e))?;
        let mut bytes = [[0; 8]; 3];
        let complete = file.read_exact_at(bytes.as_flattened_mut(), 0).is_ok();
        let [owner, commits, checksum] = bytes.map(u64::from_le_bytes);
        let found = (complete && checksum == of_words([owner, commits])).then_some([owner, commits]);
        Ok(Self { file, found })
    }

    /// Whether netsy has committed to a database at this path.
    pub(crate) fn exists(&self) -> bool {
        self.found.is_some()
    }

    pub(crate) fn check(&self, state: &State) -> Result<(), Damage> {
        match self.found {
            Some([found, commits]) if found == owner(state) && commits > state.commits => {
                Err(Damage::LostCommits { found: state.commits, committed: commits })
            }
            _ => Ok(()),
        }
    }

    /// Whether the sync of `state`'s last commit is known to have succeeded.
    pub(crate) fn covers(&self, state: &State) -> bool {
        self.found == Some([owner(state), state.commits])
    }

    /// Records that `state` is durable.
    pub(crate) fn advance(&self, state: &State) {
        let words = [owner(state), state.commits, of_words([owner(state), state.commits])];
        if let Err(error) = self.file.write_all_at(words.map(u64::to_le_bytes).as_flattened(), 0) {
            // The previous value is still a lower bound, and the next commit reports a failing disk.
            tracing::debug!(%error, "could not advance the commit watermark");
        }
    }
}

fn owner(state: &State) -> u64 {
    state.ledger.identity.incarnation.0 as u64
}
