//! Defragmentation, hashes and the size of key prefixes.

use crate::apply::history::StoredValues;
use crate::apply::store::Generation;
use crate::apply::usage::{self, UsageError};
use crate::compaction::free_pages;
use crate::error::NodeError;
use crate::handle::Node;
use netsy_api::ids::{Position, Revision};
use netsy_api::operator::{UsageRequest, UsageResponse};
use netsy_mvcc::{HashKv, QuotaUsage};

/// Rows and bytes per read when computing a hash.
const HASH_ROWS: usize = 1024;
const HASH_BYTES: usize = 128 << 10;

/// What one read of the database adds to a hash.
struct HashStep {
    encoded: Vec<u8>,
    rows: usize,
    /// Of all rows that were read, including those that the hash leaves out.
    bytes: usize,
    /// The position of the last row.
    end: Option<Position>,
}

impl HashStep {
    fn new() -> Self {
        Self { encoded: Vec::with_capacity(2 * HASH_BYTES), rows: 0, bytes: 0, end: None }
    }
}

/// The result of HashKV.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKvResult {
    /// The hash.
    pub hash: u32,
    /// The lowest readable revision when the hash was computed.
    pub compact_revision: Revision,
    /// The revision that was hashed.
    pub hash_revision: Revision,
}

impl Node {
    /// Waits until the rows that the compaction at `revision` released are deleted from the local database.
    pub async fn compact_wait(&self, revision: Revision) -> Result<(), NodeError> {
        self.components.row_deleter.wait(revision).await
    }

    /// For the simulator: see [`netsy_mvcc::Store::recount_quotas`].
    pub fn recount_quotas(&self) -> Result<[Vec<u64>; 2], netsy_mvcc::Error> {
        self.components.state.store.read().recount_quotas(&StoredValues(&self.components.local.readers))
    }

    /// The state of each quota by prefix.
    pub fn quota_usage(&self) -> Vec<QuotaUsage> {
        // Without quotas, a scrape need not wait for the lock.
        if self.components.has_prefix_quotas { self.components.state.store.read().quota_usage() } else { Vec::new() }
    }

    /// The patterns whose keys count against no quota by prefix.
    pub fn exempt_prefixes(&self) -> Vec<String> {
        let quotas = if self.components.has_prefix_quotas {
            self.components.state.store.read().prefix_quotas()
        } else {
            Vec::new()
        };
        quotas.into_iter().filter(|quota| quota.bytes_max == 0).map(|quota| quota.pattern).collect()
    }

    /// Frees the local database's unused space, in steps so that requests can proceed.
    pub async fn defragment(&self) -> Result<(), NodeError> {
        free_pages::reclaim(&self.components.local, &self.components.log_thread, free_pages::Pace::DEFRAGMENT).await
    }

    /// Hashes the keys at the newest revision. Nodes with the same state and compaction revision get the same hash.
    pub async fn hash(&self) -> Result<u32, NodeError> {
        Ok(self.hash_kv(Revision(0)).await?.hash)
    }

    /// Hashes all keys up to `revision` (0: the newest). The result does not depend on which rows are deleted yet.
    pub async fn hash_kv(&self, revision: Revision) -> Result<HashKvResult, NodeError> {
        loop {
            let (hash, state) = self.hash_kv_once(revision).await?;
            if !self.components.state.store.is_replaced(state) {
                return Ok(hash);
            }
            self.components.state.wait_installed().await?;
        }
    }

