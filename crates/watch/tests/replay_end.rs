//! The report at the end of a watcher's first replay.

use crate::world::World;
use bytes::Bytes;
use netsy_api::ids::Revision;
use netsy_watch::{NewWatch, OnReplayEnd, ReplayEnd, WatchHub, WatchOptions};
use std::sync::{Arc, mpsc};

#[test]
fn a_replay_reports_once_whether_it_finds_events_or_is_canceled() {
    let world = World::new();
    let hub = WatchHub::without_threads(Arc::new(world.clone()), Revision(1), WatchOptions::default());
    for _ in 2..=10 {
        hub.publish(vec![world.commit(&[(Bytes::from_static(b"k"), Some(Bytes::from_static(b"v")))], false)]);
    }
    world.lock().readable = Revision(10);
    let (sender, reports) = mpsc::channel::<(i64, bool, usize)>();
    let stream = hub.open(false);
    for (watch_id, key, start_revision) in [(1, "k", 6), (2, "other", 2), (3, "k", 2), (4, "k", 11)] {
        let sender = sender.clone();
        let on_end: OnReplayEnd =
            Box::new(move |end: ReplayEnd| sender.send((watch_id, end.caught_up, end.bytes)).unwrap());
        let new = NewWatch { watch_id, key: Bytes::from(key), start_revision, ..NewWatch::default() };
        stream.create_reporting(new, Some(on_end));
    }
    stream.cancel(3);
    while hub.step(std::time::Instant::now()) {}
    drop(stream);
    let mut reports: Vec<(i64, bool, usize)> = reports.try_iter().collect();
    reports.sort_unstable();
    assert_eq!(reports, [(1, true, 10), (2, true, 0), (3, false, 0)]);
}
