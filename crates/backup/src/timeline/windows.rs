//! Reads only the part of a long history that a question needs.

use super::replay::{Stop, last_before};
use super::{Base, Timeline};
use crate::error::Result;
use crate::point::{Moment, Point};
use crate::scan::Output;
use netsy_api::ids::Revision;

impl Timeline {
    /// The starts of ever longer windows of the history, each of which reaches to its end. The first begins at the
    /// newest snapshot, and each further window reaches about twice as far back from there. The last begins before `since`, or with
    /// the history.
    pub async fn windows(&self, since: Option<Point>) -> Result<Vec<Revision>> {
        let bases = self.catalog().await?.bases;
        let oldest = since.and_then(|since| last_before(&bases, since)).map_or(Revision(0), revision_of);

        let mut starts: Vec<Revision> = bases.iter().map(revision_of).filter(|start| *start >= oldest).collect();
        starts.dedup();
        if starts.is_empty() {
            // Reading this window reports why there is no history.
            return Ok(vec![Revision(1)]);
        }
        Ok(doubling(&starts))
    }

    /// Sends the last snapshot at or before `first`, and the log from there to `last`.
    pub async fn scan_between(&self, first: Revision, last: Revision, output: &Output) -> Result<Moment> {
        self.scan_from(Stop::Revision(first), Point::Revision(last), Stop::Revision(last), output).await
    }
}

fn revision_of(base: &Base) -> Revision {
    base.as_ref().map_or(Revision(1), |snapshot| snapshot.revision)
}

/// Selects from the ascending `items`, beginning with the last. Each next one is the earliest that is at most twice as far from
/// the last, or else the very next.
fn doubling(items: &[Revision]) -> Vec<Revision> {
    let Some((&last, mut earlier)) = items.split_last() else { return vec![] };
    let mut selected = vec![last];
    let mut distance = 0;
    while !earlier.is_empty() {
        let too_far = earlier.partition_point(|item| last.0 - item.0 > 2 * distance);
        let at = too_far.min(earlier.len() - 1);
        selected.push(earlier[at]);
        distance = last.0 - earlier[at].0;
        earlier = &earlier[..at];
    }
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_double_until_they_have_everything() {
        let starts = |count: i64| doubling(&Vec::from_iter((1..=count).map(Revision)));
        assert_eq!(starts(1), [Revision(1)]);
        assert_eq!(starts(4), [4, 3, 2, 1].map(Revision));
        assert_eq!(starts(10), [10, 9, 8, 6, 2, 1].map(Revision));

        // Garbage collection leaves older snapshots further apart.
        assert_eq!(doubling(&[1, 500, 900, 990, 1000].map(Revision)), [1000, 990, 900, 500, 1].map(Revision));
    }
}
