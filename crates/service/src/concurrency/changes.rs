//! Waits for keys to change.

use crate::Service;
use crate::errors::server_stopped;
use crate::migration::stops_serving;
use crate::status::Status;
use crate::watch::ended;
use bytes::Bytes;
use netsy_node::Node;
use netsy_watch::{NewWatch, WatchItem, WatchStream};
use std::collections::VecDeque;
use std::future::poll_fn;

/// The revisions at which some keys change.
pub(super) struct Changes {
    node: Node,
    stream: WatchStream,
    items: VecDeque<WatchItem>,
    revisions: VecDeque<i64>,
}

impl Changes {
    pub(super) fn new(service: &Service, require_leader: bool) -> Self {
        Self {
            node: service.node.clone(),
            stream: service.node.watch_hub().open(require_leader),
            items: VecDeque::new(),
            revisions: VecDeque::new(),
        }
    }

    /// Adds the changes of a key or range that follow revision `after`.
    pub(super) fn watch(&self, key: Bytes, range_end: Bytes, after: i64) {
        self.stream.create(NewWatch { key, range_end, start_revision: after + 1, ..NewWatch::default() });
    }

    /// The next revision with a change. `None` if changes were missed because of a compaction.
    pub(super) async fn next(&mut self) -> Result<Option<i64>, Status> {
        loop {
            if let Some(revision) = self.revisions.pop_front() {
                return Ok(Some(revision));
            }
            match self.items.pop_front() {
                None => tokio::select! {
                    biased;
                    () = stops_serving(&self.node) => return Err(server_stopped()),
                    polled = poll_fn(|cx| self.stream.poll_items(cx, &mut self.items, 1)) => polled.map_err(ended)?,
                },
                Some(WatchItem::Live { events, .. }) => self.revisions.push_back(events.revision().0),
                Some(WatchItem::Replayed(replayed)) => {
                    self.revisions.extend(replayed.parts.iter().map(|(events, _)| events.revision().0));
                }
                Some(WatchItem::Canceled { .. } | WatchItem::CreateFailed { .. }) => return Ok(None),
                Some(WatchItem::Created { .. } | WatchItem::Progress { .. }) => {}
            }
        }
    }
}
