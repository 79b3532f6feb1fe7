//! Writing a snapshot from a stream of rows.

use super::check::{CheckedSnapshot, NotChecked, check_snapshot, check_written};
use super::cut::{Cutter, PART_BYTES_TARGET};
use super::load::list_snapshots;
use crate::control::manifest::{ManifestError, SCHEMA_VERSION, SnapshotManifest, SnapshotPart, TermRun};
use crate::encryption::{KeyedBucket, encode_snapshot_manifest, key_to_read, key_to_write};
use crate::format::encrypted::encrypt;
use crate::format::part::{FinishedPart, decode_part_with};
use crate::format::{DataKey, FormatError, LogPoint, PartBuilder, crc};
use crate::read::ReadError;
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use netsy_api::ids::{LogIndex, NodeId, Revision, Session, UnixMillis};
use netsy_api::log::Row;
use netsy_objects::bucket::BucketError;
use netsy_objects::layout;
use netsy_objects::resolve::{Resolved, create_resolved};
use netsy_runtime::low_priority::spawn_throttled;
use netsy_runtime::memory;
use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Arc;

/// The least average size of a part. Each costs two requests.
const SMALL_PART_BYTES_MIN: u64 = 1 << 20;
/// Parts grow with the database, up to their full size, so that a snapshot has at most about this many.
const SMALL_PARTS_MAX: u64 = 128;

/// The state that a snapshot captures, and its writer.
#[derive(Clone, Debug)]
pub struct SnapshotSpec {
    /// The cluster's name.
    pub cluster_id: String,
    /// The writing node.
    pub node_id: NodeId,
    /// The writing process.
    pub session: Session,
    /// The end of a chunk that is known to be in the object log. The rows are the state after its last entry.
    pub covers: LogPoint,
    /// The term runs of all entries up to `covers`.
    pub runs: Vec<TermRun>,
    /// The lowest readable revision at `covers`.
    pub compact_revision: Revision,
    /// The current time.
    pub created_at: UnixMillis,
    /// The version of the writing binary.
    pub version: String,
}

/// How a snapshot is written.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotOptions {
    /// Average uncompressed size of a part, in bytes.
    pub part_bytes_target: usize,
    /// Parts compressed and uploaded concurrently. Each is held in memory.
    pub parallel: usize,
}

impl Default for SnapshotOptions {
    /// Fits the memory limit. A part can be four times the target, and at least two are uploaded at a time.
    fn default() -> Self {
        let part_bytes_target = PART_BYTES_TARGET.min(memory::OBJECT_WRITES.bytes() / 8);
        Self { part_bytes_target, parallel: memory::OBJECT_WRITES.count(4 * part_bytes_target, 4) }
    }
}

impl SnapshotOptions {
    /// The options for a node whose database has this size. A small database gets smaller parts, and fewer at a time,
    /// or its snapshots would take more memory than its data.
    ///
    /// The part size is a power of two, so that it rarely changes. A snapshot with another size reuses few parts.
    pub fn for_database(database_bytes: u64) -> Self {
        let largest = Self::default();
        let fitting = (database_bytes / SMALL_PARTS_MAX).next_power_of_two().max(SMALL_PART_BYTES_MIN);
        if fitting >= largest.part_bytes_target as u64 {
            return largest;
        }
        Self { part_bytes_target: fitting as usize, parallel: 1 }
    }
}

/// Why writing a snapshot failed.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// A snapshot at the same or a greater index already exists.
    #[error("snapshot {existing} is as new as snapshot {wanted} would be")]
    NotNewer {
        /// The requested index.
        wanted: LogIndex,
        /// The index of the existing snapshot.
        existing: LogIndex,
    },
    /// The row stream or a background task failed.
    #[error("the rows of snapshot {index} could not be read: {reason}")]
    Rows {
        /// The snapshot's index.
        index: LogIndex,
        /// The underlying error.
        reason: String,
    },
    /// The rows do not form a valid state.
    #[error("snapshot {index}: {error}")]
    Format {
        /// The snapshot's index.
        index: LogIndex,
        /// The violation.
        error: FormatError,
    },
    /// The [`SnapshotSpec`] yields an invalid manifest.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// Object storage failed, or an object in it is invalid.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The snapshot was written but failed its check.
    #[error(transparent)]
    NotChecked(#[from] NotChecked),
}

