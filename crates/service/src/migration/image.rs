//! A snapshot of a running etcd, to copy into a running cluster or to compare with it. Everything here blocks.

use bytes::Bytes;
use netsy_api::ids::{LeaseId, Revision};
use netsy_api::log::Mutation;
use netsy_etcd_files::EtcdFile;
use netsy_localdb::RowMutation;
use netsy_node::export::StateExport;
use netsy_runtime::progress::Progress;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::hash::{Hash, Hasher};
use std::io;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

pub struct EtcdImage {
    pub revision: Revision,
    /// 0: none.
    pub compact_revision: Revision,
    /// The granted TTLs, in seconds.
    pub leases: BTreeMap<LeaseId, i64>,
    /// The auth settings, users and roles, as system records.
    pub records: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The mod revision and the [`digest`] of each live key, by the key's hash.
    keys: HashMap<u128, (Revision, u64)>,
    file: EtcdFile,
    progress: Progress,
}

impl EtcdImage {
    /// Verifies the file's hash, and reads all of it.
    pub fn read(file: File, progress: &Progress) -> io::Result<Self> {
        let file = EtcdFile::open(file, "etcd's snapshot", false, progress).map_err(io::Error::other)?;
        progress.begin("reading etcd's snapshot");
        let mut leases = BTreeMap::new();
        let mut records = BTreeMap::new();
        let mut keys = HashMap::new();
        let mut compact_revision = Revision(0);
        let revision = file.for_each(&mut |revision, _, mutation| {
            progress.add(mutation.payload_bytes());
            let is_record = mutation.as_record().is_some();
            match mutation {
                Mutation::Put { key, value, .. } if is_record => _ = records.insert(key.to_vec(), value.to_vec()),
                Mutation::Put { key, value, create_revision, version, lease } => {
                    keys.insert(xxh3_128(&key), (revision, digest(&value, create_revision, version, lease)));
                }
                Mutation::Delete { key } => _ = keys.remove(&xxh3_128(&key)),
                Mutation::LeaseGrant { id, ttl_seconds } => _ = leases.insert(id, ttl_seconds),
                Mutation::Compact { revision } => compact_revision = revision,
                _ => {}
            }
            Ok(())
        })?;
        Ok(Self { revision, compact_revision, leases, records, keys, file, progress: progress.clone() })
    }

    /// Visits the revisions that bring `local` up to this snapshot, in order. The last may have no changes.
    pub fn revisions_after(
        &self,
        local: StateExport,
        mut visit: impl FnMut(Revision, Vec<Mutation>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut current = local.revision.next();
        let mut changes = self.outdated_keys(&local)?;
        // It keeps compacted rows from being deleted.
        drop(local);

        self.progress.begin("copying keys");
        self.file.for_each(&mut |revision, _, mutation| {
            if revision < current || !mutation.is_key_change() {
                return Ok(());
            }
            if revision > current && !changes.is_empty() {
                visit(current, std::mem::take(&mut changes))?;
            }
            self.progress.add(mutation.payload_bytes());
            current = revision;
            changes.push(mutation);
            Ok(())
        })?;

        if !changes.is_empty() {
            visit(current, changes)?;
        }
        visit(self.revision, vec![])
    }

    /// Deletes for the keys of `local` whose next change etcd may have compacted. Compaction removes a key's oldest
    /// rows first, so no change is missing if the snapshot has any row of the key up to the revision after `local`.
    fn outdated_keys(&self, local: &StateExport) -> io::Result<Vec<Mutation>> {
        let mut deletes = vec![];
        if local.revision >= self.compact_revision || local.revision == Revision(1) {
            return Ok(deletes);
        }

        let mut keys_without_gap = vec![];
        self.file.for_each(&mut |revision, _, mutation| {
            if let Mutation::Put { key, .. } | Mutation::Delete { key } = &mutation
                && mutation.is_key_change()
                && revision <= local.revision.next()
            {
                keys_without_gap.push(xxh3_128(key));
            }
            Ok(())
        })?;
        keys_without_gap.sort_unstable();

        local.for_each_key(|change| {
            if let RowMutation::Put { key, .. } = change.what
                && local.is_live_at(&change, local.revision)
                && keys_without_gap.binary_search(&xxh3_128(key)).is_err()
            {
                deletes.push(Mutation::Delete { key: Bytes::copy_from_slice(key) });
            }
            Ok(())
        })?;
        Ok(deletes)
    }

    /// Compares the keys at this snapshot's revision, which `local` must have. A key is described by its revision,
    /// because the result is logged.
    pub fn difference(mut self, local: &StateExport) -> io::Result<Option<String>> {
        self.progress.begin("comparing keys");

        let mut count = 0;
        let mut first_difference = None;
        local.for_each_value(|change| {
            if let RowMutation::Put { key, create_revision, version, lease, value, .. } = change.what
                && local.is_live_at(&change, self.revision)
            {
                let value = value.unwrap_or_default();
                self.progress.add(key.len() + value.len());
                let how = match self.keys.remove(&xxh3_128(key)) {
                    Some(theirs) if theirs == (change.revision, digest(value, create_revision, version, lease)) => {
                        return Ok(());
                    }
                    Some(_) => "has another value, version or lease in etcd",
                    None => "is missing in etcd",
                };
                count += 1;
                first_difference.get_or_insert((change.revision, how));
            }
            Ok(())
        })?;

        let first_missing = self.keys.values().map(|(revision, _)| (*revision, "is missing in netsy")).min();
        Ok(first_difference.or(first_missing).map(|(revision, how)| {
            let at = self.revision;
            let count = count + self.keys.len();
            format!("etcd and netsy differ in {count} of their keys at revision {at}: one with mod revision {revision} {how}")
        }))
    }
}

fn digest(value: &[u8], create_revision: Revision, version: i64, lease: LeaseId) -> u64 {
    let mut hasher = Xxh3Default::new();
    (value, create_revision.0, version, lease.0).hash(&mut hasher);
    hasher.finish()
}
