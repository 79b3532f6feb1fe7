//! The stored changes of keys.

use crate::error::Result;
use crate::point::{Point, Range};
use crate::scan::{Batch, scan};
use crate::timeline::Timeline;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision};
use netsy_api::log::{Mutation, Row};
use netsy_api::writer::Writer;
use std::collections::BTreeMap;
use std::io;

/// Visits the key's puts and deletes, oldest first. Returns the ranges within which none is missing.
pub async fn history(
    timeline: &Timeline,
    key: &[u8],
    mut visit: impl FnMut(&Row) -> io::Result<()>,
) -> Result<Vec<Range>> {
    let on_change = |changed: &[u8], row: &Row, _: ChangeCause<'_>| if changed == key { visit(row) } else { Ok(()) };
    scan_changes(timeline, None, on_change).await
}

/// Visits every put and delete from the last snapshot before `since`, including that snapshot's rows. `visit` also gets
/// the key.
/// Returns the unbroken ranges that were read. A gap is an error only if no later snapshot leads to the end of the log,
/// and `visit` has by then seen the earlier changes.
pub async fn scan_changes(
    timeline: &Timeline,
    since: Option<Point>,
    mut visit: impl FnMut(&[u8], &Row, ChangeCause<'_>) -> io::Result<()>,
) -> Result<Vec<Range>> {
    timeline.progress.begin("reading history");

    // A scan that starts again repeats rows, which must not be visited twice.
    let mut last_visited = Position(0);
    let mut causes = ChangeCauses::default();
    let consume = async |batch: Batch| -> Result<()> {
        let rows = causes.rows_of(batch);
        causes.each_change(&rows, |key, row, cause| {
            if row.position <= last_visited {
                return Ok(());
            }
            last_visited = row.position;
            visit(key, row, cause)
        })?;
        Ok(())
    };
    let stretches =
        scan(&timeline.progress, async |output| timeline.replay_since(since, &output).await, consume).await?;

    match stretches.last() {
        Some((_, last)) if last.gap.is_none() => Ok(stretches.iter().map(|(_, stretch)| stretch.range).collect()),
        Some((_, last)) => Err(timeline.unavailable(Point::Latest, last.gap.clone()).await),
        None => Err(timeline.unavailable(Point::Latest, None).await),
    }
}

/// Why a key changed.
#[derive(Clone, Copy)]
pub struct ChangeCause<'a> {
    pub writer: &'a Writer,
    /// The lease that the change's entry revoked.
    revoked: Option<LeaseId>,
    /// The revision before the change's commit. `None` for a change in a snapshot, since that point is not available.
    pub before: Option<Revision>,
}

impl ChangeCause<'_> {
    /// The lease whose end caused a delete. `attached` is the key's lease before, if that is known.
    pub fn ended_lease(self, attached: Option<LeaseId>) -> Option<LeaseId> {
        match self.writer {
            Writer::Expiry(lease) => Some(*lease),
            _ => self.revoked.filter(|lease| attached.is_none_or(|attached| attached == *lease)),
        }
    }
}

/// Finds the cause of each key change in a scan. A writer's record holds until the next one.
#[derive(Default)]
pub struct ChangeCauses {
    writer: Writer,
    /// Below its compaction, a snapshot has kept keys without the records of their writers.
    writers_from: Revision,
    /// The revision of the snapshot at which the scan began.
    start: Revision,
    /// The revision before each plan of the current batch. A plan is one entry with several revisions.
    before_plans: BTreeMap<LogIndex, Revision>,
}

impl ChangeCauses {
    /// Takes each batch of the scan, and returns its rows for [`each_change`](Self::each_change).
    pub fn rows_of(&mut self, batch: Batch) -> Vec<Row> {
        if let Batch::Begin(snapshot) = &batch {
            self.writer = Writer::Unknown;
            self.writers_from = snapshot.as_ref().map_or(Revision(0), |snapshot| snapshot.compact_revision);
            self.start = snapshot.as_ref().map_or(Revision(0), |snapshot| snapshot.revision);
        }
        if let Batch::Entries(_, entries) = &batch {
            let plans = entries.iter().filter(|entry| entry.is_plan());
            self.before_plans = plans.map(|entry| (entry.index, entry.revision_before())).collect();
        }
        batch.into_rows()
    }

    /// Visits the puts and deletes among `rows`, each with its key.
    pub fn each_change(
        &mut self,
        rows: &[Row],
        mut visit: impl FnMut(&[u8], &Row, ChangeCause<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut revoked: BTreeMap<LogIndex, LeaseId> = BTreeMap::new();
        for row in rows {
            if let Mutation::LeaseRevoke { id } = &row.mutation {
                revoked.insert(row.index, *id);
            }
        }
        let unknown = Writer::Unknown;
        for row in rows {
            if let Some(record) = row.mutation.as_record() {
                if record.name == Writer::RECORD {
                    self.writer = Writer::decode(record.value);
                }
            } else if let Mutation::Put { key, .. } | Mutation::Delete { key } = &row.mutation {
                let writer = if row.revision >= self.writers_from { &self.writer } else { &unknown };
                let before = self.before_plans.get(&row.index).copied().unwrap_or(Revision(row.revision.0 - 1));
                let before = (row.revision > self.start).then_some(before);
                visit(&key[..], row, ChangeCause { writer, revoked: revoked.get(&row.index).copied(), before })?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::{Term, UnixMillis};
    use netsy_api::log::Record;

    fn row(revision: i64, writer: Option<&Writer>) -> Row {
        let mutation = match writer {
            Some(writer) => Mutation::from(Record { name: Writer::RECORD, value: &writer.encode() }),
            None => Mutation::Delete { key: "writer".into() },
        };
        let position = Position(1);
        let index = LogIndex(1);
        let term = Term(1);
        let time = UnixMillis(0);
        Row { position, index, term, time, revision: Revision(revision), sub: 0, mutation }
    }

    fn writers(causes: &mut ChangeCauses, batch: Batch) -> Vec<Writer> {
        let rows = causes.rows_of(batch);
        let mut found = vec![];
        let visited = causes.each_change(&rows, |_, _, cause| {
            found.push(cause.writer.clone());
            Ok(())
        });
        visited.expect("no error");
        found
    }

    #[test]
    fn a_writer_holds_across_batches_but_not_across_a_gap_or_below_a_compaction() {
        let alice = Writer::User("alice".into());
        let bob = Writer::User("bob".into());
        let mut causes = ChangeCauses { writers_from: Revision(6), ..ChangeCauses::default() };
        // The record of revision 3's writer is gone.
        let snapshot = vec![row(2, Some(&alice)), row(3, None), row(5, Some(&bob)), row(6, None)];
        assert_eq!(writers(&mut causes, Batch::Rows(snapshot)), [Writer::Unknown, bob.clone()]);
        let later = vec![row(7, None), row(8, Some(&alice)), row(8, None)];
        assert_eq!(writers(&mut causes, Batch::Rows(later)), [bob, alice]);
        assert!(writers(&mut causes, Batch::Begin(None)).is_empty());
        assert_eq!(writers(&mut causes, Batch::Rows(vec![row(20, None)])), [Writer::Unknown]);
    }
}
