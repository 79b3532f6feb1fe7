//! The Primary's end of a stream.

use super::{FRAMES_MAX, Handle, wire};
use crate::log::entries::runs_of;
use crate::replication::{StreamEvents, Streams};
use crate::write::primary::Primary;
use crate::write::window::{EntryBatch, Next};
use netsy_api::ids::LogIndex;
use netsy_api::peer::{PrimaryFrame, ReplicaFrame};
use netsy_objects::object_log::LogPoint;
use netsy_peer::{FollowerStream, FrameReceiver, FrameSender, Remote};
use netsy_protocol::event::StreamId;
use netsy_protocol::message::{Append, ToReplica};
use netsy_protocol::reconcile::Run;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};
/// Bytes of entries read back for a follower at a time.
const READ_BACK_BYTES: usize = 2 << 20;
/// Numbers of accepted streams begin here: the engine numbers those it opens from the other end.
const ACCEPTED_FIRST: u64 = 1 << 63;

/// What a follower was sent.
struct Sending {
    primary: Arc<Primary>,
    prev: Run,
    /// The commit index it was told.
    commit: LogIndex,
    ends: watch::Receiver<LogIndex>,
}

impl Streams {
    /// What an entry takes on average, in bytes: of those stored since the start, of all rows, as those may have been few,
    /// or of what a replica with the log up to `held` lacks, as one long entry is lost in the average of all.
    pub(super) fn entry_bytes(&self, primary: Option<Arc<Primary>>, held: LogIndex) -> u64 {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let stored = of(&self.metrics.entry_bytes) / of(&self.metrics.entries).max(1);
        let rows = self.state.store.read().next_position().0.max(1);
        let lacks = primary.map_or(0, |primary| {
            let end = *primary.window.watch_end().borrow();
            primary.window.bytes_after(held) / end.0.saturating_sub(held.0).max(1)
        });
        stored.max(of(&self.metrics.db_bytes_in_use) / rows).max(lacks)
    }

    /// Serves a replica that wants to follow; ends with the stream.
    pub(crate) async fn serve_replica(&self, driver: &dyn StreamEvents, from: &Remote, stream: FollowerStream) {
        let FollowerStream { sender, mut receiver } = stream;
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
        self.open.followers.lock().insert(id, Handle { frames, stop });
        let entry_bytes = self.entry_bytes(driver.acting(), hello.runs.end().last_index);
        driver.accepted(id, hello, entry_bytes);
        tokio::select! {
            () = self.send_to_follower(driver, id, sender, queue) => {}
            () = hear_follower(driver, id, from, receiver) => {}
            _ = stopping.wait_for(|stop| *stop) => {}
            () = self.host.wait_ended() => {}
        }
        self.open.followers.lock().remove(&id);
        driver.closed(id);
    }

