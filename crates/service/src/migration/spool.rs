//! Keeps etcd's changes on disk while its snapshot is copied.
//!
//! etcd serves a watch that is behind in passes of 1,000 revisions. Each pass reads the whole backlog and blocks etcd's
//! writes, so a watch that starts after a long copy may never catch up.

use super::connection::Failure;
use super::copy::{BATCH_BYTES, BATCH_REVISIONS};
use super::error::MigrationError;
use super::scratch_file::ScratchFile;
use super::tail::Batch;
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use netsy_api::etcdserverpb::WatchResponse;
use netsy_api::ids::Revision;
use netsy_mvcc::mirror::Step;
use netsy_runtime::progress::Progress;
use prost::Message;
use std::io;
use std::os::unix::fs::FileExt;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

pub(super) const SPOOL_BYTES_MAX: u64 = 1 << 30;
/// Responses that arrive within this time are merged into one frame.
const FRAME_TIME: Duration = Duration::from_millis(50);

/// A sequence of frames, each a little-endian `u64` length and a `WatchResponse`.
pub(super) struct Spool {
    pub(super) file: ScratchFile,
    pub(super) bytes_max: u64,
}

impl Spool {
    /// Records until the watch fails or the spool is full. What it recorded before remains valid.
    pub(super) async fn record(
        &self,
        responses: impl Stream<Item = Result<WatchResponse, Failure>>,
    ) -> Result<!, MigrationError> {
        let mut responses = pin!(responses);
        while self.file.len() < self.bytes_max {
            let mut frame = WatchResponse::default();
            let mut bytes = 0;
            let due = Instant::now() + FRAME_TIME;
            while bytes < BATCH_BYTES
                && frame.events.len() < BATCH_REVISIONS
                && let Ok(response) = timeout_at(due, responses.try_next()).await
            {
                let response = response?.filter(|response| !response.canceled).ok_or(MigrationError::WatchEnded)?;
                if !response.events.is_empty() {
                    bytes += response.encoded_len();
                    frame.events.extend(response.events);
                }
            }

            if bytes > 0 {
                let frame = frame.encode_to_vec();
                self.file.append([&(frame.len() as u64).to_le_bytes()[..], &frame].concat()).await?;
            }
        }

        Err(MigrationError::Watch(format!("the recorded changes exceed {} bytes", self.bytes_max)))
    }

    /// Commits the recorded revisions to a copy that ends at `last`, until it has caught up with the recorder.
    pub(super) async fn replay<F: Future<Output = Result<(), MigrationError>>>(
        &self,
        mut last: Revision,
        progress: &Progress,
        mut commit: impl FnMut(Vec<Step>) -> F,
    ) -> Result<(), MigrationError> {
        let mut batch = Batch::default();
        let mut offset = 0;
        let mut is_behind = true;
        while is_behind {
            while !batch.is_full() && offset < self.file.len() {
                let (frame, next) = self.frame_at(offset).await?;
                progress.add((next - offset) as usize);
                offset = next;
                batch.add(frame);
            }
            is_behind = batch.is_full();
            let steps = batch.take();

            for step in &steps {
                let &Step::Revision(revision, _) = step else { continue };
                // During a copy, the store would take a gap for a compaction.
                if revision > last.next() {
                    return Err(MigrationError::Watch(format!("etcd sent revision {revision} after {last}")));
                }
                last = last.max(revision);
            }

            commit(steps).await?;
        }
        Ok(())
    }

    /// Also returns the offset of the next frame.
    async fn frame_at(&self, offset: u64) -> io::Result<(WatchResponse, u64)> {
        let read = self.file.read(move |file| {
            let mut len = [0; size_of::<u64>()];
            file.read_exact_at(&mut len, offset)?;
            let start = offset + len.len() as u64;
            let len = u64::from_le_bytes(len);
            let mut frame = vec![0; len as usize];
            file.read_exact_at(&mut frame, start)?;
            Ok((WatchResponse::decode(Bytes::from(frame))?, start + len))
        });
        read.await.map_err(|error| io::Error::other(format!("cannot read the recorded changes: {error}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt, stream};
    use netsy_api::mvccpb::{Event, KeyValue};

    /// One event, large enough to end its frame and its batch.
    fn response(mod_revision: i64) -> Result<WatchResponse, Failure> {
        let kv = Some(KeyValue { mod_revision, value: vec![7; BATCH_BYTES].into(), ..Default::default() });
        Ok(WatchResponse { events: vec![Event { kv, ..Default::default() }], ..Default::default() })
    }

    async fn spool(bytes_max: u64) -> Spool {
        Spool { file: ScratchFile::create(&std::env::temp_dir()).await.unwrap(), bytes_max }
    }

    /// The revisions, and the number of changes in each.
    async fn replayed(spool: &Spool, last: i64) -> Result<Vec<(i64, usize)>, MigrationError> {
        let mut seen = vec![];
        let commit = |steps: Vec<Step>| {
            seen.extend(steps.iter().map(|step| match step {
                Step::Revision(revision, changes) => (revision.0, changes.len()),
                other => panic!("{other:?}"),
            }));
            async { Ok(()) }
        };
        spool.replay(Revision(last), &Progress::default(), commit).await?;
        Ok(seen)
    }

    #[tokio::test]
    async fn a_broken_watch_leaves_its_whole_revisions() {
        let spool = spool(SPOOL_BYTES_MAX).await;
        let responses = stream::iter([5, 6, 7]).map(response);
        assert_eq!(spool.record(responses).await.unwrap_err().to_string(), "etcd ended the watch");
        assert_eq!(replayed(&spool, 6).await.unwrap(), [(5, 1), (6, 1), (7, 1)]);
        assert_eq!(replayed(&spool, 3).await.unwrap_err().to_string(), "etcd sent revision 5 after 3");
    }

    #[tokio::test]
    async fn small_responses_are_replayed_while_the_watch_stays_open() {
        let spool = spool(SPOOL_BYTES_MAX).await;
        let small = |mod_revision| {
            let kv = Some(KeyValue { mod_revision, ..Default::default() });
            Ok(WatchResponse { events: vec![Event { kv, ..Default::default() }], ..Default::default() })
        };
        let all: Vec<_> = (2..3_000).map(|revision| (revision, 1)).collect();
        let replays_all = async {
            while replayed(&spool, 1).await.unwrap() != all {
                tokio::time::sleep(FRAME_TIME).await;
            }
        };
        tokio::select! {
            ended = spool.record(stream::iter(2..3_000).map(small).chain(stream::pending())) => panic!("{ended:?}"),
            outcome = tokio::time::timeout(Duration::from_secs(60), replays_all) => outcome.unwrap(),
        }
    }

    #[tokio::test]
    async fn recording_stops_at_the_limit() {
        let spool = spool(5_000_000).await;
        let responses = stream::iter(2..20).map(response);
        assert_eq!(spool.record(responses).await.unwrap_err().to_string(), "the recorded changes exceed 5000000 bytes");
        assert_eq!(replayed(&spool, 1).await.unwrap(), [(2, 1), (3, 1), (4, 1)]);
    }
}
