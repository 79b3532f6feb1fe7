//! Reads one batch of past events for some key ranges.
//!
//! A scan of the log is cheapest while the ranges match many of its rows. Once they match few, the key index finds the rest.

use crate::apply::history::stored_at;
use crate::apply::store::SharedStore;
use bytes::Bytes;
use netsy_api::ids::{LeaseId, Position, Revision};
use netsy_localdb::{Error, Readers, RowMeta, RowMutation};
use netsy_mvcc::watch_match::Matcher;
use netsy_mvcc::{Changes, Event, EventKind, KeyRange, KvRef, ValueRef};
use netsy_runtime::simulation::limit;
use netsy_watch::{CommittedEvents, HistoryBatch, HistoryError, event_bytes};

/// A scan leaves the rest to the index once it has skipped this many rows, and [`SKIPS_PER_EVENT`] more for each event.
const SKIPS_BEFORE_INDEX: usize = 64;
const SKIPS_PER_EVENT: usize = 4;
/// The rows that one batch skips if the ranges are too large for the index.
const SKIPS_MAX: usize = 32_768;
/// A skipped row counts as one more for this many bytes, because its value is read too.
const BYTES_PER_SKIP: usize = 1_024;
/// The keys and versions that the index may visit while it holds the state's lock, which takes about a millisecond.
const INDEX_VISITS_MAX: usize = 65_536;
/// So many visits cost a fraction of one skipped row.
const VISITS_PER_SKIP: usize = 8;
const INDEX_EVENTS_MAX: usize = 2_048;

/// The arguments of [`History::read`](netsy_watch::History::read).
pub(super) struct Request {
    pub(super) from: Revision,
    pub(super) until: Revision,
    pub(super) ranges: Vec<KeyRange>,
    pub(super) bytes_max: usize,
}

/// Whole revisions, and the part of the next that has been read.
struct Collected {
    batch: HistoryBatch,
    bytes: usize,
    events: usize,
    skipped: usize,
}

impl Request {
    /// The inner error is a row that the index names and the database lacks. A compaction may have deleted it since.
    pub(super) fn read(
        &self,
        store: &SharedStore,
        readers: &Readers,
    ) -> Result<Result<HistoryBatch, HistoryError>, Error> {
        let Some(first) = readers.position_of_revision(self.from)? else { return Ok(Ok(self.nothing().batch)) };

        let sample = self.scan(readers, first, limit(SKIPS_BEFORE_INDEX, 2))?;
        if !sample.has_skipped(limit(SKIPS_BEFORE_INDEX, 2)) || sample.batch.through >= self.until {
            return Ok(Ok(sample.batch));
        }

        // Each batch visits the ranges again, which must not cost more than the rows that a scan would skip for that batch.
        let skips = sample.skipped.saturating_mul(self.bytes_max / sample.bytes.max(1));
        let visits_max = skips.saturating_mul(VISITS_PER_SKIP).min(limit(INDEX_VISITS_MAX, 24));
        let rest = sample.batch.through.next()..=self.until;
        let changes = store.read().changes(&self.ranges, rest, limit(INDEX_EVENTS_MAX, 3), visits_max);
        match changes {
            Some(changes) => self.add_changes(sample, changes, readers),
            None => Ok(Ok(self.scan(readers, first, limit(SKIPS_MAX, 8))?.batch)),
        }
    }

    fn nothing(&self) -> Collected {
        let batch = HistoryBatch { revisions: vec![], through: Revision(self.from.0 - 1) };
        Collected { batch, bytes: 0, events: 0, skipped: 0 }
    }

    /// Reads whole revisions from the row at `first`, until the batch is full or has skipped too many rows.
    fn scan(&self, readers: &Readers, first: Position, skips_max: usize) -> Result<Collected, Error> {
        let mut matcher = Matcher::default();
        for range in &self.ranges {
            matcher.add(range.clone(), 0);
        }

        // An entry's rows are stored atomically, so the last revision in the database is complete.
        // Returning false ends the scan.
        let collect = |collected: &mut Collected, row: RowMeta<'_>| {
            if row.revision > collected.batch.through {
                let is_done = collected.bytes >= self.bytes_max || collected.has_skipped(skips_max);
                if is_done || row.revision > self.until {
                    return false;
                }
                collected.batch.through = row.revision;
            }

            match row.what {
                RowMutation::Put { key, .. } | RowMutation::Delete { key } if matcher.has_match(key) => {
                    collected.push(event(key, &row));
                }
                _ => collected.skipped += 1 + row.what.payload_bytes() / BYTES_PER_SKIP,
            }
            true
        };
        readers.collect_after(Position(first.0 - 1), || self.nothing(), collect)
    }

    /// Adds whole revisions of `changes` with their values, until the batch is full. The inner error is a missing row.
    fn add_changes(
        &self,
        mut collected: Collected,
        changes: Changes,
        readers: &Readers,
    ) -> Result<Result<HistoryBatch, HistoryError>, Error> {
        let stored: Vec<Position> = changes.events.iter().filter_map(|event| stored_at(&event.kv)).collect();
        let mut unread = &stored[..];
        let mut values = Vec::new().into_iter();

        for mut event in changes.events {
            if event.kv.mod_revision > collected.batch.through {
                if collected.bytes >= self.bytes_max {
                    return Ok(Ok(collected.batch));
                }
                collected.batch.through = event.kv.mod_revision;
            }

            if let Some(position) = stored_at(&event.kv) {
                if values.len() == 0 {
                    values = readers.values(unread, self.bytes_max)?.into_iter();
                    unread = &unread[values.len()..];
                }
                let Some(value) = values.next().flatten() else {
                    return Ok(Err(HistoryError(format!("the row at position {position} is missing"))));
                };
                event.kv.value = ValueRef::Here(value);
            }
            collected.push(event);
        }

        collected.batch.through = collected.batch.through.max(changes.through);
        Ok(Ok(collected.batch))
    }
}

