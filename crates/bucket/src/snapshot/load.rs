//! Reads snapshots: fetches parts in parallel and yields rows in order, with bounded memory.

use crate::control::manifest::{SnapshotManifest, SnapshotPart};
use crate::encryption::{KeyedBucket, decode_snapshot_manifest, key_to_read};
use crate::format::file::BufferPool;
use crate::format::part::decode_part_in;
use crate::format::{DataKey, FormatError, PartFile};
use crate::log::ObjectLog;
use crate::log::reader::{self, ReadBudget};
use crate::read::{ReadError, decode_twice, get, twice};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use netsy_api::ids::LogIndex;
use netsy_api::log::Row;
use netsy_objects::bucket::Bucket;
use netsy_objects::layout::{self, SnapshotKey};
use netsy_objects::retry::list_all;
use netsy_runtime::low_priority::spawn_throttled;
use netsy_runtime::memory;
use std::sync::Arc;

/// Parts fetched concurrently.
pub(crate) const PARTS_PARALLEL: usize = 8;
/// Parts decoded ahead of the consumer, which is single-threaded and slower than decoding.
const DECODED_AHEAD: usize = 2;
/// Limit on the stored plus uncompressed bytes of parts that are fetched but not yet consumed. A larger part is
/// admitted alone.
const LOAD_BYTES_MAX: u64 = 128 << 20;

/// [`LOAD_BYTES_MAX`], as far as the memory limit allows.
pub(crate) fn load_bytes_max() -> u64 {
    LOAD_BYTES_MAX.min(memory::READ_AHEAD.bytes() as u64)
}

/// The indexes of all snapshots that have a manifest, ascending. Some may not be loadable.
pub async fn list_snapshots(bucket: &dyn Bucket) -> Result<Vec<LogIndex>, ReadError> {
    let listed = list_all(bucket, layout::SNAPSHOTS, None).await?;
    let manifests = listed.iter().filter_map(|listed| match layout::parse_snapshot(&listed.key) {
        Some(SnapshotKey::Manifest(index)) => Some(index),
        _ => None,
    });
    Ok(manifests.collect())
}

/// The first readable manifest among `indexes`, which come from a listing.
pub(crate) async fn first_readable(
    bucket: &KeyedBucket,
    cluster_id: &str,
    indexes: impl IntoIterator<Item = LogIndex>,
) -> Result<Option<SnapshotManifest>, ReadError> {
    for index in indexes {
        match read_snapshot_manifest(bucket, cluster_id, index).await {
            Ok(manifest) => return Ok(Some(manifest)),
            Err(ReadError::Store(error)) => return Err(error.into()),
            // Garbage-collected since the listing.
            Err(error @ ReadError::Missing { .. }) => tracing::debug!(%error, "a snapshot was deleted"),
            Err(error) => tracing::warn!(event = "snapshot_unusable", %error, "a snapshot's manifest cannot be used"),
        }
    }
    Ok(None)
}

/// The newest snapshot manifest that is readable, if any.
pub async fn newest_snapshot(bucket: &KeyedBucket, cluster_id: &str) -> Result<Option<SnapshotManifest>, ReadError> {
    first_readable(bucket, cluster_id, list_snapshots(&**bucket).await?.into_iter().rev()).await
}

/// Reads and validates a snapshot's manifest. Does not check the parts.
pub async fn read_snapshot_manifest(
    bucket: &KeyedBucket,
    cluster_id: &str,
    index: LogIndex,
) -> Result<SnapshotManifest, ReadError> {
    twice(|| read_manifest(bucket, cluster_id, index)).await
}

async fn read_manifest(bucket: &KeyedBucket, cluster_id: &str, index: LogIndex) -> Result<SnapshotManifest, ReadError> {
    let key = layout::snapshot_manifest(index);
    let bytes = get(&**bucket, &key).await?;
    let manifest = decode_snapshot_manifest(bucket, &key, &bytes).await?;
    if manifest.cluster_id != cluster_id {
        return Err(ReadError::bad(
            key,
            format!(
                "it belongs to cluster {}, this is {cluster_id}: use another storage.key_prefix",
                manifest.cluster_id
            ),
        ));
    }
    if manifest.last_index != index {
        return Err(ReadError::bad(key, format!("it is of snapshot {}", manifest.last_index)));
    }
    Ok(manifest)
}