    /// Returns a hash and the generation of its state. The hash is valid only if that state was not replaced meanwhile.
    async fn hash_kv_once(&self, revision: Revision) -> Result<(HashKvResult, Generation), NodeError> {
        let _deletions_guard = self.components.local.deletions.lock().await;
        let (mut hasher, applied_index, generation) = {
            let store = self.components.state.store.read();
            let hasher = HashKv::new(&store, revision)?;
            (hasher, store.visible_index(), store.generation())
        };

        // Applied entries may not be in the local database yet.
        self.components.local.wait_durable(applied_index).await?;

        let compact_revision = hasher.compact_revision();
        let hash_revision = hasher.revision();
        let readers = self.components.local.readers.clone();
        let store = self.components.state.store.clone();
        let hashed = netsy_runtime::spawn_blocking(move || {
            let mut after = Position(0);
            loop {
                // Returning false ends the step. A step without rows ends the hash.
                let step = readers.collect_after(after, HashStep::new, |step, row| {
                    if row.revision > hash_revision {
                        return false;
                    }

                    let is_live_at = |key: &[u8], position, at| store.read().is_live_at(key, position, at);
                    hasher.encode(&row, is_live_at, &mut step.encoded);
                    step.end = Some(row.position);
                    step.rows += 1;
                    step.bytes += row.what.payload_bytes();
                    step.rows < HASH_ROWS && step.bytes < HASH_BYTES
                })?;
                let Some(end) = step.end else {
                    return Ok::<u32, netsy_localdb::Error>(hasher.finish());
                };
                after = end;
                hasher.update(&step.encoded);
            }
        });

        let failed = |e: String| NodeError::Database(e);
        let hash = hashed.await.map_err(|e| failed(e.to_string()))?.map_err(|e| failed(e.to_string()))?;
        Ok((HashKvResult { hash, compact_revision, hash_revision }, generation))
    }

    /// Scans all rows for the prefixes with the most bytes. The caller must check that the client may read every key.
    pub async fn usage(&self, request: &UsageRequest) -> Result<UsageResponse, UsageError> {
        usage::measure(&self.components.state, &self.components.local, request).await
    }
}

#[cfg(test)]
mod tests {
    use crate::error::Unavailable;
    use crate::test_nodes::alone;
    use netsy_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use netsy_api::operator::UsageRequest;
    use netsy_mvcc::WriteRequest;
    use std::time::Duration;

    #[tokio::test]
    async fn usage_ranks_by_bytes_and_separates_live_data_from_history() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        for (key, bytes) in [("/r/a/1", 4), ("/r/a/2", 4), ("/r/a/3", 4), ("/r/b/1", 994), ("/r/b/1", 494)] {
            let put = PutRequest { key: key.into(), value: vec![0_u8; bytes].into(), ..PutRequest::default() };
            node.write(WriteRequest::Put(put)).await.expect("a put");
        }
        let delete = DeleteRangeRequest { key: "/r/a/3".into(), ..DeleteRangeRequest::default() };
        node.write(WriteRequest::DeleteRange(delete)).await.expect("a delete");
        let usage = node.usage(&UsageRequest::default()).await.expect("a scan");
        let sizes: Vec<_> =
            usage.prefixes.iter().map(|p| (p.keys, p.versions, p.live_bytes, p.history_bytes)).collect();
        assert_eq!(sizes, [(1, 2, 500, 1_000), (2, 4, 20, 16)]);
        assert_eq!((&usage.largest_keys[0].key[..], usage.largest_keys[0].live_bytes), (&b"/r/b/1"[..], 500));
        let described =
            super::usage::describe_largest(&node.components.state, &node.components.local).await.expect("a scan");
        assert_eq!(described, "/r/b/ (1500 bytes, 1000 of them history), /r/a/ (36 bytes, 16 of them history)");
        node.finish().await;
    }

    #[tokio::test]
    async fn a_wait_for_local_durability_fails_when_the_node_halts() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |_| ()).await;
        // A hash waits like this for an entry that was committed in object storage before the local database had it.
        let mut stored = Box::pin(node.components.local.wait_durable(node.components.state.applied_index().next()));
        assert!(futures::poll!(&mut stored).is_pending());
        node.components.driver.halt("a disk that fails".into());
        let stored = tokio::time::timeout(Duration::from_secs(5), stored).await.expect("it does not wait any more");
        assert_eq!(stored, Err(Unavailable::Stopped.into()));
        node.finish().await;
    }
}