impl From<BucketError> for WriteError {
    fn from(error: BucketError) -> Self {
        WriteError::Read(ReadError::Store(error))
    }
}

/// Writes a snapshot of `rows`, then reads it back and checks it.
///
/// `rows` must ascend by position, in batches of any size. Parts of the newest snapshot are reused if that passes its
/// check. `known` is the newest snapshot that this process has checked. A failed attempt leaves objects for garbage
/// collection to remove.
pub async fn write_snapshot(
    bucket: &KeyedBucket,
    spec: SnapshotSpec,
    rows: impl Stream<Item = Result<Vec<Row>, impl Display>> + Send,
    known: Option<&CheckedSnapshot>,
    options: SnapshotOptions,
) -> Result<CheckedSnapshot, WriteError> {
    let index = spec.covers.last_index;
    let newest = list_snapshots(&**bucket).await?.last().copied();
    let base = match newest {
        Some(existing) if existing >= index => return Err(WriteError::NotNewer { wanted: index, existing }),
        Some(newest) => base_if_intact(bucket, &spec.cluster_id, newest, known).await?,
        None => None,
    };
    let data_key = key_to_write(bucket, &layout::snapshot_manifest(index)).await?;

    let mut writer =
        PartsWriter::new(bucket, &spec, base.as_ref().map(CheckedSnapshot::manifest), data_key.clone(), options);
    let mut rows = std::pin::pin!(rows);
    while let Some(batch) = rows.next().await {
        let batch = batch.map_err(|error| WriteError::Rows { index, reason: error.to_string() })?;
        writer.push(batch).await?;
    }
    let parts = writer.finish().await?;
    netsy_runtime::hold::point("snapshot.parts-written").await;

    let manifest = manifest_of(&spec, base.as_ref(), parts);
    // Fails with `NotNewer` if another node has already written a snapshot at this index.
    create_manifest(bucket, &manifest, data_key.as_deref()).await?;

    let checked = check_written(bucket, &manifest, base.as_ref()).await?;
    // The create succeeded, but the bucket now holds a different snapshot at this index.
    if **checked.manifest() != manifest {
        return Err(WriteError::NotNewer { wanted: index, existing: index });
    }
    Ok(checked)
}

/// The `newest` snapshot, if it passes its check. Checks it now unless it is `known`.
async fn base_if_intact(
    bucket: &KeyedBucket,
    cluster_id: &str,
    newest: LogIndex,
    known: Option<&CheckedSnapshot>,
) -> Result<Option<CheckedSnapshot>, WriteError> {
    if let Some(known) = known.filter(|known| known.index() == newest) {
        return Ok(Some(known.clone()));
    }
    match check_snapshot(bucket, cluster_id, newest, known).await {
        Ok(checked) => Ok(Some(checked)),
        Err(NotChecked::Read(ReadError::Store(error))) if !crate::encryption::lacks_key(&error) => Err(error.into()),
        // A lost race is not damage, so there is no warning.
        Err(reason @ NotChecked::Overtaken { .. }) => {
            tracing::debug!(%reason, "the next snapshot is written in full");
            Ok(None)
        }
        Err(reason) => {
            tracing::warn!(
                event = "snapshot_not_built_on",
                newest = newest.0,
                %reason,
                "the newest snapshot cannot be reused: the next one is written in full"
            );
            Ok(None)
        }
    }
}

fn manifest_of(spec: &SnapshotSpec, base: Option<&CheckedSnapshot>, parts: Vec<SnapshotPart>) -> SnapshotManifest {
    SnapshotManifest {
        schema_version: SCHEMA_VERSION,
        cluster_id: spec.cluster_id.clone(),
        seq: spec.covers.seq,
        term: spec.covers.term,
        last_index: spec.covers.last_index,
        runs: spec.runs.clone(),
        next_position: spec.covers.next_position,
        revision: spec.covers.revision,
        compact_revision: spec.compact_revision,
        state_digest: parts.iter().fold(0, |digest, part| crc::combine(digest, part.rows_crc, part.rows_bytes)),
        rows: parts.iter().map(|part| part.rows).sum(),
        base: base.map(CheckedSnapshot::index),
        node_id: spec.node_id.clone(),
        session: spec.session,
        created_at: spec.created_at,
        version: spec.version.clone(),
        parts,
    }
}

