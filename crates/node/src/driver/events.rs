//! Inputs from the components that the driver runs.

use super::Output;
use crate::apply::applier::ApplyEvents;
use crate::driver::Driver;
use crate::driver::control::ControlEvents;
use crate::error::{Ended, Unavailable};
use crate::host::observation::Observation;
use crate::log::term_starts::TermStart;
use crate::object_log::loader::LoadEvents;
use crate::object_log::uploader::{UploadEnd, UploadEvents};
use crate::replication::StreamEvents;
use crate::write::LogEvents;
use crate::write::primary::Primary;
use crate::write::queue::{Op, Payload};
use bytes::Bytes;
use netsy_api::ids::{LogIndex, NodeId, Term};
use netsy_api::log::Entry;
use netsy_bucket::control::manifest::Registration;
use netsy_bucket::format::LogPoint;
use netsy_mutants::{Mutant, is_mutant};
use netsy_peer::ForwardReply;
use netsy_protocol::engine::{Creating, NotPrimary};
use netsy_protocol::event::{CallId, Event, LocalSeq, LogPiece, LogSource, StreamId};
use netsy_protocol::message::{Hello, PrimaryHeartbeat, ToPrimary, ToReplica};
use netsy_runtime::simulation::observe;
use std::sync::Arc;

impl LogEvents for Driver {
    fn may_create(&self, term: Term) -> Creating {
        self.query(|engine, _| engine.may_create(term))
    }

    fn appended(&self, term: Term, last: LogIndex, store: Op) -> Result<(), NotPrimary> {
        let queue = &self.workers.log_thread.queue;
        self.step(|engine, now| engine.appended(now, term, last).map(|seq| queue.push(seq, store)))
    }

    fn durable(&self, seq: LocalSeq) {
        self.step(|engine, now| {
            engine.step(now, Event::LocalDone(seq));
            observe(|| Observation::Durable { reported: engine.durable(), stored: self.context.local.durable_index() });
        });
    }

    fn first_entry_changed(&self, index: LogIndex) {
        self.handle(Event::EntriesFrom(index));
    }

    fn installing(&self) {
        self.building_changed();
    }

    fn disk_full(&self, full: bool) {
        self.handle(Event::DiskFull(full));
    }

    fn leading(&self, primary: Arc<Primary>, is_bump_due: bool) {
        if is_bump_due {
            self.spawn("revision bump", |driver| async move { driver.serve_after_bump(primary).await });
        } else {
            self.announce_leading(primary);
        }
    }

    fn halt(&self, why: String) {
        Driver::halt(self, why);
    }
}

impl ApplyEvents for Driver {
    fn is_elected(&self) -> bool {
        self.query(|engine, now| engine.elected_for(now)).is_some()
    }

    fn building_changed(&self) {
        // The Primary may be about to compact, so it first learns what watches will need.
        let needs = self.watch_needs();
        self.step(|engine, now| {
            self.report_watch_needs(&needs, engine, now);
            // Read under the engine's lock: one snapshot may be installed while another is applied.
            engine.step(now, Event::Building(self.context.state.is_building()));
        });
    }

    fn halt(&self, why: String) {
        Driver::halt(self, why);
    }
}

impl StreamEvents for Driver {
    fn accepted(&self, stream: StreamId, hello: Hello, entry_bytes: u64) {
        self.step(|engine, now| {
            engine.step(now, Event::EntryBytes(entry_bytes));
            engine.step(now, Event::StreamHello { stream, hello: Box::new(hello) });
        });
    }

    fn closed(&self, stream: StreamId) {
        self.handle(Event::StreamClosed(stream));
        self.emit(Output::RefreshRole);
    }

    fn heard(&self, stream: StreamId) {
        self.handle(Event::PrimaryHeard(stream));
    }

    fn primary_frame(&self, stream: StreamId, frame: ToReplica, entries: Vec<Arc<Entry>>) {
        let changes_leader = matches!(frame, ToReplica::Welcome(_) | ToReplica::Refused { .. });
        let payload = Payload { entries, ..Payload::default() };
        self.handle_with(payload, Event::FromPrimary { stream, frame });
        if changes_leader {
            self.emit(Output::RefreshRole);
        }
    }

    fn term_reused(&self, stream: StreamId, own: TermStart) {
        self.drop_reused_term(LogSource::Primary(stream), own);
    }

    fn replica_frame(&self, stream: StreamId, frame: ToPrimary) {
        self.handle(Event::FromReplica { stream, frame });
    }

