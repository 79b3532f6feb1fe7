//! How the crates above the node report [conditions](super::conditions) of their own.

use super::conditions::{Found, Kind, Occurrence};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// A state that the node cannot see by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Probed {
    /// The objects are kept in the data directory.
    LocalStore,
    /// The Primary cannot follow etcd.
    Migration,
    /// Spans do not reach the collector.
    TraceExport,
}

impl Probed {
    fn kind_and_subject(self) -> (Kind, &'static str) {
        match self {
            Self::LocalStore => (Kind::BucketNotConfigured, "bucket"),
            Self::Migration => (Kind::EtcdNotFollowed, "etcd"),
            Self::TraceExport => (Kind::TraceExportFailing, "collector"),
        }
    }
}

/// Returns the condition's message while the state lasts.
type Probe = Box<dyn Fn() -> Option<String> + Send>;

#[derive(Default)]
pub(crate) struct Probes(Mutex<BTreeMap<Probed, Probe>>);

impl Probes {
    pub(crate) fn set(&self, probed: Probed, probe: Probe) {
        self.0.lock().insert(probed, probe);
    }

    pub(crate) fn occurrences(&self) -> Found {
        let mut found = Vec::new();
        for (probed, probe) in self.0.lock().iter() {
            let (kind, subject) = probed.kind_and_subject();
            found.extend(probe().map(|message| (kind, Occurrence::new(subject, message))));
        }
        found
    }
}
