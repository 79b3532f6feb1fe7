//! Whether an object that cannot be read was garbage-collected, or is lost or damaged.

use crate::read::ReadError;
use std::collections::HashSet;

/// The objects that one reader of a bucket could not read.
#[derive(Default)]
pub struct BadObjects {
    missing_once: HashSet<String>,
    /// The keys of `errors`.
    keys: HashSet<String>,
    errors: Vec<ReadError>,
}

/// How to proceed after an object could not be read.
#[derive(PartialEq, Eq)]
pub enum Workaround {
    /// Look for a path that avoids it.
    Avoid,
    /// The listing is stale: list again.
    Relist,
}

impl BadObjects {
    /// Returns the error if it concerns no object, or one that the caller should have avoided.
    ///
    /// An object counts as bad only when it is found missing a second time. The first time, another node may have
    /// garbage-collected it after the listing, because another object covers it, so the caller must list again. If it
    /// is then neither listed nor covered, the log has a gap.
    pub fn record_failed_read(&mut self, error: ReadError) -> Result<Workaround, ReadError> {
        if let ReadError::Missing { key } = &error
            && self.missing_once.insert(key.clone())
        {
            tracing::debug!(%error, "listing again to check whether the object is deleted or unreferenced");
            return Ok(Workaround::Relist);
        }
        if error.key().is_none_or(|key| self.keys.contains(key)) {
            return Err(error);
        }

        // The caller reports it once, however many paths are tried.
        tracing::debug!(%error, "looking for a path that avoids the object");
        self.add(error);
        Ok(Workaround::Avoid)
    }

    /// Records damage that is certain.
    pub fn add(&mut self, error: ReadError) {
        self.keys.extend(error.key().map(str::to_owned));
        self.errors.push(error);
    }

    /// For an object that has been replaced.
    pub fn forget(&mut self, key: &str) {
        self.keys.remove(key);
        self.errors.retain(|known| known.key() != Some(key));
    }

    /// The keys to avoid.
    pub fn keys(&self) -> &HashSet<String> {
        &self.keys
    }

    /// In the order in which they were found.
    pub fn errors(&self) -> &[ReadError] {
        &self.errors
    }
}
