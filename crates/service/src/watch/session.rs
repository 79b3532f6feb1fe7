//! One watch stream: passes the client's requests to the hub, and the hub's items to the client.

use super::encode::{Encoder, Recipient};
use super::gate::Gate;
use super::guard::{Create, Guard};
use crate::errors::{cancelled, no_leader, server_stopped};
use crate::frames::{Frames, FramesWriter};
use crate::status::{Code, Status, code_name};
use crate::stream::{Requests, Responses};
use bytes::Bytes;
use netsy_api::etcdserverpb::watch_create_request::FilterType;
use netsy_api::etcdserverpb::watch_request::RequestUnion;
use netsy_api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use netsy_api::ids::{Revision, Term};
use netsy_watch::{
    CreateError, Deliveries, Delivery, NewWatch, Replayed, RevisionEvents, StreamEnd, WatchItem, WatchStream,
};
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Responses are buffered up to this size, then sent.
const OUT_BYTES: usize = 64 << 10;
/// The bytes of items to take from the hub at a time.
const ITEMS_BYTES: usize = 128 << 10;
/// One watcher's events from several revisions share a response, up to this size and number of revisions.
const RESPONSE_BYTES: usize = 256 << 10;
const RESPONSE_REVISIONS_MAX: usize = 1000;

/// The state of one stream between polls.
pub(super) struct Session<'a> {
    stream: WatchStream,
    requests: &'a mut dyn Requests,
    guard: Option<Guard<'a>>,
    /// Create requests passed to the hub.
    creates_passed: u64,
    /// Those of them that the hub has responded to.
    creates_responded: u64,
    /// The numbers of the create requests that were refused, with the reasons. The hub's queue bounds them.
    refusals: VecDeque<(u64, Status)>,
    requests_gate: Gate,
    /// A request that waits for authorization, or for the client to read its pending responses.
    held: Option<WatchRequest>,
    /// Whether the client has half-closed. The stream stays open for events.
    half_closed: bool,
    items: VecDeque<WatchItem>,
    /// How many deliveries or parts of the first item are already encoded.
    parts_encoded: usize,
    encoder: Encoder,
    out: FramesWriter,
    /// The bytes that are being sent.
    sending: Frames,
    /// Message counts since the last `take_counts`.
    received: u64,
    sent: u64,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        stream: WatchStream,
        requests: &'a mut dyn Requests,
        encoder: Encoder,
        guard: Option<Guard<'a>>,
    ) -> Self {
        Self {
            stream,
            requests,
            guard,
            creates_passed: 0,
            creates_responded: 0,
            refusals: VecDeque::new(),
            requests_gate: Gate::new(),
            held: None,
            half_closed: false,
            items: VecDeque::new(),
            parts_encoded: 0,
            encoder,
            out: FramesWriter::default(),
            sending: Frames::default(),
            received: 0,
            sent: 0,
        }
    }

    /// Sets the term of subsequent responses.
    pub(super) fn in_term(&mut self, term: Term) {
        self.encoder.in_term(term);
    }

    /// The numbers of messages received and encoded since the last call.
    pub(super) fn take_counts(&mut self) -> (u64, u64) {
        (std::mem::take(&mut self.received), std::mem::take(&mut self.sent))
    }

    /// Makes all progress that is possible now. Ready when the call has ended.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, sink: &mut dyn Responses) -> Poll<Result<(), Status>> {
        if self.half_closed && sink.poll_gone(cx).is_ready() {
            return Poll::Ready(Err(cancelled()));
        }
        let mut nothing_more = false;
        loop {
            self.take_requests(cx)?;
            while !self.sending.is_empty() {
                ready!(sink.poll_send(cx, &mut self.sending))?;
            }
            // The client and the hub will both wake this task, the hub also when it can accept a held request.
            if nothing_more {
                return Poll::Pending;
            }
            nothing_more = self.fill(cx)?;
            self.sending = std::mem::take(&mut self.out).finish();
        }
    }

    /// Reads requests, unless the client is behind in reading responses.
    fn take_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        loop {
            if let Some(mut request) = self.held.take() {
                // `poll_authorize` rewrites a refused create request into one that the hub rejects. An error ends the
                // whole stream.
                if !self.stream.takes_requests() || self.poll_authorize(cx, &mut request)?.is_pending() {
                    self.held = Some(request);
                    return Ok(());
                }
                self.received += 1;
                self.request(request);
            }

            if self.half_closed {
                return Ok(());
            }
            match self.requests_gate.poll(cx, |cx| self.requests.poll_next(cx)) {
                Poll::Pending => return Ok(()),
                Poll::Ready(Err(status)) => return Err(status),
                Poll::Ready(Ok(None)) => {
                    self.half_closed = true;
                    // Poll again at once, so that `poll_gone` registers for the end of the call.
                    cx.waker().wake_by_ref();
                }
                Poll::Ready(Ok(Some(request))) => self.held = Some(request),
            }
        }
    }

    /// Turns a refused create request into one that the hub rejects, so that the responses stay in order.
    fn poll_authorize(&mut self, cx: &mut Context<'_>, request: &mut WatchRequest) -> Poll<Result<(), Status>> {
        let (Some(guard), Some(RequestUnion::CreateRequest(create))) = (&mut self.guard, &mut request.request_union)
        else {
            return Poll::Ready(Ok(()));
        };
        match ready!(guard.poll_create(cx, create)) {
            Create::Permit => self.creates_passed += 1,
            Create::RefuseWatch(refusal) => {
                self.creates_passed += 1;
                self.refusals.push_back((self.creates_passed, refusal));
                // The hub rejects an empty range.
                create.key = Bytes::from_static(b"refused");
                create.range_end = create.key.clone();
            }
            Create::EndStream(status) => return Poll::Ready(Err(status)),
        }
        Poll::Ready(Ok(()))
    }

    fn request(&self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let on_end = self.guard.as_ref().and_then(|guard| guard.observe_replay(&create));
                self.stream.create_reporting(new_watch(create), on_end);
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.stream.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => self.stream.request_progress(),
            // As in etcd, an empty request is ignored.
            None => {}
        }
    }

    /// Encodes the hub's items, up to [`OUT_BYTES`]. Returns true if the hub has no more.
    fn fill(&mut self, cx: &mut Context<'_>) -> Result<bool, Status> {
        loop {
            while self.out.len() < OUT_BYTES {
                let Some(item) = self.items.pop_front() else { break };
                self.put(item)?;
            }
            if self.out.len() >= OUT_BYTES {
                return Ok(false);
            }
            match self.stream.poll_items(cx, &mut self.items, ITEMS_BYTES) {
                Poll::Pending => return Ok(true),
                Poll::Ready(Ok(())) => self.guard.as_mut().map_or(Ok(()), Guard::recheck)?,
                Poll::Ready(Err(end)) => return Err(ended(end)),
            }
        }
    }

    /// Encodes an item's responses. If the buffer fills up first, the item returns to the front of the queue.
    fn put(&mut self, item: WatchItem) -> Result<(), Status> {
        match item {
            WatchItem::Live { events, deliveries: Deliveries::One(delivery) } => self.put_one(events, delivery),
            WatchItem::Live { events, deliveries: Deliveries::Many(deliveries) } => {
                while let Some(delivery) = deliveries.get(self.parts_encoded) {
                    if self.out.len() >= OUT_BYTES {
                        self.items.push_front(WatchItem::Live { events, deliveries: Deliveries::Many(deliveries) });
                        return Ok(());
                    }
                    let part = std::iter::once((&*events, &delivery.selection));
                    let bytes_before = self.out.len();
                    self.sent += self.encoder.put_events(recipient(delivery), part, &mut self.out)?;
                    self.parts_encoded += 1;
                    if bytes_before == 0 {
                        // The other watchers' responses will have about the same size.
                        let rest = self.out.len().saturating_mul(deliveries.len() - self.parts_encoded);
                        self.out.buffer.reserve(rest.min(OUT_BYTES));
                    }
                }
                self.parts_encoded = 0;
                Ok(())
            }
            WatchItem::Replayed(replayed) => self.put_replayed(replayed),
            plain => {
                let (mut response, revision) = plain_response(plain);
                self.creates_responded += u64::from(response.created);
                let refused = self.refusals.pop_front_if(|(number, _)| *number == self.creates_responded);
                if let Some((_, refusal)) = refused {
                    // The text of a Go gRPC error, which clients compare.
                    response.cancel_reason =
                        format!("rpc error: code = {} desc = {}", code_name(refusal.code), refusal.message);
                }
                self.encoder.put_plain(response, revision, &mut self.out.buffer);
                self.sent += 1;
                Ok(())
            }
        }
    }

    /// Encodes one watcher's events, together with those of the following revisions that go only to the same watcher.
    fn put_one(&mut self, events: Arc<RevisionEvents>, delivery: Delivery) -> Result<(), Status> {
        let to = recipient(&delivery);
        let mut more = Vec::new();
        let mut bytes = events.bytes();
        while let Some(WatchItem::Live { events, deliveries: Deliveries::One(next) }) = self.items.front() {
            bytes += events.bytes();
            if recipient(next) != to || bytes > RESPONSE_BYTES || more.len() + 1 >= RESPONSE_REVISIONS_MAX {
                break;
            }
            if let Some(WatchItem::Live { events, deliveries: Deliveries::One(next) }) = self.items.pop_front() {
                more.push((events, next.selection));
            }
        }
        let first = std::iter::once((&*events, &delivery.selection));
        let parts = first.chain(more.iter().map(|(events, selection)| (&**events, selection)));
        self.sent += self.encoder.put_events(to, parts, &mut self.out)?;
        Ok(())
    }

    fn put_replayed(&mut self, replayed: Box<Replayed>) -> Result<(), Status> {
        let to = Recipient { watch_id: replayed.watch_id, prev_kv: replayed.prev_kv, fragment: replayed.fragment };
        while self.parts_encoded < replayed.parts.len() {
            if self.out.len() >= OUT_BYTES {
                self.items.push_front(WatchItem::Replayed(replayed));
                return Ok(());
            }
            let rest = &replayed.parts[self.parts_encoded..];
            let mut bytes = 0;
            let fits = rest.iter().take(RESPONSE_REVISIONS_MAX).take_while(|(events, _)| {
                bytes += events.bytes();
                bytes <= RESPONSE_BYTES
            });
            let count = fits.count().max(1);
            let parts = rest[..count].iter().map(|(events, selection)| (&**events, selection));
            self.sent += self.encoder.put_events(to, parts, &mut self.out)?;
            self.parts_encoded += count;
        }
        self.parts_encoded = 0;
        Ok(())
    }
}

