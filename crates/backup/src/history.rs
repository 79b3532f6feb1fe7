//! Every stored change of one key.

use crate::error::Result;
use crate::point::{Point, Range};
use crate::scan::{Batch, scan};
use crate::timeline::Timeline;
use netsy_api::ids::Position;
use netsy_api::log::{Mutation, Row};
use std::io;

/// Visits the key's puts and deletes, oldest first. Returns the ranges within which none is missing.
pub async fn history(
    timeline: &Timeline,
    key: &[u8],
    mut visit: impl FnMut(&Row) -> io::Result<()>,
) -> Result<Vec<Range>> {
    timeline.progress.begin("reading history");
    let mut visited = Position(0);
    let consume = async |batch: Batch| {
        for row in batch.into_rows().iter().filter(|row| row.mutation.is_key_change()) {
            let (Mutation::Put { key: changed, .. } | Mutation::Delete { key: changed }) = &row.mutation else {
                continue;
            };
            if changed == key && row.position > visited {
                visited = row.position;
                visit(row)?;
            }
        }
        Ok(())
    };
    let stretches = scan(&timeline.progress, async |output| timeline.replay_all(&output).await, consume).await?;
    match stretches.last().map(|(_, last)| &last.gap) {
        Some(None) => Ok(stretches.iter().map(|(_, stretch)| stretch.range).collect()),
        gap => Err(timeline.unavailable(Point::Latest, gap.cloned().flatten()).await),
    }
}
