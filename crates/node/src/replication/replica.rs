//! A replica's end of the stream.

use super::{FRAMES_MAX, Handle, wire};
use crate::host::clock::boot_millis;
use crate::replication::{StreamEvents, Streams};
use crate::write::window::LONG_BYTES;
use netsy_api::ids::NodeId;
use netsy_api::peer::{PrimaryFrame, primary_frame};
use netsy_peer::FrameReceiver;
use netsy_protocol::event::StreamId;
use netsy_protocol::message::{Hello, ToPrimary};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
/// Pause after a stream could not be opened, so that a Primary that is gone is not called without end.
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
        let previous = self.open.following.lock().replace((stream, Handle { frames, stop }));
        if let Some((_, previous)) = previous {
            previous.close();
        }
        let streams = self.clone();
        self.host.spawn("following", async move {
            tokio::select! {
                () = streams.run_following(&*driver, stream, &primary, hello, queue) => {}
                _ = stopping.wait_for(|stop| *stop) => {}
                () = streams.host.wait_ended() => return,
            }
            streams.open.following.lock().take_if(|(id, _)| *id == stream);
            driver.closed(stream);
        });
    }

    /// Replica: runs the stream until it breaks.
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
        let (sender, receiver) = (opened.sender, opened.receiver);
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
            () = send => {}
            () = self.hear_primary(driver,stream, receiver) => {}
        }
    }

    async fn hear_primary(
        &self,
        driver: &dyn StreamEvents,
        stream: StreamId,
        mut receiver: FrameReceiver<PrimaryFrame>,
    ) {
        let mut look = tokio::time::interval(self.heartbeat_interval / 2);
        let mut partial = 0;
        loop {
            let next = tokio::select! {
                biased;
                next = receiver.next() => next,
                _ = look.tick() => {
                    // What else a Primary says waits behind a long entry, which may take longer than it may be silent.
                    let before = std::mem::replace(&mut partial, receiver.partial_bytes());
                    if partial != before {
                        driver.heard(stream);
                    }
                    continue;
                }
            };
            let frame = match next {
                Ok(Some(frame)) => frame,
                Ok(None) => return,
                Err(lost) => {
                    tracing::debug!(%lost, "the replication stream from the Primary failed");
                    return;
                }
            };
            let parts = if entries_bytes(&frame) < LONG_BYTES {
                wire::to_replica(frame)
            } else {
                let mut decoding = spawn_blocking(move || wire::to_replica(frame));
                loop {
                    tokio::select! {
                        biased;
                        decoded = &mut decoding => match decoded {
                            Ok(parts) => break parts,
                            // A panic, which has a line of its own, or the end of this process.
                            Err(_) => return,
                        },
                        // It would take its Primary for silent, and be sent the same again; nor may it fall silent itself.
                        _ = look.tick() => driver.heard(stream),
                    }
                }
            };
            let (frame, entries, log_end) = match parts {
                Ok(parts) => parts,
                Err(error) => {
                    tracing::error!(event = "primary_not_understood", %error, "could not decode a message from the Primary");
                    return;
                }
            };
            if let Some(point) = log_end {
                self.local.observe_uploaded(point);
            }

            if !entries.is_empty() {
                let mut room = std::pin::pin!(self.log_thread.queue.wait_for_space());
                loop {
                    tokio::select! {
                        biased;
                        () = &mut room => break,
                        // This node's disk is slow, and takes nothing more for now: its Primary is not silent.
                        _ = look.tick() => driver.heard(stream),
                    }
                }
            }
            driver.primary_frame(stream, frame, entries);
        }
    }
}

fn entries_bytes(frame: &PrimaryFrame) -> usize {
    match &frame.kind {
        Some(primary_frame::Kind::Append(append)) => append.entries.iter().map(|entry| entry.len()).sum(),
        _ => 0,
    }
}
