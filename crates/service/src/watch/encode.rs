//! Encodes watch responses. Events are encoded once for all watchers, and only the enclosing fields for each.

use crate::body::{PREFIX_BYTES, check_length, put_prefix};
use crate::frames::FramesWriter;
use crate::kv::encode::{kv_len, put_kv};
use crate::status::Status;
use bytes::{BufMut, BytesMut};
use netsy_api::etcdserverpb::{ResponseHeader, WatchResponse};
use netsy_api::fields::{field_len, number_len, put_length, put_number};
use netsy_api::ids::{Revision, Term};
use netsy_api::mvccpb::event::EventType;
use netsy_mvcc::{Event, EventKind};
use netsy_watch::{Encoded, RevisionEvents, Selection};
use prost::Message;
use std::ops::{Range, RangeInclusive};

/// The fields of WatchResponse.
const HEADER_FIELD: u8 = 1;
const WATCH_ID_FIELD: u8 = 2;
const FRAGMENT_FIELD: u8 = 7;
const EVENTS_FIELD: u8 = 11;
/// The fields of Event.
const TYPE_FIELD: u8 = 1;
const KV_FIELD: u8 = 2;
const PREV_KV_FIELD: u8 = 3;

/// Events of one revision for one watcher.
pub(super) type Part<'a> = (&'a RevisionEvents, &'a Selection);

/// The adjacent events `first..end` of one revision.
#[derive(Clone, Copy)]
struct Run<'a> {
    encoded: &'a Encoded,
    first: u32,
    end: u32,
}

impl Run<'_> {
    fn span(self) -> Range<usize> {
        self.encoded.span(self.first, self.end)
    }
}

/// The watcher that a response is for, and its options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Recipient {
    pub(super) watch_id: i64,
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
}

/// Encodes the responses of one stream.
pub(super) struct Encoder {
    ids: ResponseHeader,
    /// The encoded header field of the last response, reused for responses at the same revision.
    header: Vec<u8>,
    header_revision: Option<Revision>,
    fragment_bytes: usize,
}

impl Encoder {
    /// Responses of at least `fragment_bytes` are split for watchers that accept fragments.
    pub(super) fn new(cluster_id: u64, member_id: u64, fragment_bytes: usize) -> Self {
        let ids = ResponseHeader { cluster_id, member_id, ..ResponseHeader::default() };
        Self { ids, header: Vec::new(), header_revision: None, fragment_bytes }
    }

    /// Sets the term of subsequent headers.
    pub(super) fn in_term(&mut self, term: Term) {
        if self.ids.raft_term != term.0 {
            self.ids.raft_term = term.0;
            self.header_revision = None;
        }
    }

    /// Encodes a response without events.
    pub(super) fn put_plain(&self, response: WatchResponse, revision: Revision, out: &mut BytesMut) {
        let header = ResponseHeader { revision: revision.0, ..self.ids };
        let response = WatchResponse { header: Some(header), ..response };
        let length = response.encoded_len();
        out.reserve(PREFIX_BYTES + length);
        put_prefix(out, length);
        response.encode_raw(out);
    }

