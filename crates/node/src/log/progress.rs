//! The applied index and the object log's end, as the local database records them for the next start.

use crate::error::StartError;
use crate::log::entries::before_entry;
use netsy_api::ids::LogIndex;
use netsy_localdb as localdb;
use netsy_objects::object_log::LogPoint;

/// The point up to which this database is known to equal the object log; `None`: not known.
pub(crate) fn known_point(db: &localdb::Writer, readers: &localdb::Readers) -> Result<Option<LogPoint>, StartError> {
    let (end, uploaded) = (db.end(), db.progress().uploaded);
    if uploaded.seq.0 == 0 {
        return Ok((end == localdb::LogEnd::EMPTY).then_some(LogPoint::START));
    }
    // A log that was cut since then is no continuation of it, and one whose rows are gone does not tell.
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

/// Whether a database holds what the object log holds up to `point`: entries are the same by index and term.
pub(crate) fn contains(db: &localdb::Writer, point: &LogPoint) -> bool {
    point.last_index <= db.end().index
        && (point.last_index.0 == 0 || db.term_at(point.last_index) == Some(point.last_term))
}

/// How far the object log goes, as the database notes it beside what it commits.
pub(crate) fn to_uploaded(point: &LogPoint) -> localdb::Uploaded {
    localdb::Uploaded { seq: point.seq, term: point.term, index: point.last_index }
}

/// Notes what is applied and what the object log has, if that is more than is noted: the next start goes on from there.
pub(crate) fn save_progress(
    db: &mut localdb::Writer,
    point: &LogPoint,
    applied: LogIndex,
) -> Result<(), localdb::Error> {
    let noted = db.progress();
    let news = point.seq > noted.uploaded.seq && contains(db, point);
    let applied = applied.min(db.end().index);
    if !news && applied <= noted.visible_index {
        return Ok(());
    }
    let uploaded = news.then(|| to_uploaded(point));
    db.commit(&localdb::Batch { uploaded, visible_index: Some(applied), ..localdb::Batch::default() })
}
