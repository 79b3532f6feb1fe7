//! What a restore can read.

mod data_directory;
mod etcd_file;
mod legacy_bucket;

pub use data_directory::DataDirectory;
pub use legacy_bucket::LegacyBucket;

use crate::error::{Error, Result};
use crate::point::{Moment, Point, now};
use crate::scan::Output;
use crate::timeline::Timeline;
use netsy_api::ids::Revision;
use netsy_api::revision_bump::unreachable_revision;
use netsy_bucket::control::replication::Replication;
use netsy_bucket::encryption::KeyedBucket;
use netsy_etcd_files::EtcdFile;
use netsy_runtime::progress::Progress;

/// An opened source.
pub enum RestoreSource {
    /// A netsy bucket or backup.
    Bucket(Box<Timeline>),
    /// An etcd snapshot.
    Etcd(EtcdFile),
    /// A stopped node's database.
    DataDirectory(DataDirectory),
    /// A bucket of Go Netsy 1.x.
    Legacy(LegacyBucket),
}

impl RestoreSource {
    /// A bucket of either netsy or Go Netsy.
    pub async fn in_bucket(bucket: KeyedBucket, progress: &Progress) -> Result<Self> {
        Self::of(Timeline::open(bucket.clone(), progress).await, bucket).await
    }

    /// Like [`Self::in_bucket`], with [`Timeline::open_incomplete`].
    pub async fn in_incomplete_bucket(bucket: KeyedBucket, progress: &Progress) -> Result<Self> {
        Self::of(Timeline::open_incomplete(bucket.clone(), progress).await, bucket).await
    }

    async fn of(opened: Result<Timeline>, bucket: KeyedBucket) -> Result<Self> {
        match opened {
            Ok(timeline) => Ok(Self::Bucket(Box::new(timeline))),
            Err(error @ Error::Unusable { .. }) => {
                LegacyBucket::open(bucket.plain().clone()).await?.map(Self::Legacy).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Its path or URL.
    pub fn name(&self) -> String {
        match self {
            Self::Bucket(timeline) => timeline.name(),
            Self::Etcd(file) => file.name.clone(),
            Self::DataDirectory(directory) => directory.name.clone(),
            Self::Legacy(legacy) => legacy.bucket.describe(),
        }
    }

    /// The name of the cluster that wrote it. etcd's snapshots and Go Netsy's data files record none.
    pub fn cluster_id(&self) -> Option<&str> {
        match self {
            Self::Bucket(timeline) => Some(timeline.cluster_id()),
            Self::DataDirectory(directory) => Some(&directory.cluster_id),
            Self::Etcd(_) | Self::Legacy(_) => None,
        }
    }

    /// The settings of the cluster that wrote it, if it records them.
    pub fn replication(&self) -> Option<Replication> {
        match self {
            Self::Bucket(timeline) => timeline.claims.replication,
            Self::DataDirectory(directory) => directory.replication,
            Self::Etcd(_) | Self::Legacy(_) => None,
        }
    }

    /// Fails if the source has no such kind of point.
    pub fn check_point(&self, point: Point) -> Result<()> {
        if point == Point::Latest || matches!(self, Self::Bucket(_)) {
            return Ok(());
        }
        Err(Error::unusable(self.name(), "only a netsy bucket or backup has earlier points: leave out --at"))
    }

    pub(crate) async fn scan(&self, point: Point, output: Output) -> Result<Moment> {
        self.check_point(point)?;
        match self {
            Self::Bucket(timeline) => timeline.scan(point, &output).await,
            Self::Etcd(file) => etcd_file::scan(file.clone(), output).await,
            Self::DataDirectory(directory) => directory.scan(output).await,
            Self::Legacy(legacy) => legacy.scan(output).await,
        }
    }

    /// The point at which another scan gives the keys of `reached` again.
    pub(crate) fn pin(&self, reached: Moment) -> Point {
        if matches!(self, Self::Bucket(_)) { Point::Revision(reached.revision) } else { Point::Latest }
    }

    /// A revision that the source's cluster cannot have issued. `None` for etcd, whose revisions continue.
    pub(crate) async fn unreachable_revision(&self, reached: Moment) -> Result<Option<Revision>> {
        let mut known = vec![reached];
        match self {
            Self::Etcd(_) => return Ok(None),
            // The cluster may have bumped its revision after the point, even in a part of the log that is missing.
            Self::Bucket(timeline) => {
                known.extend(timeline.ranges().await?.iter().map(|range| range.last));
                known.extend(timeline.claims.reach.map(|reach| Moment { revision: reach.revision, ..reached }));
            }
            Self::DataDirectory(_) | Self::Legacy(_) => {}
        }
        Ok(known.iter().map(|moment| unreachable_revision(moment.revision, moment.time, now())).max())
    }
}
