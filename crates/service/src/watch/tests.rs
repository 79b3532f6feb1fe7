//! Clients that lose their stream at random points, and resume by the header, by the last event or by progress.

use super::encode::Encoder;
use super::session::Session;
use crate::body::{Body, PREFIX_BYTES};
use crate::frames::Frames;
use crate::status::Status;
use crate::stream::{Requests, Responses};
use bytes::{Buf, Bytes, BytesMut};
use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_api::etcdserverpb::{
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use netsy_api::ids::{LeaseId, Position, Revision};
use netsy_mvcc::{Event, EventKind, KeyRange, KvRef, ValueRef};
use netsy_watch::{ALL_WATCHES, CommittedEvents, History, HistoryBatch, HistoryError, WatchHub, WatchOptions};
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use prost::Message;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

/// The value of a large put. Three of them fill a response, and two a fragment.
const LARGE: &[u8] = &[0; 70 << 10];
const FRAGMENT_BYTES: usize = 150 << 10;
/// Each watcher wants the keys from its own on.
const KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// The events of each revision, from 2 on.
#[derive(Default)]
struct Log(Mutex<Vec<Vec<Event>>>);

impl History for Log {
    fn visible_revision(&self) -> Revision {
        Revision(self.0.lock().len() as i64 + 1)
    }

    fn compact_revision(&self) -> Revision {
        Revision(-1)
    }

    fn is_whole(&self) -> bool {
        true
    }

    fn read(&self, from: Revision, until: Revision, _: &[KeyRange], _: usize) -> Result<HistoryBatch, HistoryError> {
        let log = self.0.lock();
        let through = Revision(until.0.min(from.0 + 5));
        let committed = |at: i64| CommittedEvents { revision: Revision(at), events: log[at as usize - 2].clone() };
        Ok(HistoryBatch { revisions: (from.0..=through.0).map(committed).collect(), through })
    }

    fn previous(&self, wanted: &[(Bytes, Revision)]) -> Result<Vec<Option<KvRef>>, HistoryError> {
        Ok(vec![None; wanted.len()])
    }

    fn values(&self, at: &[Position]) -> Result<Vec<Option<Bytes>>, HistoryError> {
        Ok(vec![None; at.len()])
    }
}

impl Log {
    /// Commits a put of each key whose bit is set in `keys`.
    fn commit(&self, keys: u8, is_large: bool) -> Vec<Event> {
        let revision = self.visible_revision().next();
        let put = |key: &'static str| {
            let value = ValueRef::Here(Bytes::from_static(if is_large { LARGE } else { b"small" }));
            let lease = LeaseId(0);
            let kv =
                KvRef { key: key.into(), create_revision: revision, mod_revision: revision, version: 1, lease, value };
            Event { kind: EventKind::Put, kv, prev: None }
        };
        let chosen = (0..KEYS.len()).filter(|bit| keys & (1 << bit) != 0);
        let events: Vec<Event> = chosen.map(|bit| put(KEYS[bit])).collect();
        self.0.lock().push(events.clone());
        events
    }

    /// The revision and key of every event from the key `first` on.
    fn due(&self, first: &str) -> Vec<(i64, Bytes)> {
        let log = self.0.lock();
        let wanted = log.iter().flatten().filter(|event| event.kv.key >= first);
        wanted.map(|event| (event.kv.mod_revision.0, event.kv.key.clone())).collect()
    }
}

struct Incoming(mpsc::UnboundedReceiver<Bytes>);

impl Requests for Incoming {
    fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        self.0.poll_next_unpin(cx).map(Ok)
    }
}

/// A connection that accepts one write, and then blocks until its client has read it.
#[derive(Default)]
struct Wire(BytesMut);

impl Responses for Wire {
    fn poll_send(&mut self, _: &mut Context<'_>, framed: &mut Frames) -> Poll<Result<(), Status>> {
        if !self.0.is_empty() {
            return Poll::Pending;
        }
        self.0.extend_from_slice(&framed.take_all());
        Poll::Ready(Ok(()))
    }

