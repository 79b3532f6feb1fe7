//! The objects in the bucket.

use crate::checks::objects::ObjectChecks;
use crate::journal::Journal;
use crate::world::World;
use bytes::Bytes;
use netsy_api::ids::ChunkSeq;
use netsy_api::ids::NodeId;
use netsy_bucket::control::manifest::{JsonObject, Registration};
use netsy_objects::bucket::Tagged;
use netsy_objects::{BucketError, Listed, Object, Result, Version, layout};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

pub(crate) struct Store {
    pub(crate) objects: BTreeMap<String, Object>,
    /// `None` in a store that is not the cluster's.
    pub(crate) checks: Option<ObjectChecks>,
    /// When each rate-limited object accepts its next write.
    next_write: BTreeMap<String, u64>,
}

impl Store {
    pub(crate) fn new(journal: Option<Arc<Journal>>) -> Self {
        Self { objects: BTreeMap::new(), checks: journal.map(ObjectChecks::new), next_write: BTreeMap::new() }
    }

    /// The number and the contents of the last chunk.
    pub(crate) fn last_chunk(&self) -> Option<(ChunkSeq, &Bytes)> {
        self.objects.iter().rev().find_map(|(key, object)| Some((layout::parse_chunk(key)?, &object.bytes)))
    }

    pub(crate) fn read<T: JsonObject>(&self, key: &str) -> Option<T> {
        T::from_json(&self.objects.get(key)?.bytes).ok()
    }

    pub(crate) fn registration(&self, node: &NodeId) -> Option<Registration> {
        self.read(&layout::node(node))
    }

    pub(super) fn list(&self, prefix: &str, after: &str, limit: usize) -> Vec<Listed> {
        let below = self.objects.range(prefix.to_owned()..).take_while(|(key, _)| key.starts_with(prefix));
        let listed = below.filter(|(key, _)| key.as_str() > after).take(limit);
        listed
            .map(|(key, object)| Listed { key: key.clone(), size: object.bytes.len() as u64, stored_at: None })
            .collect()
    }

    pub(super) fn list_tagged(&self, prefix: &str, after: &str, limit: usize) -> Vec<Tagged> {
        let with_tag = |listed: Listed| {
            let tag = self.objects[&listed.key].version.as_str().to_owned();
            (listed, Some(tag))
        };
        self.list(prefix, after, limit).into_iter().map(with_tag).collect()
    }

    /// Writes the object if its version is `expected`. Returns the new version, or `None` on a conflict.
    pub(super) fn swap(
        &mut self,
        world: &World,
        key: &str,
        expected: Option<&Version>,
        bytes: Bytes,
    ) -> Result<Option<Version>> {
        if self.next_write.get(key).is_some_and(|at| world.now() < *at) {
            world.journal.count("write throttled");
            return Err(BucketError::unavailable("swap", key, "status code: 429"));
        }
        if self.objects.get(key).map(|object| &object.version) != expected {
            return Ok(None);
        }
        if [layout::CLUSTER, layout::ELECTOR].contains(&key) {
            self.next_write.insert(key.to_owned(), world.now() + world.weather().write_interval_ms);
        }
        Ok(Some(self.put(world, key, bytes)))
    }

    pub(crate) fn put(&mut self, world: &World, key: &str, bytes: Bytes) -> Version {
        if let Some(checks) = &mut self.checks {
            checks.written(&mut world.log.lock(), &self.objects, key, &bytes);
        }
        // As with S3's ETags, equal contents have equal versions.
        let version = Version::new(BuildHasherDefault::<DefaultHasher>::new().hash_one(&bytes).to_string());
        self.objects.insert(key.to_owned(), Object { bytes, version: version.clone() });
        version
    }

    pub(super) fn delete(&mut self, key: &str) {
        if self.objects.remove(key).is_some()
            && let Some(checks) = &self.checks
        {
            checks.deleted(key);
        }
    }
}
