//! The state digest of what a restore from the bucket would produce.

use crate::error::TaskError;
use crate::integrity::Integrity;
use async_trait::async_trait;
use netsy_api::ids::Position;
use netsy_api::log::{Entry, Row};
use netsy_bucket::control::manifest::{FIRST_SCHEMA_VERSION, SnapshotManifest};
use netsy_bucket::format::{ChunkInfo, LogPoint};
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::restore::{RestoreError, RestoreSink, SinkError, restore};
use netsy_localdb::{DigestPoint, StateDigest};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinError;

const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(super) struct BucketDigest {
    pub(super) digest: u64,
    /// False if it rests on a snapshot that another node may have written unverified, and so may only repeat that disk.
    pub(super) trusted: bool,
}

impl Integrity {
    /// Reads the newest snapshot and the log after it. `Ok(None)` if the bucket is damaged; an error is transient.
    pub(super) async fn bucket_digest(&self, point: DigestPoint) -> Result<Option<BucketDigest>, TaskError> {
        let uploaded = tokio::time::timeout(UPLOAD_TIMEOUT, self.driver.wait_uploaded(point.index)).await;
        uploaded.map_err(|_| TaskError::Missing(format!("entry {} is not uploaded yet", point.index)))??;
        let mut sink = DigestSink { point, digest: StateDigest::new(point), next: Position(1) };
        match restore(&self.object_log, &mut sink).await {
            Ok(restored) => {
                let trusted = restored.snapshot.is_none_or(|snapshot| {
                    snapshot.schema_version > FIRST_SCHEMA_VERSION || snapshot.node_id == self.node_id
                });
                Ok((restored.end.last_index >= point.index)
                    .then(|| BucketDigest { digest: sink.digest.finish(), trusted }))
            }
            Err(RestoreError::Read(error)) if !matches!(error, ReadError::Store(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

/// Adds `rows` to `digest` without blocking the runtime, and returns them.
pub(super) async fn add(digest: &mut StateDigest, rows: Vec<Row>) -> Result<Vec<Row>, JoinError> {
    let mut taken = std::mem::replace(digest, StateDigest::new(digest.point()));
    let added = netsy_runtime::spawn_blocking(move || {
        for row in &rows {
            taken.push(row);
        }
        (taken, rows)
    });
    let (taken, rows) = added.await?;
    *digest = taken;
    Ok(rows)
}

struct DigestSink {
    point: DigestPoint,
    digest: StateDigest,
    /// The position of the next entry's first row.
    next: Position,
}

#[async_trait]
impl RestoreSink for DigestSink {
    async fn begin(&mut self, snapshot: Option<&SnapshotManifest>, _: u64) -> Result<(), SinkError> {
        if let Some(newer) = snapshot.filter(|snapshot| snapshot.last_index > self.point.index) {
            return Err(SinkError(format!("snapshot {} is newer than entry {}", newer.last_index, self.point.index)));
        }
        self.digest = StateDigest::new(self.point);
        self.next = snapshot.map_or(Position(1), |snapshot| snapshot.next_position);
        Ok(())
    }

    async fn rows(&mut self, rows: Vec<Row>) -> Result<(), SinkError> {
        add(&mut self.digest, rows).await.map(drop).map_err(|error| SinkError(error.to_string()))
    }

    async fn entries(&mut self, entries: &[Arc<Entry>], _: &[ChunkInfo], _: &LogPoint) -> Result<(), SinkError> {
        let mut rows = Vec::new();
        for entry in entries {
            rows.extend(entry.rows(self.next));
            self.next.0 += entry.mutations.len() as u64;
        }
        self.rows(rows).await
    }
}