/// Streams a snapshot's rows in order, one part at a time.
///
/// Verifies every checksum except the SHA-256 in a part's name. The stream ends after its first error.
pub fn load_snapshot(
    bucket: KeyedBucket,
    manifest: &SnapshotManifest,
) -> BoxStream<'static, Result<Vec<Row>, ReadError>> {
    load_within(bucket, manifest, load_bytes_max())
}

impl ObjectLog {
    /// Like [`load_snapshot`], within this log's [limit](Self::limit_read_ahead) on reading ahead.
    pub fn load_snapshot(&self, manifest: &SnapshotManifest) -> BoxStream<'static, Result<Vec<Row>, ReadError>> {
        load_within(self.bucket().clone(), manifest, self.decoded_bytes_max.min(LOAD_BYTES_MAX))
    }
}

fn load_within(
    bucket: KeyedBucket,
    manifest: &SnapshotManifest,
    bytes_max: u64,
) -> BoxStream<'static, Result<Vec<Row>, ReadError>> {
    let manifest = Arc::new(manifest.clone());
    let parts = (0..manifest.parts.len()).collect();
    // The manifest's CRC and size of the rows detect corruption. SHA-256 would take an eighth of a restore's CPU time.
    read_parts(bucket, manifest, parts, Check::Rows, bytes_max).map(|part| part.map(|part| part.rows)).boxed()
}

/// Like [`load_snapshot`], but from the last part to the first. The rows within a part stay in order.
pub fn load_snapshot_backwards(
    bucket: KeyedBucket,
    manifest: Arc<SnapshotManifest>,
) -> BoxStream<'static, Result<Vec<Row>, ReadError>> {
    let parts = (0..manifest.parts.len()).rev().collect();
    read_parts(bucket, manifest, parts, Check::Rows, load_bytes_max()).map(|part| part.map(|part| part.rows)).boxed()
}

/// How much of a part is verified against the manifest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    /// Everything except the SHA-256. For restores.
    Rows,
    /// The same, but throttled. For parts whose SHA-256 this process computed from the same bytes as their CRC.
    Written,
    /// The SHA-256 too, because later snapshots reuse parts by it. Throttled, as the node is serving meanwhile.
    Sha256,
}

/// Streams the parts with the given numbers, in that order.
pub(crate) fn read_parts(
    bucket: KeyedBucket,
    manifest: Arc<SnapshotManifest>,
    numbers: Vec<usize>,
    check: Check,
    bytes_max: u64,
) -> BoxStream<'static, Result<PartFile, ReadError>> {
    let budget = ReadBudget::new(bytes_max);
    let pool = Arc::new(BufferPool::default());
    let part_reader = PartReader { bucket, manifest, check, pool };
    let fetcher = part_reader.clone();

    // Memory permits are acquired in order. The fetches are yielded as futures and then run concurrently.
    #[allow(clippy::async_yields_async)]
    let fetches = stream::iter(numbers).then(move |number| {
        let part_reader = fetcher.clone();
        let budget = budget.clone();
        async move {
            let permit = match part_reader.manifest.parts.get(number) {
                Some(part) => budget.acquire(part.bytes.saturating_add(part.rows_bytes)).await,
                None => None,
            };
            async move { (number, part_reader.fetch(number).await, permit) }
        }
    });

    let parts = fetches
        .buffered(PARTS_PARALLEL)
        .map(move |(number, fetched, permit)| {
            let part_reader = part_reader.clone();
            // Spawned, because the stream is not polled while the consumer processes a part.
            let decoded = netsy_runtime::spawn(async move {
                // Fetches the part once more if it is invalid.
                let part = part_reader.decode_fetched(number, fetched?).await;
                part.map(|part| (part, permit))
            });
            async move {
                decoded.await.unwrap_or_else(|e| {
                    Err(ReadError::bad(layout::SNAPSHOTS, format!("reading part {number} was aborted: {e}")))
                })
            }
        })
        .buffered(DECODED_AHEAD)
        // The permit is released on delivery, so memory that the consumer holds is not bounded here.
        .map(|part| part.map(|(part, _permit)| part));
    reader::end_after_error(parts)
}

