//! The watch floor, which is announced before an automatic compaction.

use crate::world::World;
use bytes::Bytes;
use futures::task::noop_waker;
use netsy_api::ids::Revision;
use netsy_watch::{NewWatch, WatchHub, WatchItem, WatchOptions};
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Context;

/// Nothing is compacted yet, so an existing watcher continues and still holds back the compaction.
#[test]
fn no_watch_begins_below_the_floor() {
    let key = Bytes::from_static(b"k");
    let world = World::new();
    let hub = WatchHub::without_threads(Arc::new(world.clone()), Revision(1), WatchOptions::default());
    for _ in 2..=10 {
        hub.publish(vec![world.commit(&[(key.clone(), Some(Bytes::from_static(b"v")))], false)]);
    }
    let stream = hub.open(false);
    let compacted_for = |start_revision| {
        stream.create(NewWatch { key: key.clone(), start_revision, ..NewWatch::default() });
        let mut items = VecDeque::new();
        assert!(stream.poll_items(&mut Context::from_waker(&noop_waker()), &mut items, usize::MAX).is_ready());
        items.into_iter().find_map(|item| match item {
            WatchItem::Canceled { compacted, .. } => compacted,
            _ => None,
        })
    };
    assert_eq!(compacted_for(4), None);
    hub.refuse_below(Revision(6));
    // A lower floor that arrives late has no effect.
    hub.refuse_below(Revision(3));
    assert_eq!(compacted_for(5), Some(Revision(6)));
    assert_eq!(compacted_for(6), None);
    assert_eq!(hub.oldest_needed(), Some(Revision(4)));
}