fn recipient(delivery: &Delivery) -> Recipient {
    Recipient { watch_id: delivery.watch_id, prev_kv: delivery.prev_kv, fragment: delivery.fragment }
}

fn new_watch(create: WatchCreateRequest) -> NewWatch {
    let filters = |filter: FilterType| create.filters.contains(&(filter as i32));
    NewWatch {
        watch_id: create.watch_id,
        start_revision: create.start_revision,
        no_put: filters(FilterType::Noput),
        no_delete: filters(FilterType::Nodelete),
        prev_kv: create.prev_kv,
        fragment: create.fragment,
        progress_notify: create.progress_notify,
        key: create.key,
        range_end: create.range_end,
    }
}

/// The response for an item without events, and the revision for its header.
fn plain_response(item: WatchItem) -> (WatchResponse, Revision) {
    let response = WatchResponse::default();
    match item {
        WatchItem::Created { watch_id, revision } => (WatchResponse { watch_id, created: true, ..response }, revision),
        WatchItem::CreateFailed { error, revision } => {
            let cancel_reason = match error {
                CreateError::RangeEmpty => "mvcc: watcher range is empty",
                CreateError::DuplicateId => "mvcc: duplicate watch ID provided on the WatchStream",
                CreateError::StartNegative => "etcdserver: mvcc: required revision has been compacted",
            };
            let cancel_reason = cancel_reason.to_string();
            (WatchResponse { watch_id: -1, created: true, canceled: true, cancel_reason, ..response }, revision)
        }
        WatchItem::Canceled { watch_id, revision, compacted } => {
            let compact_revision = compacted.map_or(0, |compacted| compacted.0);
            (WatchResponse { watch_id, canceled: true, compact_revision, ..response }, revision)
        }
        WatchItem::Progress { watch_id, revision } => (WatchResponse { watch_id, ..response }, revision),
        // Items with events go through the encoder instead.
        WatchItem::Live { .. } | WatchItem::Replayed(_) => (response, Revision(0)),
    }
}

pub(crate) fn ended(end: StreamEnd) -> Status {
    match end {
        StreamEnd::NoLeader => no_leader(),
        StreamEnd::Stopped => server_stopped(),
        StreamEnd::Failed(error) => {
            Status::new(Code::Unavailable, format!("netsy: watch: history cannot be read: {error}"))
        }
    }
}