    fn heartbeat(&self, stream: StreamId) -> PrimaryHeartbeat {
        self.query(|engine, _| engine.beat(stream))
    }

    fn term_at(&self, index: LogIndex) -> Option<Term> {
        Driver::term_at(self, index)
    }

    fn acting(&self) -> Option<Arc<Primary>> {
        self.role.acting()
    }
}

impl UploadEvents for Driver {
    fn may_start_chunk(&self, term: Term) -> bool {
        self.query(|engine, _| engine.may_start_chunk(term))
    }

    fn upload_limit(&self) -> LogIndex {
        self.query(|engine, _| engine.upload_limit())
    }

    fn chunk_failed(&self, term: Term) {
        self.handle(Event::ChunkFailed(term));
    }

    fn chunk_uploaded(&self, term: Term, end: &LogPoint) {
        self.handle(self.upload_result(term, end));
    }
}

impl LoadEvents for Driver {
    fn is_elected(&self) -> bool {
        ApplyEvents::is_elected(self)
    }

    fn term_at(&self, index: LogIndex) -> Option<Term> {
        Driver::term_at(self, index)
    }

    fn snapshot_source(&self) -> Option<NodeId> {
        self.query(|engine, _| engine.snapshot_source())
    }

    fn followed(&self) -> Option<NodeId> {
        self.query(|engine, _| engine.followed())
    }

    fn leads_from_disks(&self) -> Option<Term> {
        Driver::leads_from_disks(self)
    }

    fn serves(&self) -> bool {
        self.role.is_primary()
    }

    fn bucket_is_ahead(&self, term: Term, found: &str) {
        Driver::bucket_is_ahead(self, term, found);
    }

    fn term_reused(&self, call: CallId, own: TermStart) {
        self.drop_reused_term(LogSource::Bucket(call), own);
    }

    fn offer(&self, call: CallId, piece: LogPiece, payload: Payload) -> Option<LocalSeq> {
        self.handle_with(payload, Event::LogPiece { call, piece })
    }

    fn halt(&self, why: String) {
        Driver::halt(self, why);
    }
}

impl ControlEvents for Driver {
    fn has_entries(&self) -> bool {
        self.status().end > LogIndex(0)
    }

    fn has_promiser_with_entries(&self) -> bool {
        self.query(|engine, _| engine.has_promiser_with_entries())
    }

    fn is_leaderless(&self) -> bool {
        self.context.state.hub.is_leaderless()
    }

    fn is_leaving(&self) -> bool {
        self.context.host.is_stopping() || self.status().stopping
    }

    fn registrations_read(&self, began: tokio::time::Instant, found: Vec<Registration>) {
        self.observe_registrations(began, found);
    }

    fn displaced(&self, why: String) {
        self.end(Unavailable::LeaderChanged, Ended::Failed(why));
    }
}

impl Driver {
    /// R3: the result of an upload applies only to the chunk that it was sent for.
    fn upload_result(&self, term: Term, end: &LogPoint) -> Event {
        if is_mutant(Mutant::UploadAnswerOfAnyTerm)
            && let Some(later) = self.role.acting().filter(|acting| acting.term != term)
        {
            let local = &self.context.local;
            return Event::ChunkUploaded {
                term: later.term,
                seq: local.uploaded().seq.next(),
                last: local.durable_index(),
            };
        }
        Event::ChunkUploaded { term, seq: end.seq, last: end.last_index }
    }

    pub(crate) async fn serve_last_chunk(&self, request: Bytes) -> ForwardReply {
        self.workers.uploader.serve_last_chunk(self, request).await
    }

    pub(crate) async fn serve_snapshot(&self, from: &NodeId, request: Bytes) -> ForwardReply {
        self.workers.loader.serve_snapshot(from, request).await
    }

    pub(super) fn uploads_ended(&self, primary: &Primary, end: UploadEnd) {
        match end {
            UploadEnd::Stopped => {}
            // The entries that it was uploading may no longer be in the local log.
            UploadEnd::Failed(why) if primary.is_retired() => {
                tracing::debug!(term = primary.term.0, %why, "an upload from a past term failed");
            }
            UploadEnd::Deposed { by, why } => {
                tracing::warn!(
                    event = "log_taken_over",
                    term = primary.term.0,
                    %why,
                    "another process is writing the object log"
                );
                self.handle(Event::ChunkTaken { term: primary.term, by });
            }
            UploadEnd::Failed(why) => {
                tracing::error!(event = "log_not_writable", %why, "this node cannot write the object log");
                self.end(Unavailable::LeaderChanged, Ended::Failed(why));
            }
        }
    }
}
