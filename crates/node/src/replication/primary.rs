//! The Primary's end of a stream.

use super::{FRAMES_MAX, Handle, wire};
use crate::host::observation::Observation;
use crate::log::entries::runs_of;
use crate::replication::{StreamEvents, Streams};
use crate::write::primary::Primary;
use crate::write::window::{Cursor, EntryBatch, Next};
use netsy_api::ids::{LogIndex, Term};
use netsy_api::peer::{PrimaryFrame, ReplicaFrame};
use netsy_bucket::format::LogPoint;
use netsy_mutants::{Mutant, is_mutant};
use netsy_peer::{FrameReceiver, FrameSender, Remote, ReplicaStream};
use netsy_protocol::event::StreamId;
use netsy_protocol::message::{Append, ToReplica};
use netsy_protocol::reconcile::Run;
use netsy_runtime::simulation::{self, Work};
use netsy_runtime::spawn_blocking;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
/// Bytes of entries read back for a replica at a time.
const READ_BACK_BYTES: usize = 2 << 20;
/// The first id of accepted streams. The engine numbers the streams that it opens from the other end of the range.
const ACCEPTED_FIRST: u64 = 1 << 63;

/// What has been sent to a replica.
struct SendState {
    primary: Arc<Primary>,
    prev: Run,
    /// The last commit index sent.
    commit: LogIndex,
    window_end: watch::Receiver<LogIndex>,
    unsent: Cursor,
}

impl Streams {
    /// Estimates an entry's size in bytes as the largest of three averages: entries stored since startup; all rows,
    /// since the former may be few; and the entries after `replica_end`, since one large entry vanishes in an overall
    /// average.
    pub(super) fn entry_bytes(&self, primary: Option<Arc<Primary>>, replica_end: LogIndex) -> u64 {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let stored = of(&self.metrics.entry_bytes) / of(&self.metrics.entries).max(1);
        let rows = self.state.store.read().next_position().0.max(1);
        let missing = primary.map_or(0, |primary| {
            let end = *primary.window.watch_end().borrow();
            primary.window.bytes_after(replica_end) / end.0.saturating_sub(replica_end.0).max(1)
        });
        stored.max(of(&self.metrics.db_bytes_in_use) / rows).max(missing)
    }

    /// Serves a replica until its stream closes.
    pub(crate) async fn serve_replica(&self, driver: &dyn StreamEvents, from: &Remote, stream: ReplicaStream) {
        let ReplicaStream { sender, mut receiver } = stream;
        let hello = match receiver.next().await {
            Ok(Some(frame)) => wire::hello(frame),
            _ => return,
        };
        let hello = match hello {
            Ok(hello) if hello.process.node_id == from.node_id && hello.process.session == from.session => hello,
            Ok(_) => {
                tracing::warn!(
                    event = "stream_of_other_name",
                    peer = %from.node_id,
                    "refused a replication stream opened under another process's identity"
                );
                return;
            }
            Err(error) => {
                tracing::warn!(
                    event = "stream_refused",
                    peer = %from.node_id,
                    %error,
                    "refused a replication stream with an invalid handshake"
                );
                return;
            }
        };

        let id = StreamId(ACCEPTED_FIRST + self.open.accepted.fetch_add(1, Ordering::Relaxed));
        let (frames, queue) = mpsc::channel(FRAMES_MAX);
        let (stop, mut stopping) = watch::channel(false);
        self.open.replicas.lock().insert(id, Handle { frames, stop, beat_at: None });
        let entry_bytes = self.entry_bytes(driver.acting(), hello.runs.end().last_index);
        driver.accepted(id, hello, entry_bytes);
        tokio::select! {
            biased;
            _ = self.feed_replica(driver, id, sender, queue) => {}
            () = receive_from_replica(driver, id, from, receiver) => {}
            _ = stopping.wait_for(|stop| *stop) => {}
            () = self.host.wait_ended() => {}
        }
        self.open.replicas.lock().remove(&id);
        driver.closed(id);
    }