    /// Primary: what the engine says, and from its welcome on all entries, in order.
    async fn send_to_follower(
        &self,
        driver: &dyn StreamEvents,
        stream: StreamId,
        sender: FrameSender<PrimaryFrame>,
        mut queue: mpsc::Receiver<ToReplica>,
    ) {
        let mut sending: Option<Sending> = None;
        let mut told = LogPoint::START;
        let mut shown = self.state.watch_applied();
        let mut logged = self.local.watch_uploaded();
        loop {
            // What the engine says goes first: it is small.
            while let Ok(frame) = queue.try_recv() {
                if !self.send_frame(driver, &sender, frame, &mut sending, &mut told).await {
                    return;
                }
            }
            let Some(now) = &mut sending else {
                let Some(frame) = queue.recv().await else { return };
                if !self.send_frame(driver, &sender, frame, &mut sending, &mut told).await {
                    return;
                }
                continue;
            };
            let batch = match now.primary.window.after(now.prev.last_index.next()) {
                Next::Entries(batch) => batch,
                Next::Stored => {
                    let reading = self.read_back(now.prev.last_index.next());
                    match self.telling(&sender, &mut queue, &mut told, reading).await.flatten() {
                        Some(batch) => batch,
                        None => return,
                    }
                }
                Next::Nothing => {
                    // The commit index moved, or a chunk landed (a follower that is elected reads no chunk that it knows),
                    // and there is nothing to tell it with.
                    if *shown.borrow_and_update() > now.commit || logged.borrow_and_update().seq > told.seq {
                        let beat = driver.heartbeat(stream);
                        now.commit = beat.commit;
                        if sender.send(&wire::from_primary(&ToReplica::Beat(beat), self.news(&mut told))).await.is_err()
                        {
                            return;
                        }
                        continue;
                    }
                    let frame = tokio::select! {
                        frame = queue.recv() => frame,
                        changed = now.ends.changed() => match changed {
                            Ok(()) => continue,
                            Err(_) => return,
                        },
                        changed = shown.changed() => match changed {
                            Ok(()) => continue,
                            Err(_) => return,
                        },
                        changed = logged.changed() => match changed {
                            Ok(()) => continue,
                            Err(_) => return,
                        },
                    };
                    let Some(frame) = frame else { return };
                    if !self.send_frame(driver, &sender, frame, &mut sending, &mut told).await {
                        return;
                    }
                    continue;
                }
            };
            if batch.entries.is_empty() {
                // Handed over, and about to be in the database.
                tokio::time::sleep(Duration::from_millis(2)).await;
                continue;
            }
            if batch.is_long_to_encode() {
                let long = batch.clone();
                let encoding = spawn_blocking(move || {
                    long.encoded();
                });
                if self.telling(&sender, &mut queue, &mut told, encoding).await.is_none() {
                    return;
                }
            }
            let beat = driver.heartbeat(stream);
            if beat.term != now.primary.term {
                // Deposed meanwhile: what is committed now is not of the log that these entries are from.
                return;
            }
            let runs = runs_of(&batch.entries);
            let Some(last) = runs.last().copied() else { return };
            let head = Append { term: now.primary.term, prev: now.prev, runs, commit: beat.commit };
            now.commit = head.commit;
            let head = wire::append_head(&head, self.news(&mut told));
            if sender.append(&head, batch.encoded()).await.is_err() {
                return;
            }
            now.prev = last;
        }
    }

    async fn send_frame(
        &self,
        driver: &dyn StreamEvents,
        sender: &FrameSender<PrimaryFrame>,
        frame: ToReplica,
        sending: &mut Option<Sending>,
        told: &mut LogPoint,
    ) -> bool {
        if let ToReplica::Welcome(welcome) = &frame {
            let Some(primary) = driver.acting().filter(|primary| primary.term == welcome.term) else { return false };
            let Some(term) = driver.term_at(welcome.common) else { return false };
            let ends = primary.window.watch_end();
            *sending =
                Some(Sending { primary, prev: Run { term, last_index: welcome.common }, commit: welcome.commit, ends });
        }
        sender.send(&wire::from_primary(&frame, self.news(told))).await.is_ok()
    }

    /// Where the object log ends, if that was not told yet.
    fn news(&self, told: &mut LogPoint) -> Option<LogPoint> {
        let tail = self.local.uploaded();
        if tail.seq == told.seq {
            return None;
        }
        *told = tail;
        Some(tail)
    }

    /// Waits for what may take seconds, and sends what the engine says meanwhile: a replica that hears nothing takes its Primary for
    /// silent, breaks the stream off, and all begins anew. `None`: it came to nothing, or the stream is over.
    async fn telling<T>(
        &self,
        sender: &FrameSender<PrimaryFrame>,
        queue: &mut mpsc::Receiver<ToReplica>,
        told: &mut LogPoint,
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
                // No welcome: that was the first.
                frame = queue.recv() => frame?,
            };
            sender.send(&wire::from_primary(&frame, self.news(told))).await.ok()?;
        }
    }

    /// Entries that left memory, ready to be sent. `None`: they are gone from the database, too, and the follower has to load them
    /// from the object log.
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

/// Primary: takes receipts and signs of life until the stream breaks.
async fn hear_follower(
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
