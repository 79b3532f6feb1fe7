//! Writes a log by hand.

use netsy_api::ids::{ChunkSeq, NodeId, Position, Session};
use netsy_api::log::Entry;
use netsy_bucket::encryption::KeyedBucket;
use netsy_bucket::format::ChunkMeta;
use netsy_bucket::log::{NewChunk, ObjectLog};
use std::sync::Arc;

/// Uploads the entry as a chunk of its own. It and every entry before it must have one mutation.
pub async fn append(bucket: &KeyedBucket, cluster_id: &str, entry: Entry) {
    let meta = ChunkMeta {
        cluster_id: cluster_id.into(),
        node_id: NodeId::new("n1").unwrap(),
        session: Session(1),
        seq: ChunkSeq(entry.index.0),
        term: entry.term,
        first_index: entry.index,
        last_index: entry.index,
        first_position: Position(entry.index.0),
        last_position: Position(entry.index.0),
        created_at: entry.time,
    };
    let chunk = NewChunk::encode(meta, &[Arc::new(entry)]).unwrap();
    ObjectLog::new(bucket.clone(), cluster_id).create(&chunk).await.unwrap();
}
