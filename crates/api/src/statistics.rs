//! Sums over the operator API's statistics, which both nodes and commands compute.

use crate::operator::{PrefixSize, RequestLoad};

impl PrefixSize {
    /// Live data and uncompacted history.
    pub fn all_bytes(&self) -> u64 {
        self.live_bytes + self.history_bytes
    }
}

impl RequestLoad {
    /// Adds the counters of `load`.
    pub fn add_load(&mut self, load: &Self) {
        self.requests += load.requests;
        self.failures += load.failures;
        self.request_bytes += load.request_bytes;
        self.response_bytes += load.response_bytes;
        self.micros += load.micros;
    }
}