    fn send_body(&mut self, _: Body) -> BoxFuture<'_, Result<(), Status>> {
        unreachable!("a watch sends encoded responses")
    }

    fn poll_gone(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

impl Wire {
    fn receive(&mut self) -> Option<WatchResponse> {
        let length = self.0.get(1..PREFIX_BYTES)?.get_u32() as usize;
        let framed = self.0.split_to(PREFIX_BYTES + length).freeze();
        Some(WatchResponse::decode(framed.slice(PREFIX_BYTES..)).expect("a valid response"))
    }
}

#[derive(Clone, Copy, Debug)]
enum ResumeBy {
    /// The header of any response, as Node's etcd3 and jetcd do.
    Header,
    /// The last event of a complete response, as Go's client does.
    LastEvent,
    /// Progress notifications, as the bookmarks of kube-apiserver do.
    Progress,
}

struct Watcher {
    id: i64,
    first_key: &'static str,
    resume_by: ResumeBy,
    fragment: bool,
    /// It resumes after this revision.
    reached: i64,
    received: Vec<(i64, Bytes)>,
}

impl Watcher {
    /// Forgets the events that it will receive again.
    fn resume(&mut self) -> RequestUnion {
        self.received.retain(|(revision, _)| *revision <= self.reached);
        RequestUnion::CreateRequest(WatchCreateRequest {
            watch_id: self.id,
            key: self.first_key.into(),
            range_end: "z".into(),
            start_revision: self.reached + 1,
            fragment: self.fragment,
            ..WatchCreateRequest::default()
        })
    }

    fn receive(&mut self, response: &WatchResponse) {
        let kvs = response.events.iter().filter_map(|event| event.kv.as_ref());
        self.received.extend(kvs.clone().map(|kv| (kv.mod_revision, kv.key.clone())));

        let header = response.header.expect("a header").revision;
        let reached = match self.resume_by {
            ResumeBy::Header => Some(header),
            ResumeBy::LastEvent if !response.fragment => kvs.map(|kv| kv.mod_revision).max(),
            ResumeBy::Progress if response.watch_id == ALL_WATCHES => Some(header),
            ResumeBy::LastEvent | ResumeBy::Progress => None,
        };
        self.reached = reached.unwrap_or(self.reached);
    }
}

#[derive(Clone, Debug)]
enum Step {
    Commit {
        keys: u8,
        is_large: bool,
    },
    Publish,
    Replay,
    /// The client reads at most this many responses.
    Read(usize),
    RequestProgress,
    Cancel(i64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (1..16_u8, any::<bool>()).prop_map(|(keys, is_large)| Step::Commit { keys, is_large }),
        4 => Just(Step::Publish),
        4 => Just(Step::Replay),
        6 => (0..5_usize).prop_map(Step::Read),
        2 => Just(Step::RequestProgress),
        1 => (1..4_i64).prop_map(Step::Cancel),
    ]
}

struct World {
    log: Arc<Log>,
    hub: WatchHub,
    unpublished: Vec<Vec<Event>>,
    /// They share one stream.
    watchers: Vec<Watcher>,
}

impl World {
    fn new(clients: &[(ResumeBy, bool)]) -> Self {
        let log = Arc::new(Log::default());
        let options =
            WatchOptions { watch_backlog_bytes_max: 600 << 10, recent_revisions_max: 4, ..WatchOptions::default() };
        let hub = WatchHub::without_threads(log.clone(), Revision(1), options);
        let watcher = |(at, &(resume_by, fragment)): (usize, _)| {
            let id = at as i64 + 1;
            Watcher { id, first_key: KEYS[at], resume_by, fragment, reached: 1, received: Vec::new() }
        };
        Self { log, hub, unpublished: Vec::new(), watchers: clients.iter().enumerate().map(watcher).collect() }
    }

    /// Resumes the watchers on a new stream, which breaks after `steps`.
    fn stream(&mut self, steps: impl IntoIterator<Item = Step>) {
        let (requests, incoming) = mpsc::unbounded();
        let send = |request| {
            let request = WatchRequest { request_union: Some(request) };
            requests.unbounded_send(request.encode_to_vec().into()).expect("an open stream");
        };
        self.watchers.iter_mut().map(Watcher::resume).for_each(send);

        let mut incoming = Incoming(incoming);
        let mut session = Session::new(self.hub.open(false), &mut incoming, Encoder::new(1, 1, FRAGMENT_BYTES), None);
        let mut wire = Wire::default();
        let mut open: Vec<i64> = Vec::new();
        for step in steps {
            assert!(session.poll(&mut Context::from_waker(Waker::noop()), &mut wire).is_pending());
            match step {
                Step::Commit { keys, is_large } => self.unpublished.push(self.log.commit(keys, is_large)),
                Step::Publish => self.hub.publish(std::mem::take(&mut self.unpublished)),
                Step::Replay => drop(self.hub.step(Instant::now())),
                Step::Read(count) => {
                    for response in std::iter::from_fn(|| wire.receive()).take(count) {
                        self.dispatch(&response, &mut open);
                    }
                }
                Step::RequestProgress => send(RequestUnion::ProgressRequest(WatchProgressRequest {})),
                Step::Cancel(watch_id) => send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })),
            }
        }
    }

    /// Passes a response to its watcher, or to all that are `open`.
    fn dispatch(&mut self, response: &WatchResponse, open: &mut Vec<i64>) {
        if response.created {
            open.push(response.watch_id);
        }
        let recipients = if response.watch_id == ALL_WATCHES { open.clone() } else { vec![response.watch_id] };
        for id in recipients {
            self.watchers[id as usize - 1].receive(response);
        }
        if response.canceled {
            open.retain(|id| *id != response.watch_id);
        }
    }
}

fn client() -> impl Strategy<Value = (ResumeBy, bool)> {
    let resume_by = prop_oneof![Just(ResumeBy::Header), Just(ResumeBy::LastEvent), Just(ResumeBy::Progress)];
    (resume_by, any::<bool>())
}

fn config() -> ProptestConfig {
    let seed = std::env::var("NETSY_SEED").map_or(1, |seed| seed.parse().expect("NETSY_SEED is a number"));
    ProptestConfig { rng_seed: RngSeed::Fixed(seed), failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn a_watcher_that_resumes_receives_every_event_once(
        clients in prop::collection::vec(client(), 1..4),
        streams in prop::collection::vec(prop::collection::vec(step(), 1..40), 1..6),
    ) {
        let mut world = World::new(&clients);
        for steps in streams {
world.stream(steps);
}

        let rounds = 20 * world.log.visible_revision().0 as usize;
        world.stream([Step::Publish, Step::Replay, Step::Read(usize::MAX)].into_iter().cycle().take(3 * rounds));
        for watcher in &world.watchers {
            prop_assert_eq!(&watcher.received, &world.log.due(watcher.first_key), "{:?}", watcher.resume_by);
        }
    }
}
