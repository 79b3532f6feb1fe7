//! The ordered queue of local operations from the engine to the log thread.

use crate::log::entries::entry_cost;
use crate::log::quota::Accepted;
use crate::telemetry::trace::Span;
use crate::write::primary::Primary;
use netsy_api::ids::{LogIndex, Position, Term};
use netsy_api::log::Entry;
use netsy_localdb as localdb;
use netsy_protocol::command::{LocalOp, Note};
use netsy_protocol::delegation::NoOp;
use netsy_protocol::event::LocalSeq;
use netsy_runtime::memory;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::Notify;

/// Bytes of entries that may be queued before producers have to wait.
fn queue_bytes_max() -> usize {
    memory::LOG_TAIL.bytes() / 2
}

/// The data that accompanies an engine event.
#[derive(Default)]
pub(crate) struct Payload {
    /// Consecutive entries.
    pub(crate) entries: Vec<Arc<Entry>>,
    /// The snapshot that the event describes, built beside the database.
    pub(crate) snapshot: Option<Box<Snapshot>>,
}

/// A snapshot that is ready to replace the database.
pub(crate) struct Snapshot {
    pub(crate) built: localdb::Restore,
    pub(crate) uploaded: localdb::Uploaded,
    /// When its download began.
    pub(crate) began: tokio::time::Instant,
}

/// Entries that this Primary has evaluated.
pub(crate) struct OwnEntries {
    pub(super) entries: Vec<(Position, Arc<Entry>)>,
    /// What the quota had accepted with these entries.
    pub(super) accepted: Accepted,
    /// Spans of the traced writes.
    pub(super) traced: Vec<Span>,
}

/// A unit of work for the log thread.
pub(crate) enum QueueItem {
    /// An operation on the database.
    Op {
        seq: LocalSeq,
        op: Op,
    },
    /// This node becomes Primary.
    Lead(Arc<Primary>),
    StepDown(StepDown),
}

/// This node is no longer Primary in `term` or any earlier one.
#[derive(Clone, Copy)]
pub(crate) struct StepDown {
    pub(crate) term: Term,
    /// Entries through this index must be applied first. The command to do so may still be queued elsewhere.
    pub(crate) applied: LogIndex,
}

pub(crate) enum Op {
    Promise(Term),
    /// Metadata to store, with the term that this node has promised by now.
    Note(Term, Note),
    Truncate(LogIndex),
    Led(netsy_api::ids::Session, Term),
    /// Entries from the Primary or the object log.
    Store(Vec<Arc<Entry>>),
    StoreOwn(OwnEntries),
    OpenTerm(NoOp, Arc<Primary>),
    Install(Box<Snapshot>),
    /// The payload lacked the data that the operation needs.
    Missing(String),
}

#[derive(Default)]
struct State {
    items: VecDeque<QueueItem>,
    bytes: usize,
}

/// Operations for the log thread, in the engine's order.
#[derive(Default)]
pub(crate) struct OpQueue {
    state: Mutex<State>,
    space: Notify,
}

impl Op {
    /// The bytes that the operation counts for in the queue and in a batch.
    pub(super) fn cost(&self) -> usize {
        match self {
            Self::Store(entries) => entries.iter().map(|entry| entry_cost(entry)).sum(),
            Self::StoreOwn(own) => own.entries.iter().map(|(_, entry)| entry_cost(entry)).sum(),
            _ => 0,
        }
    }
}

impl Payload {
    /// Adds the data that `op` refers to, because the engine only knows indexes. Missing data halts the log thread.
    pub(crate) fn complete(&mut self, op: LocalOp) -> Op {
        match op {
            LocalOp::Promise(term) => Op::Promise(term),
            LocalOp::Truncate { after } => Op::Truncate(after),
            LocalOp::Led(session, term) => Op::Led(session, term),
            LocalOp::Store { from, through } => match self.entries_in(from, through) {
                Some(entries) => Op::Store(entries.to_vec()),
                None => Op::Missing(format!("entries {from} to {through} cannot be stored: they were not received")),
            },
            LocalOp::InstallSnapshot { index } => match self.snapshot.take() {
                Some(snapshot) => Op::Install(snapshot),
                None => Op::Missing(format!("snapshot {index} cannot be installed: it was not read")),
            },
        }
    }

    /// The entries `from..=through`, if the payload has all of them.
    fn entries_in(&self, from: LogIndex, through: LogIndex) -> Option<&[Arc<Entry>]> {
        let first = self.entries.first()?.index;
        // The log starts at index 1.
        if first == LogIndex(0) {
            return None;
        }

        let skip = from.0.checked_sub(first.0)? as usize;
        let count = (through.0 + 1).saturating_sub(from.0) as usize;
        self.entries.get(skip..skip + count)
    }
}

impl OpQueue {
    /// Queues an operation without waking the log thread. The caller holds the engine's lock, to preserve the engine's
    /// order.
    pub(crate) fn push(&self, seq: LocalSeq, op: Op) {
        let mut state = self.state.lock();
        state.bytes += op.cost();
        state.items.push_back(QueueItem::Op { seq, op });
    }

    /// Queues a change of role.
    pub(super) fn push_item(&self, item: QueueItem) {
        self.state.lock().items.push_back(item);
    }

    pub(super) fn count(&self) -> usize {
        self.state.lock().items.len()
    }

    /// Takes the oldest item. If it held entries, wakes the producers that wait for space.
    pub(super) fn pop(&self) -> Option<QueueItem> {
        let mut state = self.state.lock();
        let item = state.items.pop_front()?;
        if let QueueItem::Op { op, .. } = &item {
            let freed = op.cost();
            state.bytes -= freed;
            drop(state);
            if freed > 0 {
                self.space.notify_waiters();
            }
        }
        Some(item)
    }

    pub(super) fn is_full(&self) -> bool {
        self.state.lock().bytes >= queue_bytes_max()
    }

    /// Whether the disk does not keep up. A full queue falls below its limit with each batch, so this is a lower mark.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.state.lock().bytes >= queue_bytes_max() / 4 * 3
    }

    /// Waits until the queue has space for more entries.
    pub(crate) async fn wait_for_space(&self) {
        loop {
            // Subscribe before the check, so that no notification is missed.
            let freed = self.space.notified();
            if !self.is_full() {
                return;
            }

            // The queue drains at the latest when the log thread can write again.
            let _ = tokio::time::timeout(std::time::Duration::from_millis(100), freed).await;
        }
    }
}
