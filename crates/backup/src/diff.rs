//! What differs between two points.

use crate::error::{Error, Result};
use crate::point::{Moment, Point};
use crate::scan::{Batch, Output, scan};
use crate::state::Version;
use crate::temporary::{TemporaryFile, in_temporary};
use crate::timeline::Timeline;
use netsy_api::ids::Position;
use netsy_api::log::Mutation;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// A key that was added, deleted, or has another value or lease.
pub struct Change {
    /// The key.
    pub key: Box<[u8]>,
    /// `None`: it did not exist.
    pub before: Option<Version>,
    /// `None`: it no longer exists.
    pub after: Option<Version>,
}

/// The result of [`diff`].
pub struct Diff {
    /// The first point.
    pub from: Moment,
    /// The second point.
    pub to: Moment,
    /// In key order.
    pub changes: Vec<Change>,
}

/// Compares the keys with this prefix. `to` may precede `from`.
pub async fn diff(timeline: &Timeline, from: Point, to: Point, prefix: &[u8]) -> Result<Diff> {
    let before = timeline.state(from, prefix).await?;
    let mut after = timeline.state(to, prefix).await?;
    let mut changes = vec![];
    for (key, old) in before.keys {
        let new = after.keys.remove(&key);
        if !new.is_some_and(|new| new.has_same_content(&old)) {
            changes.push(Change { key, before: Some(old), after: new });
        }
    }
    changes.extend(after.keys.into_iter().map(|(key, new)| Change { key, before: None, after: Some(new) }));
    changes.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(Diff { from: before.at, to: after.at, changes })
}

/// The values of some versions, in an unnamed temporary file.
pub struct Values {
    file: File,
    /// The offset and length of each value in the file. `None` until the value is read.
    extents: HashMap<Position, Option<(u64, usize)>>,
}

impl Values {
    /// The versions must be those of the state `at`.
    pub async fn fetch(timeline: &Timeline, at: Moment, versions: impl Iterator<Item = &Version>) -> Result<Self> {
        let point = Point::Revision(at.revision);
        let positions = versions.map(|version| version.position);
        Self::read(timeline, positions, async |output| timeline.scan(point, &output).await).await
    }

    /// `produce` must send the puts at these positions.
    pub async fn read(
        timeline: &Timeline,
        positions: impl Iterator<Item = Position>,
        produce: impl AsyncFnOnce(Output) -> Result<Moment>,
    ) -> Result<Self> {
        let mut extents: HashMap<_, _> = positions.map(|position| (position, None)).collect();
        let mut file = TemporaryFile::new().map_err(in_temporary)?;
        if !extents.is_empty() {
            timeline.progress.begin("reading values");
            let consume = async |batch: Batch| {
                for row in batch.into_rows() {
                    if let (Some(extent @ None), Mutation::Put { value, .. }) =
                        (extents.get_mut(&row.position), &row.mutation)
                    {
                        *extent = Some((file.append(value).map_err(in_temporary)?, value.len()));
                    }
                }
                Ok(())
            };
            scan(&timeline.progress, produce, consume).await?;
        }

        if extents.values().any(Option::is_none) {
            return Err(Error::unusable(timeline.name(), "it changed while it was read: try again"));
        }
        Ok(Self { file: file.finish().map_err(in_temporary)?, extents })
    }

    pub fn in_file(file: File, extents: HashMap<Position, Option<(u64, usize)>>) -> Self {
        Self { file, extents }
    }

    /// The size of a value in bytes; 0 for a version that was not fetched.
    pub fn size(&self, version: &Version) -> usize {
        self.extents.get(&version.position).copied().flatten().map_or(0, |(_, length)| length)
    }

    /// Fails for a version that was not fetched.
    pub fn get(&self, version: &Version) -> io::Result<Vec<u8>> {
        self.at(version.position)
    }

    pub fn at(&self, position: Position) -> io::Result<Vec<u8>> {
        let (offset, length) = self.extents.get(&position).copied().flatten().ok_or(io::ErrorKind::NotFound)?;
        let mut value = vec![0; length];
        self.file.read_exact_at(&mut value, offset).map(|()| value)
    }
}
