//! Linearizable reads that wait for a proof (R9); one proof serves all that came before it.

use crate::error::Unavailable;
use netsy_api::ids::LogIndex;
use netsy_protocol::read::ReadId;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// Reads that may wait; past it they are refused.
const WAITING_READS_MAX: usize = 100_000;

/// What a waiting read is told.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadOutcome {
    /// It may be answered from what is visible at this index or later.
    Ready(LogIndex),
    /// Not now: it waits for a Primary again.
    Again,
}

#[derive(Default)]
pub(crate) struct WaitingReads(Mutex<State>);

#[derive(Default)]
struct State {
    /// Ascending by their numbers.
    waiting: VecDeque<(ReadId, oneshot::Sender<ReadOutcome>)>,
    /// The node has ended: nobody will be told anything any more.
    ended: bool,
}

impl WaitingReads {
    /// To be called under the engine's lock that gave the number. The sender is dropped where the node ends.
    pub(crate) fn wait(&self, id: ReadId) -> Result<oneshot::Receiver<ReadOutcome>, Unavailable> {
        let State { waiting, ended } = &mut *self.0.lock();
        if *ended {
            return Err(Unavailable::Stopped);
        }
        if waiting.len() >= WAITING_READS_MAX {
            // Those whose clients gave up make room.
            waiting.retain(|(_, reply)| !reply.is_closed());
            if waiting.len() >= WAITING_READS_MAX {
                return Err(Unavailable::TooManyRequests);
            }
        }
        let (reply, told) = oneshot::channel();
        waiting.push_back((id, reply));
        Ok(told)
    }

    pub(crate) fn release(&self, through: ReadId, told: ReadOutcome) {
        let mut state = self.0.lock();
        let count = state.waiting.partition_point(|(id, _)| *id <= through);
        let ready: Vec<_> = state.waiting.drain(..count).collect();
        drop(state);
        for (_, reply) in ready {
            // A reader that gave up needs no answer.
            let _ = reply.send(told);
        }
    }

    /// The node has ended, whoever ended it: its engine may know nothing of that, and tells nobody.
    pub(crate) fn end(&self) {
        let waiting = {
            let mut state = self.0.lock();
            state.ended = true;
            std::mem::take(&mut state.waiting)
        };
        drop(waiting);
    }
}
