//! How far the rehearsal of a start goes, who has requested one, and how recent the last result is.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;
use tokio::time::Instant;

/// Each depth includes the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Depth {
    /// The settings, the certificates and the log files.
    Files,
    /// The rest of the machine, and the peers.
    Machine,
    /// The bucket and the wrapping keys. Only these requests cost money.
    Bucket,
}

/// A step of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Settings,
    Executable,
    Certificates,
    LogFiles,
    Addresses,
    DataDirectory,
    EtcdFiles,
    Quotas,
    Bucket,
    WrappingKeys,
}

impl Step {
    /// The subject of the condition `rehearsal_failed`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Settings => "settings",
            Self::Certificates => "certificates",
            Self::Executable => "executable",
            Self::LogFiles => "log files",
            Self::Addresses => "addresses",
            Self::DataDirectory => "data directory",
            Self::EtcdFiles => "files of etcd",
            Self::Quotas => "quotas",
            Self::Bucket => "bucket",
            Self::WrappingKeys => "wrapping keys",
        }
    }
}

#[derive(Default)]
pub(crate) struct Rehearsals {
    /// Somebody has read the result, and may be waiting for a newer one.
    pub(crate) requested: Notify,
    wants_bucket: AtomicBool,
    /// When the last complete rehearsal began.
    began: Mutex<Option<Instant>>,
    /// The same for the last one that included the bucket.
    began_with_bucket: Mutex<Option<Instant>>,
}

impl Rehearsals {
    /// The age of the last result of this `depth`. Also requests the next rehearsal.
    pub(crate) fn age_ms(&self, depth: Depth) -> Option<u64> {
        let includes_bucket = depth == Depth::Bucket;
        let began = if includes_bucket { *self.began_with_bucket.lock() } else { *self.began.lock() };
        self.wants_bucket.fetch_or(includes_bucket, Ordering::Relaxed);
        self.requested.notify_one();
        began.map(|began| began.elapsed().as_millis() as u64)
    }

    pub(crate) fn is_bucket_wanted(&self) -> bool {
        self.wants_bucket.load(Ordering::Relaxed)
    }

    /// A rehearsal of this `depth` serves the requests so far.
    pub(crate) fn begin(&self, depth: Depth) {
        self.wants_bucket.fetch_and(depth != Depth::Bucket, Ordering::Relaxed);
    }

    /// Records that a rehearsal that `began` then is complete.
    pub(crate) fn record(&self, depth: Depth, began: Instant) {
        *self.began.lock() = Some(began);
        if depth == Depth::Bucket {
            *self.began_with_bucket.lock() = Some(began);
        }
    }
}
