//! Reads a bucket of Go Netsy 1.x: its newest snapshot and the chunks after it, one record per revision.

use crate::error::{Error, Result};
use crate::point::{Moment, now};
use crate::scan::{BlockingOutput, Output};
use bytes::{Buf, Bytes};
use futures::stream::{self, BoxStream, StreamExt};
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term, UnixMillis};
use netsy_api::legacy::Record;
use netsy_api::log::{Mutation, Row};
use netsy_bucket::format::legacy_stream::LegacyReader;
use netsy_bucket::read::{ReadError, get};
use netsy_objects::retry::{list_all, retried};
use netsy_objects::{Bucket, BucketError, layout};
use netsy_runtime::memory;
use std::io::{self, Read};
use std::sync::Arc;
use tokio::runtime::Handle;

/// Chunks have a few MiB at most.
const CHUNK_BYTES: usize = 4 << 20;
const CHUNKS_PARALLEL: usize = 16;
/// Go Netsy writes this key at revision 1, so that clients' revisions start at 2.
const INTERNAL_KEY: &[u8] = b"_netsy";

/// The objects that were listed when it was opened.
#[derive(Clone)]
pub(super) struct LegacyBucket {
    pub(super) bucket: Arc<dyn Bucket>,
    snapshot: Option<String>,
    chunks: Vec<String>,
}

impl LegacyBucket {
    /// `None` if the bucket has no such objects.
    pub async fn open(bucket: Arc<dyn Bucket>) -> Result<Option<Self>> {
        let list = async |prefix| {
            let listed = list_all(&*bucket, prefix, None).await?.into_iter();
            let mut found: Vec<_> =
                listed.filter_map(|object| Some((layout::parse_legacy(&object.key)?, object.key))).collect();
            found.sort();
            Ok::<_, Error>(found)
        };
        // Chunks first: one that is deleted meanwhile is in a snapshot.
        let chunks = list(layout::LEGACY_CHUNKS).await?;
        let snapshot = list(layout::SNAPSHOTS).await?.pop();
        let covered = snapshot.as_ref().map_or(0, |(revision, _)| *revision);
        let chunks: Vec<_> = chunks.into_iter().filter(|(last, _)| *last > covered).map(|(_, key)| key).collect();
        let snapshot = snapshot.map(|(_, key)| key);
        Ok((snapshot.is_some() || !chunks.is_empty()).then_some(Self { bucket, snapshot, chunks }))
    }

    pub(super) async fn scan(&self, output: Output) -> Result<Moment> {
        let Self { bucket, snapshot, chunks } = self.clone();
        let runtime = Handle::current();
        output
            .blocking(move |output| {
                let mut last = Moment { revision: Revision(0), time: now() };
                if let Some(key) = snapshot {
                    let download = runtime.block_on(retried(&*bucket, || bucket.download(&key)))?;
                    let body = download.ok_or_else(|| ReadError::Missing { key: key.clone() })?.body;
                    read_file(&key, Download { runtime: &runtime, body, piece: Bytes::new() }, &mut last, output)?;
                }
                let fetch = async |key: String| get(&*bucket, &key).await.map(|bytes| (key, bytes));
                let parallel = memory::READ_AHEAD.count(CHUNK_BYTES, CHUNKS_PARALLEL);
                let mut chunks = stream::iter(chunks).map(fetch).buffered(parallel);
                while let Some((key, bytes)) = runtime.block_on(chunks.next()).transpose()? {
                    read_file(&key, bytes.reader(), &mut last, output)?;
                }
                Ok(last)
            })
            .await
    }
}

/// Files may overlap.
fn read_file(key: &str, file: impl Read, last: &mut Moment, output: &mut BlockingOutput) -> Result<()> {
    let bad = |reason: String| ReadError::Bad { key: key.to_owned(), reason };
    let mut reader = LegacyReader::new(file).map_err(|error| bad(error.to_string()))?;
    while let Some(record) = reader.next_record().map_err(|error| bad(error.to_string()))? {
        let expected = last.revision.next();
        if record.revision > expected.0 {
            return Err(bad(format!("revisions {expected} to {} before it are missing", record.revision - 1)).into());
        }
        if record.revision == expected.0 {
            let millis = |at: netsy_api::legacy::Timestamp| {
                UnixMillis(at.seconds.saturating_mul(1000).saturating_add(i64::from(at.nanos) / 1_000_000))
            };
            *last = Moment { revision: expected, time: record.created_at.map_or(last.time, millis) };
            if record.dek != 0 || (!record.deleted && record.version < 1) {
                return Err(bad(format!("revision {expected} is encrypted or has no version")).into());
            }
            if expected > Revision(1) || record.key != INTERNAL_KEY {
                output.push(row(record, *last))?;
            }
        }
    }
    Ok(())
}

/// A compacted record has lost its value, but a later one supersedes it.
fn row(record: Record, Moment { revision, time }: Moment) -> Row {
    let Record { key, value, version, .. } = record;
    let create_revision = Revision(record.create_revision);
    let lease = LeaseId(record.lease);
    let mutation = if record.deleted {
        Mutation::Delete { key }
    } else {
        Mutation::Put { key, value, create_revision, version, lease }
    };
    let number = revision.0.unsigned_abs();
    Row { position: Position(number), index: LogIndex(number), term: Term(1), time, revision, sub: 0, mutation }
}

struct Download<'a> {
    runtime: &'a Handle,
    body: BoxStream<'static, Result<Bytes, BucketError>>,
    piece: Bytes,
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let Some(piece) = self.runtime.block_on(self.body.next()) else { return Ok(0) };
            self.piece = piece.map_err(io::Error::other)?;
        }
        (&mut self.piece).reader().read(buffer)
    }
}
