//! Situations that no scenario reaches, staged on the simulator's parts. `tests/staged.rs` judges the results.

use crate::checks::log::CommittedLog;
use crate::environment::bucket::buckets;
use crate::environment::process::Process;
use crate::journal::Journal;
use crate::node::{CLUSTER_ID, node_id};
use crate::run::{RunResult, simulate};
use crate::scenario::Scenario;
use netsy_api::ids::{ChunkSeq, LeaseId, LogIndex, Position, Revision, Session, Term, UnixMillis};
use netsy_api::log::{Entry, Mutation};
use netsy_bucket::encryption::KeyedBucket;
use netsy_bucket::format::ChunkMeta;
use netsy_bucket::log::{NewChunk, ObjectLog};
use netsy_bucket::upkeep::merge::{MergePolicy, MergeRun, merge};
use netsy_mutants::Mutant;
use netsy_node::Observation;
use netsy_objects::layout;
use std::sync::Arc;

/// Whether the checker accepts a watch floor at `floor`, after a compaction was requested at `compaction`.
pub fn accepts_watch_floor(compaction: Revision, floor: Revision) -> bool {
    let journal = Journal::new(false);
    let mut log = CommittedLog::new(journal.clone());
    log.observe(0, &mut Term(0), Observation::CompactionRequested(compaction));
    log.observe(1, &mut Term(0), Observation::WatchFloor(floor));
    !journal.has_failed()
}

/// Chunk `n` with entry `n`, or a seal in its place.
fn chunk(n: u64, is_seal: bool) -> NewChunk {
    let (index, term, time) = (LogIndex(n), Term(1), UnixMillis(0));
    let mutations = vec![Mutation::LeaseGrant { id: LeaseId(n as i64), ttl_seconds: 5 }];
    let entries = [Arc::new(Entry { index, term, time, revision: Revision(1), mutations })];
    let meta = ChunkMeta {
        cluster_id: CLUSTER_ID.to_owned(),
        node_id: node_id(0),
        session: Session(1),
        seq: ChunkSeq(n),
        term,
        first_index: index,
        last_index: LogIndex(n - 1),
        first_position: Position(n),
        last_position: Position(n - 1),
        created_at: time,
    };
    NewChunk::encode(meta, if is_seal { &[] } else { &entries }).expect("a valid chunk")
}

/// After the chunks were listed, another node deletes the last one of the run, and a stale seal fills the gap.
pub fn merge_across_a_stale_seal(mutant: Option<Mutant>) -> RunResult {
    simulate(Scenario::scripted(1, 1, -1, 0, &[]), mutant, false, |world| async move {
        let process = Process::new(&world, 0);
        let log = ObjectLog::new(KeyedBucket::without_keys(buckets(&process).data), CLUSTER_ID);
        let merging = async move {
            for n in 1..=4 {
                log.create(&chunk(n, false)).await.expect("the bucket works");
            }
            log.bucket().delete(&layout::chunk(ChunkSeq(3))).await.expect("the bucket works");
            log.create(&chunk(3, true)).await.expect("the bucket works");
            let run = MergeRun { first: ChunkSeq(1), last: ChunkSeq(3), bytes: 0 };
            merge(&log, run, &MergePolicy { run_chunks_min: 2, ..MergePolicy::default() }, &mut vec![]).await
        };
        assert!(process.run(merging).await.expect("the process lives").is_err());
        RunResult::default()
    })
}
