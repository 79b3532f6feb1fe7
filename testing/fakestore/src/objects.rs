//! The stored objects and their conditional writes.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::{Duration, Instant};

use bytes::Bytes;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    S3,
    Gcs,
    Azure,
}

/// How the store treats the conditions of writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Conditions {
    Enforced,
    /// Ignored, as by Garage and rclone's server.
    Ignored,
    /// Checked some time before the write, as by s3s-fs: correct sequentially, wrong in a race.
    Racy,
    /// Creates are enforced, but a swap accepts any version.
    SwapIgnored,
    /// Creates are enforced, but every swap is rejected.
    SwapRefused,
    /// Enforced, but a quoted ETag never matches, as in some Ceph versions.
    UnquotedOnly,
    /// A quoted ETag never matches, and an unquoted one is ignored.
    UnquotedIgnored,
    /// A swap of a missing object creates it, as in older MinIO releases.
    SwapCreates,
}

#[derive(Debug, Clone)]
pub(crate) struct Stored {
    pub bytes: Bytes,
    /// In quotes. A function of the bytes, except on Azure.
    pub e_tag: String,
    /// Unique within one store.
    pub generation: u64,
    written: Instant,
}

/// The precondition of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Condition {
    None,
    Absent,
    ETag(String),
    Generation(u64),
}

#[derive(Debug)]
pub(crate) enum Refusal {
    /// 412
    Failed,
    /// 404: a condition on an object that is not there (S3).
    Missing,
    /// 409: a create of an existing blob (Azure).
    Exists,
    /// 429
    Throttled,
}

#[derive(Debug)]
pub(crate) struct Objects {
    dialect: Dialect,
    objects: BTreeMap<String, Stored>,
    last_generation: u64,
    pub write_interval: Duration,
    pub throttled: u64,
    pub shuffled: bool,
}

impl Objects {
    pub fn new(dialect: Dialect) -> Self {
        Objects {
            dialect,
            objects: BTreeMap::new(),
            last_generation: 1_700_000_000_000_000,
            write_interval: Duration::ZERO,
            throttled: 0,
            shuffled: false,
        }
    }

    pub fn get(&self, key: &str) -> Option<&Stored> {
        self.objects.get(key)
    }

    pub fn keys(&self) -> Vec<String> {
        self.objects.keys().cloned().collect()
    }

    pub fn check(&mut self, key: &str, condition: &Condition) -> Result<(), Refusal> {
        let current = self.objects.get(key);
        if current.is_some_and(|object| object.written.elapsed() < self.write_interval) {
            self.throttled += 1;
            return Err(Refusal::Throttled);
        }
        let holds = match (condition, current) {
            (Condition::Absent, Some(_)) if self.dialect == Dialect::Azure => return Err(Refusal::Exists),
            (Condition::ETag(_), None) if self.dialect == Dialect::Azure => false,
            (Condition::None, _) => true,
            (Condition::Absent, current) => current.is_none(),
            (Condition::ETag(tag), Some(o)) => unquoted(tag) == unquoted(&o.e_tag),
            (Condition::ETag(_), None) => return Err(Refusal::Missing),
            (Condition::Generation(g), current) => current.map_or(0, |o| o.generation) == *g,
        };
        if holds { Ok(()) } else { Err(Refusal::Failed) }
    }

    pub fn put(&mut self, key: &str, bytes: Bytes) -> Stored {
        self.last_generation += 1;
        let e_tag = match self.dialect {
            Dialect::Azure => format!("\"0x{:X}\"", self.last_generation),
            dialect => e_tag(dialect, &bytes),
        };
        let stored = Stored { e_tag, bytes, written: Instant::now(), generation: self.last_generation };
        self.objects.insert(key.to_string(), stored.clone());
        stored
    }

    pub fn remove(&mut self, key: &str) -> bool {
        self.objects.remove(key).is_some()
    }

    /// Up to `limit` objects with the prefix, from `start`, and whether there are more.
    pub fn list(&self, prefix: &str, start: Bound<&str>, limit: usize) -> (Vec<(String, Stored)>, bool) {
        if self.shuffled {
            return self.list_shuffled(prefix, start, limit);
        }
        let start = match start {
            Bound::Included(key) | Bound::Excluded(key) if key >= prefix => start,
            _ => Bound::Included(prefix),
        };
        let mut found =
            self.objects.range::<str, _>((start, Bound::Unbounded)).take_while(|(k, _)| k.starts_with(prefix));
        let page: Vec<_> = found.by_ref().take(limit).map(|(k, o)| (k.clone(), o.clone())).collect();
        let more = found.next().is_some();
        (page, more)
    }

    fn list_shuffled(&self, prefix: &str, start: Bound<&str>, limit: usize) -> (Vec<(String, Stored)>, bool) {
        let rank = |key: &str| e_tag(Dialect::S3, key.as_bytes());
        let ranked: BTreeMap<_, _> = self
            .objects
            .iter()
            .filter(|(key, _)| key.starts_with(prefix))
            .map(|entry| (rank(entry.0), entry))
            .collect();
        let mut found = ranked.range((start.map(rank), Bound::Unbounded));
        let page = found.by_ref().take(limit).map(|(_, &(key, object))| (key.clone(), object.clone())).collect();
        (page, found.next().is_some())
    }
}

fn unquoted(tag: &str) -> &str {
    tag.trim_matches('"')
}

fn e_tag(dialect: Dialect, bytes: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    let hex: String = digest.as_ref().iter().take(16).map(|b| format!("{b:02x}")).collect();
    match dialect {
        Dialect::S3 | Dialect::Azure => format!("\"{hex}\""),
        // Google's XML API also returns a quoted ETag, but its conditions use the generation.
        Dialect::Gcs => format!("\"gcs-{hex}\""),
    }
}