    /// Sends the engine's frames and, after its `Welcome`, all entries in order. Returns `None` when the stream must close.
    async fn feed_replica(
        &self,
        driver: &dyn StreamEvents,
        stream: StreamId,
        sender: FrameSender<PrimaryFrame>,
        mut queue: mpsc::Receiver<ToReplica>,
    ) -> Option<()> {
        let mut sending: Option<SendState> = None;
        let mut sent_tail = LogPoint::START;
        let mut applied = self.state.watch_applied();
        let mut uploaded = self.local.watch_uploaded();
        loop {
            // The engine's frames are small, so they go first.
            while let Ok(frame) = queue.try_recv() {
                self.send_frame(driver, &sender, frame, &mut sending, &mut sent_tail).await?;
            }

            let Some(cursor) = &mut sending else {
                // No entries are sent before the `Welcome`.
                let frame = queue.recv().await?;
                self.send_frame(driver, &sender, frame, &mut sending, &mut sent_tail).await?;
                continue;
            };

            let batch = match cursor.primary.window.after(&cursor.unsent, cursor.prev.last_index.next()) {
                Next::Entries(batch) => batch,
                Next::Stored => {
                    // The entries are not in the window. If the database no longer has them, the stream closes.
                    let reading = self.read_back(cursor.prev.last_index.next());
                    self.send_while_waiting(&sender, &mut queue, &mut sent_tail, reading).await.flatten()?
                }
                Next::Nothing => {
                    // With no entries to carry it, a heartbeat reports a new commit index or an uploaded chunk. A
                    // replica that is elected then need not read the chunks that it knows of.
                    let has_new_commit = *applied.borrow_and_update() > cursor.commit;
                    if has_new_commit || uploaded.borrow_and_update().seq > sent_tail.seq {
                        let beat = driver.heartbeat(stream);
                        cursor.commit = beat.commit;
                        let frame = wire::from_primary(&ToReplica::Beat(beat), self.tail_update(&mut sent_tail));
                        sender.send(&frame).await.ok()?;
                        continue;
                    }

                    tokio::select! {
                        biased;
                        frame = queue.recv() => {
                            self.send_frame(driver, &sender, frame?, &mut sending, &mut sent_tail).await?;
                        }
                        changed = cursor.window_end.changed() => changed.ok()?,
                        changed = applied.changed() => changed.ok()?,
                        changed = uploaded.changed() => changed.ok()?,
                    }
                    continue;
                }
            };

            if batch.entries.is_empty() {
                // The entries are appended, but not in the database yet.
                tokio::time::sleep(Duration::from_millis(2)).await;
                continue;
            }

            if batch.is_slow_to_encode() {
                let long = batch.clone();
                let encoding = spawn_blocking(move || {
                    long.encoded();
                });
                self.send_while_waiting(&sender, &mut queue, &mut sent_tail, encoding).await?;
            }

            simulation::delay(Work::Preemption).await;
            let beat = driver.heartbeat(stream);
            if !may_send_commit(beat.term, cursor.primary.term) {
                return None;
            }

            let runs = runs_of(&batch.entries);
            let last = runs.last().copied()?;
            let head = Append { term: cursor.primary.term, prev: cursor.prev, runs, commit: beat.commit };
            simulation::observe(|| Observation::Sent { term: head.term, commit: head.commit });
            cursor.commit = head.commit;
            let head = wire::append_head(&head, self.tail_update(&mut sent_tail));
            sender.append(&head, batch.encoded()).await.ok()?;
            cursor.prev = last;
        }
    }