async fn create_manifest(
    bucket: &KeyedBucket,
    manifest: &SnapshotManifest,
    key: Option<&DataKey>,
) -> Result<(), WriteError> {
    let index = manifest.last_index;
    let bytes = encode_snapshot_manifest(manifest, key)?;
    let is_mine = |found: &[u8]| found == &bytes[..];
    let resolved =
        create_resolved(&**bucket, &layout::snapshot_manifest(index), bytes.clone().into(), &is_mine).await?;
    match resolved {
        Resolved::Mine(_) => Ok(()),
        // Another node wrote this snapshot meanwhile. If it is missing, it has been garbage-collected too.
        Resolved::Theirs(_) | Resolved::Missing => Err(WriteError::NotNewer { wanted: index, existing: index }),
    }
}

/// The most rows that are encoded on an async thread. Larger batches go to a blocking thread.
const FILL_INLINE_ROWS: usize = 64;

/// Splits rows into parts.
struct PartSplitter {
    cluster_id: String,
    covers: LogPoint,
    cutter: Cutter,
    part: Option<PartBuilder>,
}

impl PartSplitter {
    /// Appends `rows`, and returns the parts that they complete.
    fn fill(&mut self, rows: &[Row]) -> Result<Vec<PartBuilder>, FormatError> {
        let mut finished = Vec::new();
        for row in rows {
            if row.position >= self.covers.next_position || row.index > self.covers.last_index {
                return Err(FormatError::invalid(format!(
                    "the row at position {} of entry {} is past its end",
                    row.position, row.index
                )));
            }
            let part = self
                .part
                .get_or_insert_with(|| PartBuilder::with_capacity(&self.cluster_id, self.cutter.usual_bytes_max()));
            let row_bytes = part.push(row)?;
            if self.cutter.ends(row.position, row_bytes, part.bytes()) {
                finished.extend(self.part.take());
            }
        }
        Ok(finished)
    }
}

/// Hashes the parts and uploads those that the base lacks, with bounded concurrency.
struct PartsWriter<'a> {
    bucket: &'a KeyedBucket,
    index: LogIndex,
    /// By their names, which differ under another key.
    base: Arc<HashMap<String, SnapshotPart>>,
    key: Option<Arc<DataKey>>,
    parallel: usize,
    /// `None` while it is lent to a blocking thread.
    splitter: Option<PartSplitter>,
    uploads: FuturesUnordered<tokio::task::JoinHandle<Result<(usize, SnapshotPart), WriteError>>>,
    parts: Vec<Option<SnapshotPart>>,
}

impl<'a> PartsWriter<'a> {
    fn new(
        bucket: &'a KeyedBucket,
        spec: &SnapshotSpec,
        base: Option<&'a Arc<SnapshotManifest>>,
        key: Option<Arc<DataKey>>,
        options: SnapshotOptions,
    ) -> Self {
        let base =
            base.into_iter().flat_map(|base| &base.parts).map(|part| (part.sha256.clone(), part.clone())).collect();
        let splitter = PartSplitter {
            cluster_id: spec.cluster_id.clone(),
            covers: spec.covers,
            cutter: Cutter::new(options.part_bytes_target),
            part: None,
        };
        Self {
            bucket,
            index: spec.covers.last_index,
            base: Arc::new(base),
            key,
            parallel: options.parallel.max(1),
            splitter: Some(splitter),
            uploads: FuturesUnordered::new(),
            parts: Vec::new(),
        }
    }

    /// Appends rows and starts uploading the completed parts. Large batches are encoded on a blocking thread, because
    /// encoding megabytes would stall other tasks.
    async fn push(&mut self, rows: Vec<Row>) -> Result<(), WriteError> {
        let index = self.index;
        let Some(mut splitter) = self.splitter.take() else { return Ok(()) };
        let finished = if rows.len() <= FILL_INLINE_ROWS {
            splitter.fill(&rows)
        } else {
            let (filled, finished) = spawn_throttled(splitter, move |splitter| splitter.fill(&rows))
                .await
                .map_err(|e| aborted(index, &e))?;
            splitter = filled;
            finished
        };
        self.splitter = Some(splitter);
        for part in finished.map_err(|error| WriteError::Format { index, error })? {
            self.reuse_or_upload(part).await?;
        }
        Ok(())
    }

