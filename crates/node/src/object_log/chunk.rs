//! A chunk's header, and its place in the object log.

use crate::cluster::Registry;
use crate::host::clock::unix_millis;
use netsy_api::ids::{LogIndex, NodeId, Position, Session, Term};
use netsy_api::log::Entry;
use netsy_bucket::format::{ChunkMeta, LogPoint};
use std::sync::Arc;

/// The process and term that write chunks.
#[derive(Clone, Debug)]
pub(crate) struct ChunkWriter {
    cluster_id: String,
    node_id: NodeId,
    session: Session,
    term: Term,
}

impl ChunkWriter {
    /// Writes chunks as this process, in `term`.
    pub(super) fn new(registry: &Registry, term: Term) -> Self {
        let cluster_id = registry.identity.cluster_name.clone();
        Self { cluster_id, node_id: registry.me.node_id.clone(), session: registry.me.session, term }
    }

    /// The header of the chunk after `tail`, except for the fields that depend on its entries.
    pub(crate) fn meta_after(&self, tail: &LogPoint) -> ChunkMeta {
        ChunkMeta {
            cluster_id: self.cluster_id.clone(),
            node_id: self.node_id.clone(),
            session: self.session,
            seq: tail.seq.next(),
            term: self.term,
            first_index: tail.last_index.next(),
            last_index: tail.last_index,
            first_position: tail.next_position,
            last_position: Position(tail.next_position.0 - 1),
            created_at: unix_millis(),
        }
    }

    /// The log's end after a chunk with these entries (none for a seal) follows `tail`.
    pub(crate) fn point_after(&self, tail: &LogPoint, entries: &[Arc<Entry>]) -> LogPoint {
        let mutations: usize = entries.iter().map(|e| e.mutations.len()).sum();
        LogPoint {
            seq: tail.seq.next(),
            term: self.term,
            last_index: LogIndex(tail.last_index.0 + entries.len() as u64),
            last_term: entries.last().map_or(tail.last_term, |e| e.term),
            next_position: Position(tail.next_position.0 + mutations as u64),
            revision: entries.last().map_or(tail.revision, |e| e.revision),
        }
    }
}