    /// Sends one of the engine's frames. A `Welcome` also sets where `sending` starts. Returns `None` if the stream must
    /// close.
    async fn send_frame(
        &self,
        driver: &dyn StreamEvents,
        sender: &FrameSender<PrimaryFrame>,
        frame: ToReplica,
        sending: &mut Option<SendState>,
        sent_tail: &mut LogPoint,
    ) -> Option<()> {
        if let ToReplica::Welcome(welcome) = &frame {
            let primary = driver.acting().filter(|primary| primary.term == welcome.term)?;
            let term = driver.term_at(welcome.common)?;
            let window_end = primary.window.watch_end();
            *sending = Some(SendState {
                unsent: primary.window.cursor(),
                primary,
                prev: Run { term, last_index: welcome.common },
                commit: welcome.commit,
                window_end,
            });
        }

        let mut encoded = wire::from_primary(&frame, self.tail_update(sent_tail));
        let is_first = matches!(frame, ToReplica::Welcome(_) | ToReplica::LoadObjectLog);
        if is_first {
            encoded.term_starts = self.local.term_starts.all().iter().map(wire::term_start).collect();
        }
        sender.send(&encoded).await.ok()
    }

    /// The object log's end, unless it has already been sent.
    fn tail_update(&self, sent_tail: &mut LogPoint) -> Option<LogPoint> {
        let tail = self.local.uploaded();
        if tail.seq == sent_tail.seq {
            return None;
        }
        *sent_tail = tail;
        Some(tail)
    }

    /// Waits for `work`, which may take seconds, and keeps sending the engine's frames. Otherwise the replica would
    /// time out, close the stream and start over. Returns `None` if the work or the stream failed.
    async fn send_while_waiting<T>(
        &self,
        sender: &FrameSender<PrimaryFrame>,
        queue: &mut mpsc::Receiver<ToReplica>,
        sent_tail: &mut LogPoint,
        mut work: JoinHandle<T>,
    ) -> Option<T> {
        loop {
            let frame = tokio::select! {
                biased;
                done = &mut work => {
                    if let Err(error) = &done {
                        tracing::warn!(event = "follower_read_failed", %error, "could not read entries for a replica");
                    }
                    return done.ok();
                }
                // This cannot be a `Welcome`, which was the first frame.
                frame = queue.recv() => frame?,
            };
            sender.send(&wire::from_primary(&frame, self.tail_update(sent_tail))).await.ok()?;
        }
    }

    /// Reads and encodes entries that were evicted from memory. Yields `None` if the database no longer has them
    /// either; the replica must then load them from the object log.
    fn read_back(&self, from: LogIndex) -> JoinHandle<Option<Arc<EntryBatch>>> {
        let readers = self.local.readers.clone();
        spawn_blocking(move || match readers.entries_from(from, READ_BACK_BYTES) {
            Ok(entries) => {
                let batch = EntryBatch::new(entries.into_iter().map(|(_, entry)| Arc::new(entry)).collect());
                batch.encoded();
                Some(Arc::new(batch))
            }
            Err(error) => {
                tracing::info!(
                    event = "follower_too_far_behind",
                    %error,
                    "a replica needs entries that this node no longer has"
                );
                None
            }
        })
    }
}

/// Receives receipts and heartbeats until the stream closes.
async fn receive_from_replica(
    driver: &dyn StreamEvents,
    stream: StreamId,
    from: &Remote,
    mut receiver: FrameReceiver<ReplicaFrame>,
) {
    loop {
        match receiver.next().await.map(|frame| frame.map(wire::from_replica)) {
            Ok(Some(Ok(frame))) => driver.replica_frame(stream, frame),
            Ok(Some(Err(error))) => {
                tracing::error!(
                    event = "replica_not_understood",
                    peer = %from.node_id,
                    %error,
                    "could not decode a message from a replica"
                );
                return;
            }
            Ok(None) | Err(_) => return,
        }
    }
}

/// R8: once the Primary of `entries_term` is deposed, the commit index no longer refers to the log that it sends.
fn may_send_commit(commit_term: Term, entries_term: Term) -> bool {
    commit_term == entries_term || is_mutant(Mutant::DeposedSendsNewCommit)
}