    async fn reuse_or_upload(&mut self, part: PartBuilder) -> Result<(), WriteError> {
        let number = self.parts.len();
        self.parts.push(None);
        while self.uploads.len() >= self.parallel {
            self.wait_for_upload().await?;
        }
        let bucket = self.bucket.clone();
        let index = self.index;
        let key = self.key.clone();
        let base = self.base.clone();
        let upload = async move {
            let (_, finished) =
                spawn_throttled(part, PartBuilder::take_finished).await.map_err(|e| aborted(index, &e))?;
            let finished = finished.map_err(|error| WriteError::Format { index, error })?;
            match base.get(&DataKey::part_name(key.as_deref(), finished.sha256())) {
                Some(part) => Ok((number, part.clone())),
                None => Ok((number, upload(&bucket, index, finished, key).await?)),
            }
        };
        self.uploads.push(netsy_runtime::spawn(upload));
        Ok(())
    }

    async fn wait_for_upload(&mut self) -> Result<(), WriteError> {
        let Some(done) = self.uploads.next().await else { return Ok(()) };
        let (number, part) = done.map_err(|e| aborted(self.index, &e))??;
        if let Some(slot) = self.parts.get_mut(number) {
            *slot = Some(part);
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<Vec<SnapshotPart>, WriteError> {
        if let Some(last) = self.splitter.take().and_then(|splitter| splitter.part) {
            self.reuse_or_upload(last).await?;
        }
        while !self.uploads.is_empty() {
            self.wait_for_upload().await?;
        }
        Ok(std::mem::take(&mut self.parts).into_iter().flatten().collect())
    }
}

impl Drop for PartsWriter<'_> {
    fn drop(&mut self) {
        // The snapshot is abandoned, so its uploads are useless.
        self.uploads.iter().for_each(|upload| upload.abort());
    }
}

fn aborted(index: LogIndex, error: &tokio::task::JoinError) -> WriteError {
    WriteError::Rows { index, reason: format!("an upload was aborted: {error}") }
}

/// Uploads a part, or adopts a stored part with the same name and rows. With a data key, the name and the returned
/// `sha256` are an HMAC of the part's SHA-256.
async fn upload(
    bucket: &KeyedBucket,
    index: LogIndex,
    part: FinishedPart,
    data_key: Option<Arc<DataKey>>,
) -> Result<SnapshotPart, WriteError> {
    let rows = part.rows();
    let name = DataKey::part_name(data_key.as_deref(), part.sha256());
    let encode = move |part: &mut FinishedPart| encrypt(part.encode().file, data_key.as_deref());
    let (_, file) = spawn_throttled(part, encode).await.map_err(|e| aborted(index, &e))?;
    let file = file.map_err(|error| WriteError::Format { index, error })?.bytes;

    let key = layout::snapshot_part(index, rows.first_position, &name);
    let mut bytes = file.len() as u64;
    match create_resolved(&**bucket, &key, file.clone(), &|stored| stored == file).await? {
        Resolved::Mine(_) => {}
        // From another attempt at this snapshot, which may have compressed or encrypted it differently.
        Resolved::Theirs(theirs) => {
            let their_key = key_to_read(bucket, &key, &theirs.object.bytes).await?;
            let decoded = decode_part_with(&theirs.object.bytes, their_key.as_deref());
            let their_part = decoded.map_err(|e| ReadError::format(&key, &e))?;
            if DataKey::part_name(their_key.as_deref(), &their_part.sha256()) != name || their_part.summary != rows {
                return Err(ReadError::bad(key, "another part has its name").into());
            }
            bytes = theirs.object.bytes.len() as u64;
        }
        Resolved::Missing => return Err(ReadError::Missing { key }.into()),
    }

    Ok(SnapshotPart {
        key,
        sha256: name,
        bytes,
        first_position: rows.first_position,
        last_position: rows.last_position,
        rows: rows.rows,
        rows_crc: rows.rows_crc,
        rows_bytes: rows.rows_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_grow_with_the_database() {
        let part_mib = |database_mib: u64| SnapshotOptions::for_database(database_mib << 20).part_bytes_target >> 20;
        let largest = SnapshotOptions::default().part_bytes_target >> 20;
        assert_eq!([0, 128, 129, 500, 100_000].map(part_mib), [1, 1, 2, 4, 8].map(|mib| largest.min(mib)));
    }
}
