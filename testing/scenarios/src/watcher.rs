//! Watchers that resume where their stream broke, on the same node or another.

use crate::connection::connect;
use crate::record::Shared;
use bytes::Bytes;
use netsy_api::etcdserverpb as pb;
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_harness::random::Random;
use netsy_harness::{WatchStream, ops};
use netsy_history::{WatchContent, WatchMessage, WatchRecord, WatchSession};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

/// A progress request is sent after this much silence.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(300);
/// A stream is abandoned after this much silence.
const SILENT_MAX: Duration = Duration::from_secs(4);
/// The pause before opening the next stream.
const RETRY_PAUSE: Duration = Duration::from_millis(150);
/// The mean time that a roaming watcher stays on one node.
const STAY_MS: u64 = 3_000;
/// The most responses that a watcher reads from a stream that it cuts short.
const CUT_RESPONSES_MAX: u64 = 3;

/// One watcher and its records.
pub struct Watcher {
    shared: Arc<Shared>,
    /// Its fixed node, or `None` if it roams.
    home: Option<usize>,
    prefix: Vec<u8>,
    /// It resumes after the last header, instead of the last event or progress notification.
    follows_headers: bool,
    random: Random,
    /// Every event up to this revision has been received.
    reached: Arc<AtomicI64>,
    records: Vec<WatchRecord>,
    name: String,
}

impl Watcher {
    /// A watcher of all keys on one node.
    pub fn of_node(shared: Arc<Shared>, node: usize, random: Random) -> Self {
        let name = format!("watcher of everything at n{}", node + 1);
        Self::new(shared, Some(node), Vec::new(), random, name)
    }

    /// A watcher of a prefix that moves between random nodes.
    pub fn roaming(shared: Arc<Shared>, prefix: &str, random: Random) -> Self {
        let name = format!("roaming watcher of {prefix:?}");
        Self::new(shared, None, prefix.as_bytes().to_vec(), random, name)
    }

    /// A roaming watcher that resumes after the last header, as Node's etcd3 does. It cuts many of its streams short,
    /// while they are still catching up.
    pub fn following_headers(shared: Arc<Shared>, prefix: &str, random: Random) -> Self {
        let name = format!("watcher of {prefix:?} that resumes by the header");
        Self { follows_headers: true, ..Self::new(shared, None, prefix.as_bytes().to_vec(), random, name) }
    }

    fn new(shared: Arc<Shared>, home: Option<usize>, prefix: Vec<u8>, random: Random, name: String) -> Self {
        let record = WatchRecord { name: name.clone(), sessions: Vec::new(), complete_through: None };
        let reached = Arc::new(AtomicI64::new(1));
        Self { shared, home, prefix, follows_headers: false, random, reached, records: vec![record], name }
    }

    /// Its label in reports.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The revision that it has reached.
    pub fn reached(&self) -> Arc<AtomicI64> {
        Arc::clone(&self.reached)
    }

