//! Everything in the database other than the rows, under one checksum.
//!
//! The checksum is stored in `progress`, which every transaction rewrites. It also covers the other tables, so a stale
//! page in any of them no longer matches.

use crate::Error;
use crate::checksum::of_words;
use crate::identity::{Identity, load_identity};
use crate::progress::{LogEnd, Progress, TermRun, Uploaded};
use netsy_api::ids::{ChunkSeq, LogIndex, Position, Revision, Term};
use rusqlite::{Connection, params_from_iter};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The tables `identity`, `term_runs` and `notes`, which rarely change.
#[derive(Clone)]
pub(crate) struct Ledger {
    pub identity: Identity,
    pub runs: Vec<TermRun>,
    pub notes: BTreeMap<String, Vec<u8>>,
}

impl Ledger {
    fn checksum(&self) -> u64 {
        let Identity { cluster_id, incarnation, boot_counter, promised_term, .. } = &self.identity;
        let mut sum = of_words([(incarnation.0 >> 64) as u64, incarnation.0 as u64, *boot_counter, promised_term.0]);
        sum = xxh3_64_with_seed(cluster_id.as_bytes(), sum);
        for run in &self.runs {
            sum = of_words([sum, run.term.0, run.first_index.0]);
        }
        for (name, value) in &self.notes {
            sum = xxh3_64_with_seed(value, xxh3_64_with_seed(name.as_bytes(), sum));
        }
        sum
    }
}

/// Cheap to clone: each transaction changes a copy, which replaces the original once it has committed.
#[derive(Clone)]
pub(crate) struct State {
    pub end: LogEnd,
    pub progress: Progress,
    /// Wrapping sum of the checksums of all rows.
    pub row_digest: u64,
    /// Estimated bytes of all rows. Not stored: it is added up when the rows are verified.
    pub footprint: u64,
    /// Transactions committed by this incarnation.
    pub commits: u64,
    /// Change it through [`State::amend`] only.
    pub ledger: Arc<Ledger>,
    ledger_checksum: u64,
}

impl State {
    pub(crate) fn new(ledger: Ledger) -> Self {
        Self {
            end: LogEnd::EMPTY,
            progress: Progress::default(),
            row_digest: 0,
            footprint: 0,
            commits: 0,
            ledger_checksum: ledger.checksum(),
            ledger: Arc::new(ledger),
        }
    }

    /// Mirrors a change that the caller makes to the ledger's tables in the same transaction.
    pub(crate) fn amend(&mut self, change: impl FnOnce(&mut Ledger)) {
        change(Arc::make_mut(&mut self.ledger));
        self.ledger_checksum = self.ledger.checksum();
    }

    /// Asserts that one transaction leads from `before` to this state. The end of the log may move either way, because of
    /// truncation. A restore replaces the state without a transaction.
    #[track_caller]
    pub(crate) fn assert_follows(&self, before: &Self) {
        assert_eq!(self.commits, before.commits + 1, "a transaction is skipped or repeated");
        assert!(self.progress.visible_index >= before.progress.visible_index, "the visible index goes backwards");
        assert!(
            self.progress.partial_through >= before.progress.partial_through,
            "a compacted entry counts as complete"
        );

        let [identity, earlier] = [self, before].map(|state| &state.ledger.identity);
        assert!(identity.promised_term >= earlier.promised_term, "the promised term goes backwards (R2)");
        assert!(identity.boot_counter >= earlier.boot_counter, "the boot counter goes backwards (R11)");
    }

    /// The columns of `progress`; the last is the checksum.
    fn columns(&self) -> [u64; 12] {
        let Self { end, progress, .. } = self;
        let mut words = [
            progress.visible_index.0,
            progress.uploaded.seq.0,
            progress.uploaded.term.0,
            progress.uploaded.index.0,
            progress.partial_through.0,
            end.index.0,
            end.term.0,
            end.position.0,
            end.revision.0 as u64,
            self.row_digest,
            self.commits,
            self.ledger_checksum,
        ];
        words[11] = of_words(words);
        words
    }

    /// Writes `progress` inside the caller's transaction.
    pub(crate) fn save(&self, conn: &Connection) -> rusqlite::Result<()> {
        conn.prepare_cached(
            "UPDATE progress SET visible_index = ?, uploaded_seq = ?, uploaded_term = ?, uploaded_index = ?, \
             partial_through = ?, end_index = ?, end_term = ?, end_position = ?, end_revision = ?, row_digest = ?, \
             commits = ?, checksum = ? WHERE one = 1",
        )?
        .execute(params_from_iter(self.columns().map(|word| word as i64)))?;
        Ok(())
    }

    /// Reads and verifies the state.
    pub(crate) fn load(conn: &Connection, path: &Path) -> Result<Self, Error> {
        let mut state = Self::load_unverified(conn, path)?;
        let checksum;
        [state.row_digest, state.commits, checksum] = conn
            .query_row("SELECT row_digest, commits, checksum FROM progress", [], words)
            .map_err(|e| Error::sqlite(path, "reading the progress in", e))?;
        if state.columns()[11] != checksum {
            return Err(Error::damaged(path, "checksum mismatch in identity, progress, term_runs or notes"));
        }
        Ok(state)
    }

    /// Reads the columns that every schema version has.
    /// It leaves `row_digest`, `commits` and `footprint` at 0.
    pub(crate) fn load_unverified(conn: &Connection, path: &Path) -> Result<Self, Error> {
        let identity = load_identity(conn, path)?;

        let read = || {
            let runs = conn
                .prepare("SELECT term, first_index FROM term_runs ORDER BY term")?
                .query_map([], |row| {
                    words(row).map(|[term, first]| TermRun { term: Term(term), first_index: LogIndex(first) })
                })?
                .collect::<Result<_, _>>()?;
            let notes = conn
                .prepare("SELECT name, value FROM notes")?
                .query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?
                .collect::<Result<_, _>>()?;

            let [visible, seq, term, index, partial] = conn.query_row(
                "SELECT visible_index, uploaded_seq, uploaded_term, uploaded_index, partial_through FROM progress",
                [],
                words,
            )?;
            let uploaded = Uploaded { seq: ChunkSeq(seq), term: Term(term), index: LogIndex(index) };
            let progress = Progress { visible_index: LogIndex(visible), uploaded, partial_through: LogIndex(partial) };
            let end =
                conn.query_row("SELECT end_index, end_term, end_position, end_revision FROM progress", [], read_end)?;

            Ok(Self { end, progress, ..Self::new(Ledger { identity, runs, notes }) })
        };
        read().map_err(|e| Error::sqlite(path, "reading the progress in", e))
    }
}

/// The first `N` columns as unsigned numbers.
pub(crate) fn words<const N: usize>(row: &rusqlite::Row<'_>) -> rusqlite::Result<[u64; N]> {
    let mut words = [0; N];
    for (column, word) in words.iter_mut().enumerate() {
        *word = row.get::<_, i64>(column)? as u64;
    }
    Ok(words)
}

/// Decodes the columns index, term, position and revision.
pub(crate) fn read_end(row: &rusqlite::Row<'_>) -> rusqlite::Result<LogEnd> {
    let [index, term, position, revision] = words(row)?;
    let revision = Revision(revision as i64);
    Ok(LogEnd { index: LogIndex(index), term: Term(term), position: Position(position), revision })
}