impl Collected {
    fn push(&mut self, event: Event) {
        self.bytes += event_bytes(&event);
        self.events += 1;

        let revision = event.kv.mod_revision;
        match self.batch.revisions.last_mut() {
            Some(last) if last.revision == revision => last.events.push(event),
            _ => self.batch.revisions.push(CommittedEvents { revision, events: vec![event] }),
        }
    }

    /// Whether the skipped rows exceed what the events justify by `rows`.
    fn has_skipped(&self, rows: usize) -> bool {
        self.skipped >= rows + SKIPS_PER_EVENT * self.events
    }
}

/// `row` must change `key`.
fn event(key: &[u8], row: &RowMeta<'_>) -> Event {
    let deleted = KvRef {
        key: Bytes::copy_from_slice(key),
        create_revision: Revision(0),
        mod_revision: row.revision,
        version: 0,
        lease: LeaseId(0),
        value: ValueRef::Omitted,
    };
    let RowMutation::Put { create_revision, version, lease, value, .. } = row.what else {
        return Event { kind: EventKind::Delete, kv: deleted, prev: None };
    };

    let value = ValueRef::Here(Bytes::copy_from_slice(value.unwrap_or_default()));
    Event { kind: EventKind::Put, kv: KvRef { create_revision, version, lease, value, ..deleted }, prev: None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::etcdserverpb::request_op::Request as Op;
    use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
    use netsy_mvcc::WriteRequest;

    /// Each revision changes 40 busy keys, and a few also change quiet ones. No value stays in the cache. The busy
    /// values are so large that a scan could not skip them all in one batch.
    async fn node_with_history(directory: &std::path::Path) -> crate::Node {
        let node = crate::test_nodes::alone(directory, |config| {
            config.copies_min = 1;
            config.value_cache_bytes_max = 0;
        });
        let node = node.await;
        for round in 0..120 {
            let put = |key: String| {
                let value = format!("v{round}").repeat(if key.starts_with("busy") { 2_500 } else { 1 });
                Op::RequestPut(PutRequest { key: key.into(), value: value.into(), ..Default::default() })
            };
            let mut ops: Vec<_> = (0..40).map(|key| put(format!("busy/{key}"))).collect();
            match round % 20 {
                3 | 4 => ops.extend([put("quiet/b".to_owned()), put("quiet/a".to_owned())]),
                9 => {
                    ops.push(Op::RequestDeleteRange(DeleteRangeRequest { key: "quiet/a".into(), ..Default::default() }))
                }
                _ => {}
            }
            let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
            node.write(WriteRequest::Txn(TxnRequest { success, ..TxnRequest::default() })).await.expect("a write");
        }
        node.components.local.wait_durable(node.components.state.applied_index()).await.expect("durable");
        node
    }

    /// The events up to revision 118, and the number of batches.
    fn replay(node: &crate::Node, ranges: &[KeyRange], bytes_max: usize) -> (Vec<Event>, usize) {
        let mut request = Request { from: Revision(2), until: Revision(118), ranges: ranges.to_vec(), bytes_max };
        let mut events = vec![];
        let mut batches = 0;
        while request.from <= request.until {
            let batch = request
                .read(&node.components.state.store, &node.components.local.readers)
                .expect("read")
                .expect("complete");
            assert!((request.from..=request.until).contains(&batch.through));
            events.extend(batch.revisions.into_iter().flat_map(|revision| revision.events));
            request.from = batch.through.next();
            batches += 1;
        }
        (events, batches)
    }

    #[tokio::test]
    async fn the_index_gives_the_events_that_a_scan_gives() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = node_with_history(directory.path()).await;
        let (all, _) = replay(&node, &[KeyRange::new(b"\0", b"\0")], usize::MAX);

        let quiet = KeyRange::new(b"quiet/", b"quiet0");
        let key = |key: &str| KeyRange::new(key.as_bytes(), b"");
        for ranges in [vec![quiet.clone(), key("quiet/a")], vec![key("busy/7")], vec![key("absent")]] {
            let mut expected = all.clone();
            expected.retain(|event| ranges.iter().any(|range| range.contains(&event.kv.key)));
            assert_eq!(replay(&node, &ranges, usize::MAX), (expected.clone(), 1), "{ranges:?}");
            assert_eq!(replay(&node, &ranges, 1_000).0, expected, "{ranges:?}");
        }
        node.finish().await;
    }
}