    /// Watches until it reaches the revision in `last`. There, 0 means not known yet, and a negative value means stop
    /// now.
    pub async fn run(mut self, last: Arc<AtomicI64>) -> Vec<WatchRecord> {
        loop {
            let end = last.load(Ordering::SeqCst);
            if end < 0 || end > 0 && self.reached.load(Ordering::SeqCst) >= end {
                break;
            }
            let node = self.home.unwrap_or_else(|| self.random.below(self.shared.nodes.len() as u64) as usize);
            self.session(node, &last).await;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        self.records
    }

    async fn session(&mut self, node: usize, last: &AtomicI64) {
        let Ok(client) = connect(self.shared.nodes[node].address).await else { return };
        let mut stream = client.watch().await;
        let all = self.prefix.is_empty();
        let watched = if all { ops::watch_all() } else { ops::watch_prefix(self.prefix.clone()) };
        let start_revision = self.reached.load(Ordering::SeqCst) + 1;
        let prev_kv = all || self.random.chance(50);
        let request = pb::WatchCreateRequest { start_revision, prev_kv, progress_notify: true, ..watched };
        if stream.try_send(RequestUnion::CreateRequest(request.clone())).await.is_none() {
            return;
        }
        let mut session = WatchSession { node: node as u32 + 1, request, messages: Vec::new() };
        let leave_at = Duration::from_millis(STAY_MS / 2 + self.random.below(STAY_MS));
        let mut compacted = None;
        self.listen(&mut stream, &mut session, last, leave_at, &mut compacted).await;
        if !session.messages.is_empty()
            && let Some(record) = self.records.last_mut()
        {
            record.sessions.push(session);
        }
        if let Some(revision) = compacted {
            // The compacted events are lost to this watcher, so a new record starts at the compaction.
            self.records.push(WatchRecord { name: self.name.clone(), sessions: Vec::new(), complete_through: None });
            self.reached.store(revision - 1, Ordering::SeqCst);
        }
    }

    async fn listen(
        &mut self,
        stream: &mut WatchStream,
        session: &mut WatchSession,
        last: &AtomicI64,
        leave_at: Duration,
        compacted: &mut Option<i64>,
    ) {
        let start = Instant::now();
        let mut heard = Instant::now();
        // A fragmented response counts only once its last fragment has arrived.
        let mut parts = false;
        let cuts_short = self.follows_headers && self.random.chance(70);
        let responses_max = if cuts_short { 1 + self.random.below(CUT_RESPONSES_MAX) as usize } else { usize::MAX };
        loop {
            let end = last.load(Ordering::SeqCst);
            let done = end < 0 || end > 0 && self.reached.load(Ordering::SeqCst) >= end;
            let roams = self.home.is_none() && start.elapsed() > leave_at && end == 0;
            let is_cut = session.messages.len() >= responses_max && end == 0;
            if done || roams || is_cut || heard.elapsed() > SILENT_MAX {
                return;
            }
            match tokio::time::timeout(PROGRESS_INTERVAL, stream.try_next()).await {
                Err(_) => {
                    let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                    if tokio::time::timeout(SILENT_MAX, stream.try_send(progress)).await.ok().flatten().is_none() {
                        return;
                    }
                }
                Ok(Ok(Some(response))) => {
                    heard = Instant::now();
                    let message = WatchMessage::of(response, self.shared.now());
                    if let WatchContent::Cancelled { compact_revision, .. } = message.told {
                        *compacted = (compact_revision > 0).then_some(compact_revision);
                        session.messages.push(message);
                        return;
                    }
                    parts = matches!(message.told, WatchContent::Events { fragment: true, .. });
                    if !parts {
                        self.follow(&message);
                    }
                    session.messages.push(message);
                }
                Ok(_) => {
                    // Drops the fragments of an incomplete response.
                    while parts
                        && matches!(
                            session.messages.last(),
                            Some(WatchMessage { told: WatchContent::Events { fragment: true, .. }, .. })
                        )
                    {
                        session.messages.pop();
                    }
                    return;
                }
            }
        }
    }

    fn follow(&self, message: &WatchMessage) {
        let revision = match &message.told {
            _ if self.follows_headers => message.revision,
            WatchContent::Events { events, .. } => {
                events.iter().filter_map(|event| event.kv.as_ref()).map(|kv| kv.mod_revision).max().unwrap_or(0)
            }
            WatchContent::Progress => message.revision,
            _ => return,
        };
        self.shared.revision.fetch_max(revision, Ordering::SeqCst);
        self.reached.fetch_max(revision, Ordering::SeqCst);
        if self.prefix.is_empty() {
            self.shared.logged.fetch_max(revision, Ordering::SeqCst);
        }
    }
}

/// Whether the watch covers all keys.
pub fn covers_all_keys(request: &pb::WatchCreateRequest) -> bool {
    request.key == Bytes::from_static(ops::OPEN) && request.range_end == Bytes::from_static(ops::OPEN)
}
