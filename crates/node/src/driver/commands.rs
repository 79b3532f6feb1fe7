//! Executes the driver's outputs. Only [`Driver::drain`] calls these methods, one at a time.

use crate::driver::waiting_reads::ReadOutcome;
use crate::driver::{Context, Driver, Output, Workers};
use crate::error::{Ended, StopError, Unavailable};
use crate::host::failpoint;
use crate::host::observation::Observation;
use crate::telemetry::metrics::WritePath;
use crate::write::primary::Primary;
use crate::write::upload_buffer::UploadBuffer;
use netsy_api::ids::{ChunkSeq, LogIndex, Revision, Term};
use netsy_peer::message_wire;
use netsy_protocol::command::Command;
use netsy_protocol::event::Event;
use netsy_runtime::simulation::observe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Driver {
    /// Executes one of the engine's commands. Work that must wait, such as a bucket call, runs in its own task.
    pub(super) fn execute(&self, command: Command) {
        let Workers { streams, peers, loader, .. } = &self.workers;
        match command {
            // These are in the log thread's queue.
            Command::Local { .. } | Command::Note { .. } | Command::NoOp(_) => {}
            Command::Send { to, message } => peers.send(&to, message_wire::encode(&message)),
            Command::TestBucket(term) => self.test_bucket(term),
            Command::Nodes(nodes) => peers.set_nodes(nodes, &self.context.registry),
            Command::Bucket { call, what } => self.begin_call(call, what),
            Command::Abandon(call) => self.cancel_call(call),
            Command::ListAhead => loader.list_ahead(self.query(|engine, _| engine.transfer_source())),
            Command::Follow { stream, primary, hello } => {
                if let Some(this) = self.this.upgrade() {
                    streams.follow(stream, primary, *hello, this);
                }
            }
            Command::ToReplica { stream, frame } => streams.send_to_replica(stream, frame),
            Command::ToPrimary { stream, frame } => streams.send_to_primary(stream, frame),
            Command::CloseStream(stream) => streams.close(stream),
            Command::Show(index) => self.apply_through(index),
            Command::StartUploads { term, after, last_index } => self.start_uploads(term, after, last_index),
            Command::Flush(index) => {
                if let Some(primary) = self.role.acting() {
                    primary.uploads.extend_to(index);
                }
            }
            Command::UploadAtOnce(immediate) => self.set_write_path(immediate),
            Command::Lead { term } => self.lead(term),
            Command::StepDown { term, .. } => self.step_down(term),
            Command::ReadsReady { through, index } => self.reads.release(through, ReadOutcome::Ready(index)),
            Command::ReadsFailed { through } => self.reads.release(through, ReadOutcome::Again),
            Command::RefuseWatchesBelow(floor) => self.refuse_watches_below(floor),
            Command::Compact(revision) => {
                self.notices.agreed_compaction.send_replace(revision);
            }
            Command::Rebuild(why) => self.end(Unavailable::LeaderChanged, Ended::Rebuild(why)),
            Command::Halt(why) => match self.query(|engine, _| engine.lost_commits()) {
                Some(lost) => self.spawn("quarantine", |driver| async move { driver.quarantine(lost, why).await }),
                None => self.halt(why),
            },
            Command::Left => {
                self.notices.left.send_replace(true);
                self.refresh_role();
            }
            Command::Stopped { undone } => {
                self.notices.stopped.send_replace(Some(undone.map(StopError::Undone).map_or(Ok(()), Err)));
            }
            Command::Report(report) => self.report(report),
            Command::Wake(at) => self.timer.wake_by(at),
        }
    }

    /// Applies committed entries through `index` (R8).
    fn apply_through(&self, index: LogIndex) {
        self.mark_committed(index);
        match self.role.acting().filter(|primary| primary.leads()) {
            Some(primary) => primary.apply_through(index),
            None => self.workers.applier.apply_through(index, self),
        }
    }

    /// R4: the seal is in the bucket. Uploads what the local log has beyond it.
    fn start_uploads(&self, term: Term, seal: ChunkSeq, last_index: LogIndex) {
        let Context { config, state, local, .. } = &self.context;
        let Some(point) = self.workers.loader.progress.sealed(seal) else {
            return self.halt(format!("the seal of term {term} at chunk {seal} is not the one that was written"));
        };
        if point.last_index != last_index {
            return self
                .halt(format!("the seal of term {term} follows entry {}, expected {last_index}", point.last_index));
        }
        local.observe_uploaded(point);
        // A Primary that the voters elected is acting already (R18).
        let primary = self.role.acting().filter(|primary| primary.term == term).unwrap_or_else(|| {
            let (immediate, _) = *self.role.write_path.lock();
            let uploads = UploadBuffer::new(local.uploaded().last_index, immediate, config.chunk_bytes);
            let primary = Primary::new(term, state.clone(), uploads);
            self.role.set_acting(Some(primary.clone()));
            primary
        });
        primary.uploads.extend_to(local.durable_index());
        self.spawn("uploads", |driver| async move {
            let end = driver.workers.uploader.run(&primary, &*driver).await;
            driver.uploads_ended(&primary, end);
        });
    }

    fn set_write_path(&self, immediate: bool) {
        let path = WritePath::of(immediate);
        let by = if immediate { "the object log" } else { "the quorum" };
        tracing::info!(event = "write_path_set", path = path.name(), "writes are committed by {by}");
        let primary = self.role.acting();
        let term = primary.as_ref().map(|primary| primary.term);
        let previous = std::mem::replace(&mut *self.role.write_path.lock(), (immediate, term));
        if let Some(primary) = primary {
            primary.uploads.set_immediate(immediate);
            // A term's first path is not a switch.
            if previous == (!immediate, term) {
                self.context.metrics.path(path).switches.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// The whole log is committed. The log thread starts to lead once it is applied.
    fn lead(&self, term: Term) {
        let Some(primary) = self.role.acting().filter(|primary| primary.term == term) else {
            return self.halt(format!("cannot lead term {term} without a seal"));
        };
        failpoint::hit("start.tail-uploaded");
        self.spawn("taking over", |driver| async move {
            let Workers { applier, log_thread, .. } = &driver.workers;
            let applied = driver.context.state.wait_applied(applier.target()).await;
            if applied.is_ok() && !primary.is_retired() {
                log_thread.lead(primary);
            }
        });
    }

    /// Lets the engine confirm reads for `primary`, and then the node accept its requests.
    pub(super) fn announce_leading(&self, primary: Arc<Primary>) {
        self.handle(Event::Leading(primary.term));
        self.emit(Output::Leading(primary));
    }

    pub(super) fn begin_serving(&self, primary: &Arc<Primary>) {
        if self.role.serve(primary) {
            if let Some(millis) = self.query(|engine, now| engine.elected_for(now)) {
                self.context.metrics.take_overs.observe_duration(Duration::from_millis(millis));
            }
            let me = &self.context.registry.me;
            tracing::info!(
                event = "primary_begun",
                term = primary.term.0,
                node = %me.node_id,
                database = %me.incarnation,
                "this node is Primary"
            );
        }
        self.refresh_role();
    }

    /// Fails the waiting writes with an unknown outcome. The evaluator rolls the state back.
    fn step_down(&self, term: Term) {
        let Some(primary) = self.role.set_acting(None) else { return };
        let stopping = self.context.host.is_stopping();
        primary.end(if stopping { Unavailable::Stopped } else { Unavailable::LeaderChanged });
        self.workers.streams.close_replicas();
        if primary.leads() {
            // The engine drains before the host stops.
            if stopping || self.status().stopping {
                tracing::info!(event = "primary_ended", term = term.0, "this node is no longer Primary");
            } else {
                tracing::warn!(event = "primary_ended", term = term.0, "this node is no longer Primary");
            }
        }
        self.refresh_role();
    }

    pub(super) fn refresh_role(&self) {
        let status = self.status();
        let Context { registry, metrics, .. } = &self.context;
        self.role.observe_term(status.term);
        self.notices.elections.lock().observe(&status);
        self.notices.quorum.lock().observe(&status);
        self.observe_delegation();
        self.observe_destination();
        if let Some(manifest) = &status.manifest {
            registry.observe_manifest(manifest);
        }

        let me = &registry.me.node_id;
        let ready = if status.primary_ready { status.primary.map(|(_, process)| process.node_id) } else { None };
        let leader = if self.role.is_primary() { Some(me.clone()) } else { ready.filter(|primary| primary != me) };
        if self.role.set_leader(leader) {
            metrics.leader_changes.fetch_add(1, Ordering::Relaxed);
        }

        self.workers.log_thread.wake_if_paused();
    }

    pub(super) fn refuse_watches_below(&self, floor: Revision) {
        let state = &self.context.state;
        observe(|| Observation::WatchFloor(floor));
        state.hub.refuse_below(floor);
        self.watch_floors.fetch_add(1, Ordering::AcqRel);
        // Read after the floor is in force, so that it includes every watch that started below it.
        self.handle(Event::WatchFloorSet { floor, lowest: state.oldest_watched() });
    }
}
