//! Local operations that the engine asked for, in its order, on their way to the log thread.

use crate::log::entries::entry_cost;
use crate::write::primary::Primary;
use netsy_api::ids::{LogIndex, Term};
use netsy_api::log::Entry;
use netsy_localdb as localdb;
use netsy_protocol::command::LocalOp;
use netsy_protocol::event::LocalSeq;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// Bytes of entries that may wait for the log thread; whoever brings more waits first.
const QUEUE_BYTES_MAX: usize = 32 << 20;

/// What comes with the event that is being handled.
#[derive(Default)]
pub(crate) struct Payload {
    /// Its entries, consecutive.
    pub(crate) entries: Vec<Arc<Entry>>,
    /// The snapshot whose manifest it is, built beside the database.
    pub(crate) snapshot: Option<Box<Snapshot>>,
}

/// A snapshot, ready to take the database's place.
pub(crate) struct Snapshot {
    pub(crate) built: localdb::Restore,
    pub(crate) uploaded: localdb::Uploaded,
}

/// One thing for the log thread to do.
pub(crate) enum QueueItem {
    /// An operation on the database.
    Op { seq: LocalSeq, op: Op },
    /// This node is Primary from here on.
    Lead(Arc<Primary>),
    /// It is Primary no more, in that term or an earlier one. Everything up to `shown` was to be shown before: that may
    /// still wait for its turn elsewhere.
    StepDown { term: Term, applied: LogIndex },
}

pub(crate) enum Op {
    Promise(Term),
    Truncate(LogIndex),
    Led(netsy_api::ids::Session, Term),
    Store(Vec<Arc<Entry>>),
    Install(Box<Snapshot>),
    /// What was asked for did not come with the event.
    Missing(String),
}

#[derive(Default)]
struct State {
    items: VecDeque<QueueItem>,
    bytes: usize,
}

/// See above.
#[derive(Default)]
pub(crate) struct OpQueue {
    state: Mutex<State>,
    space: Notify,
    /// The log thread was told that there is something.
    pub(super) notified: AtomicBool,
}

fn cost(op: &Op) -> usize {
    match op {
        Op::Store(entries) => entries.iter().map(|e| entry_cost(e)).sum(),
        _ => 0,
    }
}

impl OpQueue {
    /// To be called under the engine's lock, so that the order is the engine's. True: the log thread is to be told.
    pub(crate) fn push(&self, seq: LocalSeq, op: LocalOp, payload: &mut Payload) -> bool {
        let op = match op {
            LocalOp::Promise(term) => Op::Promise(term),
            LocalOp::Truncate { after } => Op::Truncate(after),
            LocalOp::Led(session, term) => Op::Led(session, term),
            LocalOp::Store { from, through } => {
                let found = payload.entries.first().map_or(LogIndex(0), |e| e.index);
                let skip = from.0.checked_sub(found.0).filter(|_| found.0 > 0).map(|skip| skip as usize);
                let count = (through.0 + 1).saturating_sub(from.0) as usize;
                match skip.and_then(|skip| payload.entries.get(skip..skip + count)) {
                    Some(entries) => Op::Store(entries.to_vec()),
                    None => {
                        Op::Missing(format!("entries {from} to {through} cannot be stored: they were not received"))
                    }
                }
            }
            LocalOp::InstallSnapshot { index } => match payload.snapshot.take() {
                Some(snapshot) => Op::Install(snapshot),
                None => Op::Missing(format!("snapshot {index} cannot be installed: it was not read")),
            },
        };
        let mut state = self.state.lock();
        state.bytes += cost(&op);
        state.items.push_back(QueueItem::Op { seq, op });
        !self.notified.swap(true, Ordering::AcqRel)
    }

    pub(crate) fn push_item(&self, item: QueueItem) -> bool {
        self.state.lock().items.push_back(item);
        !self.notified.swap(true, Ordering::AcqRel)
    }

    /// The next thing to do; with `before`: only what stands before that operation.
    pub(super) fn pop(&self, before: Option<LocalSeq>) -> Option<QueueItem> {
        let mut state = self.state.lock();
        if let Some(before) = before {
            match state.items.front() {
                Some(QueueItem::Op { seq, .. }) if *seq < before => {}
                // A change of role came after the operation, or that would not be.
                _ => return None,
            }
        }
        let item = state.items.pop_front()?;
        if let QueueItem::Op { op, .. } = &item {
            let freed = cost(op);
            state.bytes -= freed;
            drop(state);
            if freed > 0 {
                self.space.notify_waiters();
            }
        }
        Some(item)
    }

    /// Waits until there is room for more entries.
    pub(crate) async fn wait_for_space(&self) {
        loop {
            let freed = self.space.notified();
            if self.state.lock().bytes < QUEUE_BYTES_MAX {
                return;
            }
            // Entries leave the queue at the latest when the log thread can write again.
            let _ = tokio::time::timeout(std::time::Duration::from_millis(100), freed).await;
        }
    }
}
