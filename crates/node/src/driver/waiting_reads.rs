//! Linearizable reads that wait for a read index (R9). One leadership confirmation serves all earlier reads.

use crate::error::Unavailable;
use netsy_api::ids::LogIndex;
use netsy_protocol::read::ReadId;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// Reads that may wait; more are rejected.
const WAITING_READS_MAX: usize = 100_000;

/// The result of waiting for a read index.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadOutcome {
    /// The read may be served once this index is applied.
    Ready(LogIndex),
    /// The read must wait for a Primary again.
    Again,
}

#[derive(Default)]
pub(crate) struct WaitingReads(Mutex<State>);

#[derive(Default)]
struct State {
    /// In ascending order of id.
    waiting: VecDeque<(ReadId, oneshot::Sender<ReadOutcome>)>,
    /// The node has ended, so no read will be released.
    ended: bool,
}

impl WaitingReads {
    /// Call it under the same engine lock that issued `id`. The sender is dropped if the node ends.
    pub(crate) fn wait(&self, id: ReadId) -> Result<oneshot::Receiver<ReadOutcome>, Unavailable> {
        let State { waiting, ended } = &mut *self.0.lock();
        if *ended {
            return Err(Unavailable::Stopped);
        }
        if waiting.len() >= WAITING_READS_MAX {
            // Drop the reads that clients have cancelled.
            waiting.retain(|(_, reply)| !reply.is_closed());
            if waiting.len() >= WAITING_READS_MAX {
                return Err(Unavailable::TooManyRequests);
            }
        }
        let (reply, receiver) = oneshot::channel();
        waiting.push_back((id, reply));
        Ok(receiver)
    }

    pub(crate) fn release(&self, through: ReadId, outcome: ReadOutcome) {
        let mut state = self.0.lock();
        let count = state.waiting.partition_point(|(id, _)| *id <= through);
        let ready: Vec<_> = state.waiting.drain(..count).collect();
        drop(state);
        for (_, reply) in ready {
            // The read may have been cancelled.
            let _ = reply.send(outcome);
        }
    }

    /// Fails all reads when the node ends. The engine may not know that it has ended, and would not release them.
    pub(crate) fn end(&self) {
        let waiting = {
            let mut state = self.0.lock();
            state.ended = true;
            std::mem::take(&mut state.waiting)
        };
        drop(waiting);
    }
}
