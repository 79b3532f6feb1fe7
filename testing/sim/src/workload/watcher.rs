//! Watchers that read slowly at times, and resume on another node when their stream ends.

use super::auth;
use super::client::accepting;
use crate::world::{World, sleep, within};
use netsy_api::etcdserverpb::WatchCreateRequest;
use netsy_history::{WatchContent, WatchMessage, WatchRecord, WatchSession};
use netsy_service::Client;
use std::sync::Arc;

/// How long a watcher stays on one node.
const STAY_MS: (u64, u64) = (2_000, 10_000);
/// A silent stream is asked for its progress after this long.
const PROGRESS_MS: u64 = 700;

pub(crate) struct Watcher {
    /// A compaction that overtakes the watcher starts a new record.
    pub(crate) records: Vec<WatchRecord>,
    /// Everything through this revision was received; `None` before the first stream of a record.
    pub(crate) reached: Option<i64>,
    range: (&'static str, &'static str),
}

impl Watcher {
    pub(super) fn new(number: usize) -> Self {
        let record = WatchRecord { name: format!("watcher {number}"), sessions: vec![], complete_through: None };
        Self { records: vec![record], reached: None, range: [("k", "l"), ("k0", "k5"), ("k1", "")][number % 3] }
    }

    pub(crate) fn record(&mut self) -> &mut WatchRecord {
        self.records.last_mut().expect("never empty")
    }

    /// Returns false if the message ends the stream.
    fn receive(&mut self, message: WatchMessage) -> bool {
        let session = self.record().sessions.last_mut().expect("an open stream");
        let (start, revision) = (session.request.start_revision, message.revision);
        let reached = match &message.told {
            WatchContent::Created if start == 0 => Some(revision),
            WatchContent::Created => Some(start - 1),
            WatchContent::Events { events, .. } => events.last().map(netsy_history::revision_of),
            WatchContent::Progress => Some(revision),
            WatchContent::Cancelled { .. } => None,
        };
        session.messages.push(message);
        self.reached = reached.max(self.reached).filter(|_| reached.is_some());
        if reached.is_none() {
            let name = format!("{}'", self.record().name);
            self.records.push(WatchRecord { name, sessions: vec![], complete_through: None });
        }
        reached.is_some()
    }
}

pub(super) async fn run(world: Arc<World>, number: usize) {
    loop {
        sleep(world.between((5, 300))).await;
        let Some(process) = world.pick(&world.started()) else { continue };
        let Some(client) = accepting(&process).map(|running| auth::authorized(&world, &running.client)) else {
            continue;
        };
        within(world.between(STAY_MS), process.run(stream(world.clone(), number, process.machine, client))).await;
        // Lets a cancelled stream end before the next one starts.
        sleep(1).await;
    }
}

async fn stream(world: Arc<World>, number: usize, machine: usize, client: Client) {
    let (reached, (key, range_end)) = {
        let watcher = &world.clients.lock().watchers[number];
        (watcher.reached, watcher.range)
    };
    let recent = (world.log.lock().revision() - 5).max(2);
    let request = WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision: reached.map_or(if world.chance(500) { 0 } else { recent }, |reached| reached + 1),
        progress_notify: true,
        prev_kv: world.chance(500),
        ..Default::default()
    };
    let Ok(mut watch) = client.watch(request.clone()).await else { return };
    let mut session = Some(WatchSession { node: machine as u32, request, messages: vec![] });
    loop {
        let response = match within(PROGRESS_MS, watch.next()).await {
            // Only the lack of a valid token may cancel a watch without a compaction.
            Some(Ok(response)) if response.canceled && response.compact_revision == 0 && world.scenario.auth => return,
            Some(Ok(response)) => response,
            Some(Err(_)) => return,
            None => {
                watch.request_progress();
                continue;
            }
        };
        let is_calm = {
            let clients = &mut *world.clients.lock();
            let watcher = &mut clients.watchers[number];
            watcher.record().sessions.extend(session.take());
            if !watcher.receive(WatchMessage::of(response, world.now())) {
                return world.journal.count("watch compacted");
            }
            clients.calm
        };
        if !is_calm && world.chance(5) {
            sleep(world.between((100, 4_000))).await;
        }
    }
}
