//! Points by time in a log that has entries from a wrong clock.

use crate::log_fixture::append;
use netsy_api::ids::{LeaseId, LogIndex, Revision, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation};
use netsy_backup::{Error, Point, Timeline, now};
use netsy_bucket::encryption::KeyedBucket;
use netsy_objects::BucketConfig;
use netsy_runtime::progress::Progress;

/// The revision at `minute` of a log that began an hour ago, and has one put at each of `minutes`.
async fn revision_at(minutes: &[i64], minute: i64) -> Result<i64, Error> {
    let directory = tempfile::tempdir().unwrap();
    let start = now().0 - 3_600_000;
    let time = |minute: i64| UnixMillis(start + minute * 60_000);
    let bucket =
        KeyedBucket::without_keys(netsy_objects::open(&BucketConfig::file(directory.path())).await.unwrap().data);
    for (number, minute) in (1u64..).zip(minutes) {
        let index = LogIndex(number);
        let revision = Revision(number as i64 + 1);
        let time = time(*minute);
        let key = number.to_string().into();
        let value = "".into();
        let put = Mutation::Put { key, value, create_revision: revision, version: 1, lease: LeaseId(0) };
        let entry = Entry { index, term: Term(1), time, revision, mutations: vec![put] };
        append(&bucket, "clocks", entry).await;
    }
    let timeline = Timeline::open(bucket, &Progress::default()).await?;
    let state = timeline.state(Point::Time(time(minute)), b"").await?;
    assert_eq!(state.keys.len() as i64, state.at.revision.0 - 1);
    Ok(state.at.revision.0)
}

#[tokio::test]
async fn one_write_under_a_wrong_clock_does_not_move_other_points() {
    assert_eq!(revision_at(&[10, 480, 20, 30], 25).await.unwrap(), 4);
    assert_eq!(revision_at(&[10, 20, 30, -480, 40], 25).await.unwrap(), 3);
    assert_eq!(revision_at(&[10, 20, 480, 30], 15).await.unwrap(), 2);
}

#[tokio::test]
async fn a_time_that_the_log_cannot_place_is_refused() {
    let refused = revision_at(&[10, 480, 30], 25).await.unwrap_err();
    assert!(matches!(refused, Error::AmbiguousTime { after: Revision(2), .. }), "{refused}");
    let refused = revision_at(&[10, 480, 20], 25).await.unwrap_err();
    assert!(matches!(refused, Error::Stale { .. }), "{refused}");
}