/// State shared by the reads of one snapshot's parts.
#[derive(Clone)]
struct PartReader {
    bucket: KeyedBucket,
    manifest: Arc<SnapshotManifest>,
    check: Check,
    pool: Arc<BufferPool>,
}

impl PartReader {
    fn manifest_entry(&self, number: usize) -> Result<&SnapshotPart, ReadError> {
        self.manifest.parts.get(number).ok_or_else(|| {
            ReadError::bad(layout::snapshot_manifest(self.manifest.last_index), format!("it has no part {number}"))
        })
    }

    async fn fetch(&self, number: usize) -> Result<Bytes, ReadError> {
        get(&*self.bucket, &self.manifest_entry(number)?.key).await
    }

    /// Decodes a fetched part, and fetches it again if it is invalid.
    async fn decode_fetched(&self, number: usize, fetched: Bytes) -> Result<PartFile, ReadError> {
        let manifest_entry = self.manifest_entry(number)?;
        decode_twice(fetched, || self.fetch(number), |bytes| self.decode(manifest_entry, bytes)).await
    }

    async fn decode(&self, manifest_entry: &SnapshotPart, bytes: Bytes) -> Result<PartFile, ReadError> {
        let pool = self.pool.clone();
        let key = key_to_read(&self.bucket, &manifest_entry.key, &bytes).await?;
        let decoded = match self.check {
            Check::Rows => {
                let decode = move |bytes: &Bytes| Ok((decode_part_in(bytes, key.as_deref(), &pool)?, None));
                reader::decode(bytes, decode).await
            }
            check @ (Check::Written | Check::Sha256) => {
                let decode = move |bytes: &mut Bytes| {
                    let part = decode_part_in(bytes, key.as_deref(), &pool)?;
                    let sha256 = (check == Check::Sha256).then(|| DataKey::part_name(key.as_deref(), &part.sha256()));
                    Ok((part, sha256))
                };
                // Even a small part goes to another thread: throttling sleeps, which an async thread must not.
                let decoded = spawn_throttled(bytes, decode).await;
                decoded.map(|(_, decoded)| decoded)
            }
        };
        let decoded = decoded.map_err(|e| ReadError::aborted(&manifest_entry.key, &e))?;
        let (part, sha256) = decoded.map_err(|e: FormatError| ReadError::format(&manifest_entry.key, &e))?;
        check_part(&self.manifest, manifest_entry, &part, sha256)?;
        Ok(part)
    }
}

/// Checks that an intact part is the one that the manifest references, and that its rows match the snapshot's log.
fn check_part(
    manifest: &SnapshotManifest,
    expected: &SnapshotPart,
    part: &PartFile,
    sha256: Option<String>,
) -> Result<(), ReadError> {
    let bad = |reason: String| Err(ReadError::bad(&expected.key, reason));
    if part.cluster_id != manifest.cluster_id {
        return bad(format!("it belongs to cluster {}", part.cluster_id));
    }

    let summary = &part.summary;
    let matches_manifest = sha256.is_none_or(|sha256| sha256 == expected.sha256)
        && part.bytes == expected.bytes
        && (summary.first_position, summary.last_position) == (expected.first_position, expected.last_position)
        && (summary.rows, summary.rows_crc, summary.rows_bytes)
            == (expected.rows, expected.rows_crc, expected.rows_bytes);
    if !matches_manifest {
        return bad(format!("it is intact, but not the part that snapshot {} names", manifest.last_index));
    }

    let mut runs = manifest.runs.iter().peekable();
    for row in &part.rows {
        while runs.next_if(|run| run.last_index < row.index).is_some() {}
        let has_term_of_run = runs.peek().is_some_and(|run| run.term == row.term);
        if !has_term_of_run || row.revision > manifest.revision {
            return bad(format!(
                "the row at position {} (entry {}, term {}, revision {}) does not fit the snapshot's log",
                row.position, row.index, row.term, row.revision
            ));
        }
    }
    Ok(())
}
