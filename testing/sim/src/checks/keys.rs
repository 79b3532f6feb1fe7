//! Checks that no entry is stored under an earlier data key than its chunk was, or under none.

use bytes::Bytes;
use netsy_api::ids::LogIndex;
use netsy_bucket::encryption::key_id_of;
use netsy_bucket::format::DataKey;
use netsy_objects::layout::KeyId;
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct KeyChecks {
    keys: BTreeMap<KeyId, DataKey>,
    /// In the order in which manifests named them.
    named: Vec<KeyId>,
    /// The first entry of each chunk whose key was newer than those before it, and that key's generation.
    changes: Vec<(LogIndex, usize)>,
}

impl KeyChecks {
    pub(crate) fn add(&mut self, key: DataKey) {
        self.keys.insert(key.id(), key);
    }

    /// The key that decrypts `object`, if it is encrypted.
    pub(super) fn key_of(&self, object: &Bytes) -> Option<&DataKey> {
        self.keys.get(&key_id_of(object)?)
    }

    pub(super) fn manifest_written(&mut self, key: Option<KeyId>) -> Result<(), String> {
        if key == self.named.last().copied() {
            return Ok(());
        }
        let new = key.filter(|key| !self.named.contains(key));
        self.named
            .push(new.ok_or_else(|| format!("it goes back from the data key {:?} to {key:?}", self.named.last()))?);
        Ok(())
    }

    /// For a chunk that extends the log with the entries from `first` on.
    pub(super) fn chunk_written(&mut self, chunk: &Bytes, first: LogIndex) -> Result<(), String> {
        self.check(chunk, first)?;
        let generation = self.generation(chunk)?;
        if generation > self.changes.last().map_or(0, |(_, newest)| *newest) {
            self.changes.push((first, generation));
        }
        Ok(())
    }

    /// For an object whose newest entry is `last`.
    pub(super) fn check(&self, object: &Bytes, last: LogIndex) -> Result<(), String> {
        let least = self.changes.iter().rfind(|(first, _)| *first <= last).map_or(0, |(_, generation)| *generation);
        match self.generation(object)? {
            found if found < least => Err(format!("it holds entry {last} under key number {found}, not {least}")),
            _ => Ok(()),
        }
    }

    /// Plaintext has generation 0.
    fn generation(&self, object: &Bytes) -> Result<usize, String> {
        let Some(id) = key_id_of(object) else { return Ok(0) };
        let position = self.named.iter().position(|named| *named == id);
        position.map(|at| at + 1).ok_or_else(|| format!("no manifest has named its data key {id}"))
    }
}
