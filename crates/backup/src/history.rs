//! The stored changes of keys.

use crate::error::Result;
use crate::point::{Point, Range};
use crate::scan::{Batch, scan};
use crate::timeline::Timeline;
use netsy_api::ids::{LeaseId, LogIndex, Position};
use netsy_api::log::{Mutation, Row};
use std::collections::BTreeMap;
use std::io;

/// Visits the key's puts and deletes, oldest first. Returns the ranges within which none is missing.
pub async fn history(
    timeline: &Timeline,
    key: &[u8],
    mut visit: impl FnMut(&Row) -> io::Result<()>,
) -> Result<Vec<Range>> {
    let on_change = |changed: &[u8], row: &Row, _: Option<LeaseId>| if changed == key { visit(row) } else { Ok(()) };
    scan_changes(timeline, None, on_change).await
}

/// Visits every put and delete from the last snapshot before `since`, including that snapshot's rows. `visit` also gets
/// the key, and the lease that the row's entry revoked.
pub(crate) async fn scan_changes(
    timeline: &Timeline,
    since: Option<Point>,
    mut visit: impl FnMut(&[u8], &Row, Option<LeaseId>) -> io::Result<()>,
) -> Result<Vec<Range>> {
    timeline.progress.begin("reading history");
    let mut visited = Position(0);
    let consume = async |batch: Batch| {
        let rows = batch.into_rows();
        for (key, row, revoked) in key_changes(&rows) {
            if row.position > visited {
                visited = row.position;
                visit(key, row, revoked)?;
            }
        }
        Ok(())
    };
    let stretches =
        scan(&timeline.progress, async |output| timeline.replay_since(since, &output).await, consume).await?;
    match stretches.last().map(|(_, last)| &last.gap) {
        Some(None) => Ok(stretches.iter().map(|(_, stretch)| stretch.range).collect()),
        gap => Err(timeline.unavailable(Point::Latest, gap.cloned().flatten()).await),
    }
}

/// The puts and deletes among `rows`, each with its key and the lease that its entry revoked.
pub(crate) fn key_changes(rows: &[Row]) -> impl Iterator<Item = (&[u8], &Row, Option<LeaseId>)> {
    let mut revoked: BTreeMap<LogIndex, LeaseId> = BTreeMap::new();
    for row in rows {
        if let Mutation::LeaseRevoke { id } = &row.mutation {
            revoked.insert(row.index, *id);
        }
    }
    rows.iter().filter(|row| row.mutation.is_key_change()).filter_map(move |row| {
        let (Mutation::Put { key, .. } | Mutation::Delete { key }) = &row.mutation else { return None };
        Some((&key[..], row, revoked.get(&row.index).copied()))
    })
}
