//! What the streams that replay a large revision hold in memory.

use crate::world::World;
use bytes::Bytes;
use netsy_api::ids::Revision;
use netsy_watch::{NewWatch, WatchHub, WatchItem, WatchOptions};
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Waker};

#[test]
fn streams_that_resume_one_after_another_share_equal_events() {
    let world = World::new();
    let writes = ["a", "b"].map(|key| (Bytes::from(key), Some(Bytes::from(vec![0; 1 << 20]))));
    world.commit(&writes, false);
    world.lock().readable = Revision(2);
    let hub = WatchHub::without_threads(Arc::new(world.clone()), Revision(2), WatchOptions::default());

    let replay = |range_end: &'static str| {
        let stream = hub.open(false);
        let new = NewWatch { key: "a".into(), range_end: range_end.into(), start_revision: 2, ..NewWatch::default() };
        stream.create(new);
        while hub.step(std::time::Instant::now()) {}

        let mut items = VecDeque::new();
        while stream.poll_items(&mut Context::from_waker(Waker::noop()), &mut items, usize::MAX).is_ready() {}
        let Some(WatchItem::Replayed(mut replayed)) = items.pop_back() else { panic!("nothing was replayed") };
        replayed.parts.remove(0)
    };

    let (first, _) = replay("c");
    let (_, narrow) = replay("b");
    let (second, wide) = replay("c");
    assert!(Arc::ptr_eq(&first, &second));
    assert_eq!((narrow.indexes().count(), wide.indexes().count()), (1, 2));
}
