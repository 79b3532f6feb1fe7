//! At the end of a run: all nodes hold the same state, and the bucket alone restores it.

use crate::environment::process::Process;
use crate::environment::{bucket, key_service};
use crate::node::{CLUSTER_ID, node_id};
use crate::run::wait_until;
use crate::workload::{auth, client};
use crate::world::World;
use async_trait::async_trait;
use netsy_api::etcdserverpb as pb;
use netsy_api::log::{Entry, Row};
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::format::{ChunkInfo, LogPoint};
use netsy_bucket::log::ObjectLog;
use netsy_bucket::snapshot::restore::{RestoreSink, SinkError, restore};
use netsy_history::{NodeState, Request};
use netsy_service::request::Request as Call;
use std::sync::Arc;

/// Milliseconds after which a bucket that lost objects is whole again.
const REFILL_MAX: u64 = 150_000;
/// Milliseconds after which a node whose disk works again accepts clients.
const STALL_CLEARS_MAX: u64 = 1_000;
/// Milliseconds after which a node has saved a change to its cache, which it does twice a second.
const CACHE_LAG_MAX: u64 = 1_000;

/// Reads all keys from each node into the history, and returns each node's leases and hash. Also recounts its quotas.
pub(crate) async fn states(world: &Arc<World>) -> Vec<NodeState> {
    let mut states = vec![];
    for process in world.started() {
        // Work that a fault has stalled can outlast the fault, and the node may not have noticed it yet.
        let busy_until = process.state.lock().busy_until;
        world.sleep_until(busy_until).await;
        wait_until(STALL_CLEARS_MAX, || process.node().is_none_or(|node| node.stall().is_none())).await;
        let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        client::send(world, u32::MAX, &process, Request::Range(all)).await;
        let Some(running) = process.state.lock().running.clone() else { continue };
        let name = node_id(process.machine).to_string();
        if !wait_until(CACHE_LAG_MAX, || knows_its_database(world, process.machine)).await {
            world
                .journal
                .violation(format!("{name} takes another database for its own, and cannot start in an outage"));
        }
        let client = auth::authorized(world, &running.client);
        let state = async move {
            let hash: pb::HashKvResponse = client.call(Call::HashKv(Default::default())).await?;
            let leases: pb::LeaseLeasesResponse = client.call(Call::LeaseLeases(Default::default())).await?;
            Ok::<_, netsy_service::status::Status>((
                hash,
                leases,
                running.node.status().applied_index,
                running.node.recount_quotas(),
            ))
        };
        match process.run(state).await {
            Some(Ok((hash, leases, index, usage))) => {
                if !usage.as_ref().is_ok_and(|[counted, recounted]| counted == recounted) {
                    world.journal.violation(format!("{name}'s usage by prefix differs from a recount: {usage:?}"));
                }
                let mut leases: Vec<_> = leases.leases.iter().map(|lease| lease.id).collect();
                leases.sort_unstable();
                let at =
                    format!("entry {index}, revision {}, compacted at {}", hash.hash_revision, hash.compact_revision);
                states.push(NodeState { name, at, digest: format!("{} {leases:?}", hash.hash).into_bytes() });
            }
            failed => world.journal.violation(format!("{name} does not report its state: {failed:?}")),
        }
    }
    states
}

/// Whether the node's own registration in its cache, if there is one, is that of the database with which it runs.
fn knows_its_database(world: &World, machine: usize) -> bool {
    let Some(cached) = world.machine(machine).cached_database() else { return true };
    world.journal.record.lock().databases[&machine] == cached.to_string()
}

/// Restores the bucket. Snapshots were checked when they were written, so only the path to the log's end remains.
pub(crate) async fn check_restore(world: &Arc<World>) {
    // The Primary may need a few of its periodic checks to find what the bucket has lost.
    let deadline = world.now() + if world.scenario.loses_objects() { REFILL_MAX } else { 0 };
    while let Err(problem) = try_restore(world).await {
        if world.now() >= deadline {
            return world.journal.violation(problem);
        }
        crate::world::sleep(5_000).await;
    }
}

async fn try_restore(world: &Arc<World>) -> Result<(), String> {
    if let Some(object) = world.missing_control_object().filter(|_| world.scenario.loses_objects()) {
        return Err(format!("the bucket lacks {object}"));
    }
    let (auditor, uploaded) = (Process::new(world, world.scenario.nodes), world.log.lock().uploaded.clone());
    auditor.state.lock().location = world.locations.lock().current;
    let (log, end) = (
        ObjectLog::new(key_service::settings(world).attach(bucket::buckets(&auditor).data), CLUSTER_ID),
        uploaded.len() as u64,
    );
    let restored = auditor.run(async move { restore(&log, &mut Compare(uploaded)).await }).await;
    auditor.kill();
    match restored {
        Some(Ok(restored)) if restored.end.last_index.0 >= end => Ok(()),
        other => Err(format!("the bucket does not restore entries through {end}: {other:?}")),
    }
}

struct Compare(Vec<Arc<Entry>>);

#[async_trait]
impl RestoreSink for Compare {
    async fn begin(&mut self, _: Option<&SnapshotManifest>, _: u64) -> Result<(), SinkError> {
        Ok(())
    }

    async fn rows(&mut self, _: Vec<Row>) -> Result<(), SinkError> {
        Ok(())
    }

    async fn entries(&mut self, entries: &[Arc<Entry>], _: &[ChunkInfo], _: &LogPoint) -> Result<(), SinkError> {
        let differs = |entry: &&Arc<Entry>| self.0.get(entry.index.0 as usize - 1).is_some_and(|known| known != *entry);
        entries.iter().find(differs).map_or(Ok(()), |entry| Err(SinkError(format!("entry {} differs", entry.index))))
    }
}
