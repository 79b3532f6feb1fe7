//! Points in the log of a cluster that copied a running etcd.

use crate::log_fixture::append;
use netsy_api::ids::{LeaseId, LogIndex, Revision, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation, Record};
use netsy_api::record::Migration;
use netsy_api::record::migration::State;
use netsy_backup::{Point, Timeline, history, now};
use netsy_bucket::encryption::KeyedBucket;
use netsy_objects::BucketConfig;
use netsy_runtime::progress::Progress;
use prost::Message;
use tempfile::TempDir;

#[derive(Clone, Copy)]
enum Step {
    Grant,
    Enter(State),
    Put,
    Compact(i64),
}

use Step::{Compact, Enter, Grant, Put};

const COPY: Step = Enter(State::Copying);
const FOLLOW: Step = Enter(State::Following);

struct Log {
    timeline: Timeline,
    start: i64,
    _directory: TempDir,
}

impl Log {
    /// Step `n`, from 1, is one entry in its own chunk, written at minute `n`.
    async fn of(steps: &[Step]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let start = now().0 - 3_600_000;
        let bucket =
            KeyedBucket::without_keys(netsy_objects::open(&BucketConfig::file(directory.path())).await.unwrap().data);
        let mut revision = Revision(1);
        for (number, step) in (1u64..).zip(steps) {
            let mutation = match *step {
                Grant => Mutation::LeaseGrant { id: LeaseId(1), ttl_seconds: 60 },
                Enter(state) => {
                    let value = Migration { copies: 1, ..Migration::default() }.entering(state).encode_to_vec();
                    Mutation::from(Record { name: Migration::RECORD.as_bytes(), value: &value })
                }
                Put => {
                    revision = revision.next();
                    let key = number.to_string().into();
                    let value = "".into();
                    Mutation::Put { key, value, create_revision: revision, version: 1, lease: LeaseId(0) }
                }
                Compact(to) => Mutation::Compact { revision: Revision(to) },
            };
            let index = LogIndex(number);
            let time = UnixMillis(start + number as i64 * 60_000);
            let entry = Entry { index, term: Term(1), time, revision, mutations: vec![mutation] };
            append(&bucket, "live", entry).await;
        }
        Self { timeline: Timeline::open(bucket, &Progress::default()).await.unwrap(), start, _directory: directory }
    }

    async fn has(&self, point: Point) -> bool {
        let outcome = self.timeline.state(point, b"").await;
        outcome.inspect_err(|error| assert!(error.to_string().contains("migration from etcd"), "{error}")).is_ok()
    }

    /// The available revisions up to `last`.
    async fn revisions(&self, last: i64) -> Vec<i64> {
        let mut available = vec![];
        for revision in 1..=last {
            available.extend(self.has(Point::Revision(Revision(revision))).await.then_some(revision));
        }
        available
    }

    /// The available minutes up to `last`.
    async fn minutes(&self, last: i64) -> Vec<i64> {
        let mut available = vec![];
        for minute in 1..=last {
            available.extend(self.has(Point::Time(UnixMillis(self.start + minute * 60_000))).await.then_some(minute));
        }
        available
    }

    async fn history_begins(&self) -> i64 {
        history(&self.timeline, b"key", |_| Ok(())).await.unwrap()[0].first.revision.0
    }
}

#[tokio::test]
async fn history_begins_at_the_compaction_revision_of_etcd() {
    let log = Log::of(&[Grant, COPY, Put, Put, Put, Put, Compact(4), FOLLOW, Put, Compact(6), Put]).await;
    assert_eq!(log.revisions(7).await, [4, 5, 6, 7]);
    assert_eq!(log.minutes(10).await, [8, 9, 10]);
    assert_eq!(log.history_begins().await, 4);
    assert_eq!(log.timeline.ranges().await.unwrap()[0].first.revision, Revision(4));
}

#[tokio::test]
async fn a_copy_of_an_uncompacted_etcd_has_every_revision_but_no_earlier_time() {
    let log = Log::of(&[COPY, Put, Put, FOLLOW, Put, Put]).await;
    assert_eq!(log.revisions(5).await, [1, 2, 3, 4, 5]);
    assert_eq!(log.minutes(5).await, [4, 5]);
    assert_eq!(log.history_begins().await, 1);
}

#[tokio::test]
async fn a_second_copy_leaves_a_gap() {
    let log = Log::of(&[COPY, Put, FOLLOW, Put, Enter(State::Aborted), COPY, Put, Put, Put, Compact(5), FOLLOW]).await;
    assert_eq!(log.revisions(6).await, [1, 2, 3, 5, 6]);
    assert_eq!(log.history_begins().await, 5);
}

#[tokio::test]
async fn an_unfinished_copy_has_no_point() {
    let log = Log::of(&[COPY, Put, Put, Enter(State::Aborted)]).await;
    assert!(log.revisions(3).await.is_empty());
    assert!(!log.has(Point::Latest).await);
    let refusal = netsy_backup::verify(&log.timeline).await.map(drop).unwrap_err().to_string();
    assert!(refusal.contains("migration from etcd"), "{refusal}");
}

#[tokio::test]
async fn a_cluster_that_did_not_migrate_keeps_its_empty_beginning() {
    let log = Log::of(&[Grant, Put, Put, Compact(3), Put]).await;
    assert_eq!(log.revisions(4).await, [1, 2, 3, 4]);
    assert_eq!(log.minutes(4).await, [1, 2, 3, 4]);
}
