//! Chooses how much of the history the page shows. Its values all take temporary space.

use netsy_api::ids::Revision;
use netsy_backup::{Point, Result, Timeline};
use netsy_undo::{Index, Subject};

/// A smaller window is doubled even if it has a deletion, since that costs next to nothing.
const NEWEST_BYTES_MIN: u64 = 16 << 20;
/// A larger window is not doubled in search of a deletion.
const NEWEST_BYTES_MAX: u64 = 512 << 20;

#[derive(Clone, Copy)]
pub enum Window {
    /// Reaches back to the latest deletion, or to `--since`.
    Newest,
    /// Begins at the snapshot with this revision.
    From(Revision),
    /// The next longer window than the one that begins there.
    Before(Revision),
}

pub struct Indexed {
    pub index: Index,
    /// The revision of the snapshot at which it begins.
    pub start: Revision,
    pub has_older: bool,
}

impl Window {
    pub async fn read(self, timeline: &Timeline, everything: &Subject, since: Option<Point>) -> Result<Indexed> {
        // Newest first. Every window reaches to the end of the history, so an older start gives a longer window.
        let starts = timeline.windows(None).await?;
        let read = async |start: Revision| -> Result<Indexed> {
            let index = Index::read(timeline, everything, Point::Revision(start)).await?;
            let has_older = starts.iter().any(|other| *other < start) && index.losses.omitted.is_empty();
            Ok(Indexed { index, start, has_older })
        };
        let next_older_start = |start: Revision| starts.iter().copied().find(|other| *other < start).unwrap_or(start);

        match self {
            Self::From(start) => return read(start).await,
            Self::Before(start) => return read(next_older_start(start)).await,
            Self::Newest if since.is_some() => {
                return read(timeline.windows(since).await?.pop().unwrap_or_default()).await;
            }
            Self::Newest => {}
        }

        let mut start = next_older_start(Revision(i64::MAX));
        loop {
            let indexed = read(start).await?;
            // `is_enough` requires a minimum size, and then the start of the latest deletion or a maximum size.
            if !indexed.has_older || is_enough(&indexed.index, everything) {
                return Ok(indexed);
            }
            start = next_older_start(start);
        }
    }
}

fn is_enough(index: &Index, everything: &Subject) -> bool {
    match index.value_bytes {
        ..NEWEST_BYTES_MIN => false,
        NEWEST_BYTES_MAX.. => true,
        _ => index.losses.deletions(everything).last().is_some_and(|latest| index.losses.has_beginning_of(latest)),
    }
}
