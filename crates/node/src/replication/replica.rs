//! A replica's end of the stream.

use super::{FRAMES_MAX, Handle, wire};
use crate::host::clock::boot_millis;
use crate::replication::{StreamEvents, Streams};
use crate::write::window::LARGE_BYTES;
use netsy_api::ids::NodeId;
use netsy_api::peer::{PrimaryFrame, primary_frame};
use netsy_peer::FrameReceiver;
use netsy_protocol::event::StreamId;
use netsy_protocol::message::{Hello, ToPrimary};
use netsy_runtime::spawn_blocking;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Interval;

/// Pause after a stream fails to open, to avoid a busy loop against a Primary that is down.
const OPEN_PAUSE: Duration = Duration::from_millis(20);

impl Streams {
    /// Opens a stream to `primary`, and closes the previous one.
    pub(crate) fn follow(
        self: &Arc<Self>,
        stream: StreamId,
        primary: NodeId,
        hello: Hello,
        driver: Arc<dyn StreamEvents>,
    ) {
        let (frames, queue) = mpsc::channel(FRAMES_MAX);
        let (stop, mut stopping) = watch::channel(false);
        let previous = self.open.following.lock().replace((stream, Handle { frames, stop, beat_at: None }));
        if let Some((_, previous)) = previous {
            previous.close();
        }

        let streams = self.clone();
        self.host.spawn_inline("following", async move {
            tokio::select! {
                biased;
                () = streams.run_following(&*driver, stream, &primary, hello, queue) => {}
                _ = stopping.wait_for(|stop| *stop) => {}
                () = streams.host.wait_ended() => return,
            }

            streams.open.following.lock().take_if(|(id, _)| *id == stream);
            driver.closed(stream);
        });
    }

    /// Runs the stream until it closes.
    async fn run_following(
        &self,
        driver: &dyn StreamEvents,
        stream: StreamId,
        primary: &NodeId,
        hello: Hello,
        mut queue: mpsc::Receiver<ToPrimary>,
    ) {
        let Some(peer) = self.peers.get().and_then(|peers| peers.peer(primary)) else {
            tokio::time::sleep(OPEN_PAUSE).await;
            return;
        };

        peer.connect_now();
        let opened = match peer.follow().await {
            Ok(opened) => opened,
            Err(error) => {
                tracing::debug!(%primary, %error, "no stream to the Primary yet");
                tokio::time::sleep(OPEN_PAUSE).await;
                return;
            }
        };

        let sender = opened.sender;
        let receiver = opened.receiver;
        if sender.send(&wire::follow(&hello)).await.is_err() {
            return;
        }

        let send = async {
            while let Some(frame) = queue.recv().await {
                if sender.send(&wire::to_primary(&frame)).await.is_err() {
                    return;
                }
                self.open.receipt_sent.store(boot_millis(), Ordering::Relaxed);
            }
        };
        tokio::select! {
            biased;
            () = send => {}
            () = self.receive_from_primary(driver, stream, receiver) => {}
        }
    }

    /// Decodes the Primary's frames and passes them to the driver, until the stream closes.
    async fn receive_from_primary(
        &self,
        driver: &dyn StreamEvents,
        stream: StreamId,
        mut receiver: FrameReceiver<PrimaryFrame>,
    ) {
        let mut liveness = tokio::time::interval(self.heartbeat_interval / 2);
        let mut partial_bytes = 0;
        loop {
            let next = tokio::select! {
                biased;
                next = receiver.next() => next,
                _ = liveness.tick() => {
                    // Heartbeats queue behind a large entry, whose transfer may outlast the heartbeat timeout.
                    let before = std::mem::replace(&mut partial_bytes, receiver.partial_bytes());
                    if partial_bytes != before {
                        driver.heard(stream);
                    }
                    continue;
                }
            };
            let frame = match next {
                Ok(Some(received)) => received,
                Ok(None) => return,
                Err(lost) => {
                    tracing::debug!(%lost, "the replication stream from the Primary failed");
                    return;
                }
            };
            let term_starts = frame.term_starts.iter().map(wire::from_term_start);
            if let Some(local_start) = self.local.term_starts.conflict_with(term_starts) {
                // R22: the Primary's log has a different term with the same number as a local term.
                return driver.term_reused(stream, local_start);
            }

            let decoded = if entries_bytes(&frame) < LARGE_BYTES {
                wire::to_replica(frame)
            } else {
                let decoding = spawn_blocking(move || wire::to_replica(frame));
                // An error is a panic, which is logged separately, or the process is exiting.
                let Ok(decoded) = without_timing_out(driver, stream, &mut liveness, decoding).await else { return };
                decoded
            };
            let (frame, entries, log_end) = match decoded {
                Ok(decoded) => decoded,
                Err(error) => {
                    tracing::error!(event = "primary_not_understood", %error, "could not decode a message from the Primary");
                    return;
                }
            };
            if let Some(point) = log_end {
                self.local.observe_uploaded(point);
            }

            if !entries.is_empty() {
                without_timing_out(driver, stream, &mut liveness, self.log_thread.queue.wait_for_space()).await;
            }
            driver.primary_frame(stream, frame, entries);
        }
    }
}

/// Waits for local `work`, and meanwhile reports the Primary as heard, because the delay is this node's own. Otherwise
/// this node would time out its Primary and receive the same entries again. It must also keep sending its heartbeats.
async fn without_timing_out<T>(
    driver: &dyn StreamEvents,
    stream: StreamId,
    liveness: &mut Interval,
    work: impl Future<Output = T>,
) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            biased;
            done = &mut work => return done,
            _ = liveness.tick() => driver.heard(stream),
        }
    }
}

fn entries_bytes(frame: &PrimaryFrame) -> usize {
    match &frame.kind {
        Some(primary_frame::Kind::Append(append)) => append.entries.iter().map(|entry| entry.len()).sum(),
        _ => 0,
    }
}
