//! The applied index and the object log's end, as the local database records them for the next start.

use crate::error::StartError;
use crate::log::entries::before_entry;
use netsy_api::ids::{ChunkSeq, LogIndex, Term};
use netsy_bucket::format::LogPoint;
use netsy_localdb as localdb;

/// The point up to which this database is known to equal the object log, if any.
pub(crate) fn known_point(db: &localdb::Writer, readers: &localdb::Readers) -> Result<Option<LogPoint>, StartError> {
    point_at(db, readers, db.progress().uploaded)
}

/// Whether `point` is a later end of the object log than chunk `seq` of `term`. A new Primary may use the numbers of lost
/// chunks again, if it never learned of them (R29).
pub(crate) fn supersedes(point: &LogPoint, seq: ChunkSeq, term: Term) -> bool {
    point.seq > seq || point.term > term
}

/// The point after a chunk that ends at this entry of the database, if the database can tell.
pub(crate) fn point_at(
    db: &localdb::Writer,
    readers: &localdb::Readers,
    uploaded: localdb::Uploaded,
) -> Result<Option<LogPoint>, StartError> {
    let end = db.end();
    if uploaded.seq.0 == 0 {
        return Ok((end == localdb::LogEnd::EMPTY).then_some(LogPoint::START));
    }

    // A log that has since been truncated does not continue from that point, and deleted rows cannot confirm it.
    if uploaded.index > end.index || uploaded.index < db.progress().partial_through {
        return Ok(None);
    }

    let (next_position, revision) = if uploaded.index == end.index {
        (end.position.next(), end.revision)
    } else {
        match readers.entries_from(uploaded.index.next(), 1)?.first() {
            Some((first, entry)) => before_entry(*first, entry),
            None => return Ok(None),
        }
    };

    Ok(Some(LogPoint {
        seq: uploaded.seq,
        term: uploaded.term,
        last_index: uploaded.index,
        last_term: db.term_at(uploaded.index).unwrap_or_default(),
        next_position,
        revision,
    }))
}

/// Whether the database contains the object log up to `point`. Entries are compared by index and term.
pub(crate) fn contains(db: &localdb::Writer, point: &LogPoint) -> bool {
    point.last_index <= db.end().index
        && (point.last_index.0 == 0 || db.term_at(point.last_index) == Some(point.last_term))
}

/// Converts the object log's end to the form that the database records with a commit.
pub(crate) fn to_uploaded(point: &LogPoint) -> localdb::Uploaded {
    localdb::Uploaded { seq: point.seq, term: point.term, index: point.last_index }
}

/// Records the applied index and the object log's end if either has advanced. The next start resumes from there.
pub(crate) fn save_progress(
    db: &mut localdb::Writer,
    point: &LogPoint,
    applied: LogIndex,
) -> Result<(), localdb::Error> {
    let recorded = db.progress();
    let is_newer = supersedes(point, recorded.uploaded.seq, recorded.uploaded.term) && contains(db, point);
    let applied = applied.min(db.end().index);
    if !is_newer && applied <= recorded.visible_index {
        return Ok(());
    }
    let uploaded = is_newer.then(|| to_uploaded(point));
    db.commit(&localdb::Batch { uploaded, visible_index: Some(applied), ..localdb::Batch::default() })
}