    /// Encodes all events of `parts` as one response, or as fragments. Returns the number of messages, or fails if one
    /// is too large to send.
    ///
    /// Clients resume after the revision in a header, so it comes from the events and never from the store.
    pub(super) fn put_events<'a>(
        &mut self,
        to: Recipient,
        parts: impl Iterator<Item = Part<'a>> + Clone,
        out: &mut FramesWriter,
    ) -> Result<u64, Status> {
        let mut revisions = parts.clone().map(|(events, _)| events.revision());
        let Some(first) = revisions.next() else { return Ok(0) };
        let last = revisions.last().unwrap_or(first);

        let runs = parts.flat_map(move |(events, selection)| {
            let encoded = events.encoded(to.prev_kv, encode_events);
            selection.runs().map(move |(first, end)| Run { encoded, first, end })
        });
        let length: usize = runs.clone().map(|run| run.span().len()).sum();
        if to.fragment && length >= self.fragment_bytes {
            return self.put_fragments(to, first..=last, runs, out);
        }
        self.put(to.watch_id, last, false, length, runs, out)?;
        Ok(1)
    }

    /// Splits at event boundaries. Each fragment is below the limit, or holds a single event. Only the last one completes
    /// `revisions`, so the others carry the revision before them.
    fn put_fragments<'a>(
        &mut self,
        to: Recipient,
        revisions: RangeInclusive<Revision>,
        runs: impl Iterator<Item = Run<'a>>,
        out: &mut FramesWriter,
    ) -> Result<u64, Status> {
        let previous_revision = Revision(revisions.start().0 - 1);
        let mut fragment = Vec::new();
        let mut length = 0;
        let mut fragment_count = 1;
        for mut run in runs {
            for event in run.first..run.end {
                let event_length = run.encoded.span(event, event + 1).len();
                if length > 0 && length + event_length >= self.fragment_bytes {
                    fragment.push(Run { end: event, ..run });
                    self.put(to.watch_id, previous_revision, true, length, fragment.drain(..), out)?;
                    run.first = event;
                    length = 0;
                    fragment_count += 1;
                }
                length += event_length;
            }
            fragment.push(run);
        }

        self.put(to.watch_id, *revisions.end(), false, length, fragment.into_iter(), out)?;
        Ok(fragment_count)
    }

    fn put<'a>(
        &mut self,
        watch_id: i64,
        revision: Revision,
        fragment: bool,
        events_length: usize,
        runs: impl Iterator<Item = Run<'a>>,
        out: &mut FramesWriter,
    ) -> Result<(), Status> {
        let header = self.header(revision);
        let length = header.len() + number_len(watch_id as u64) + number_len(fragment.into()) + events_length;
        check_length(length)
            .map_err(|error| Status::new(error.code, format!("{}: watch with fragments", error.message)))?;

        out.reserve(PREFIX_BYTES + length);
        let buffer = &mut out.buffer;
        put_prefix(buffer, length);
        buffer.put_slice(header);
        put_number(WATCH_ID_FIELD, watch_id as u64, buffer);
        put_number(FRAGMENT_FIELD, fragment.into(), buffer);
        runs.for_each(|run| out.share(&run.encoded.bytes, run.span()));
        Ok(())
    }

    fn header(&mut self, revision: Revision) -> &[u8] {
        if self.header_revision != Some(revision) {
            let header = ResponseHeader { revision: revision.0, ..self.ids };
            self.header.clear();
            put_length(HEADER_FIELD, header.encoded_len(), &mut self.header);
            header.encode_raw(&mut self.header);
            self.header_revision = Some(revision);
        }
        &self.header
    }
}

/// Encodes a revision's events as they appear in a response, each with its tag and length.
fn encode_events(events: &[Event], with_prev: bool) -> Encoded {
    let total = events.iter().map(|event| field_len(event_len(event, with_prev))).sum();
    let mut bytes = Vec::with_capacity(total);
    let mut encoded = Encoded::default();
    encoded.ends.reserve(events.len());
    for event in events {
        put_length(EVENTS_FIELD, event_len(event, with_prev), &mut bytes);
        put_number(TYPE_FIELD, event_type(event.kind), &mut bytes);
        put_kv(KV_FIELD, &event.kv, &mut bytes);
        if with_prev && let Some(prev) = &event.prev {
            put_kv(PREV_KV_FIELD, prev, &mut bytes);
        }
        encoded.ends.push(bytes.len());
    }
    Encoded { bytes: bytes.into(), ..encoded }
}

/// Length of the Event message.
fn event_len(event: &Event, with_prev: bool) -> usize {
    let prev = if with_prev { event.prev.as_ref() } else { None };
    let prev_length = prev.map_or(0, |prev| field_len(kv_len(prev)));
    number_len(event_type(event.kind)) + field_len(kv_len(&event.kv)) + prev_length
}

fn event_type(kind: EventKind) -> u64 {
    match kind {
        EventKind::Put => EventType::Put as u64,
        EventKind::Delete => EventType::Delete as u64,
    }
}
