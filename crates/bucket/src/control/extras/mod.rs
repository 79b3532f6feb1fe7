//! The optional fields of the JSON objects, which are kept in `extra` (docs/internals/file-format.md).
//!
//! The map remains the stored form, so unknown fields, malformed fields and the order of all fields survive a rewrite.
//! To store a new field, add a constant.

#[cfg(test)]
mod tests;

use crate::control::claim::StopToMove;
use crate::control::durability::Statement;
use crate::control::encryption_state::EncryptionState;
use crate::control::feature_level::Support;
use crate::control::import::ImportRecord;
use crate::control::manifest::Extra;
use crate::control::member::Membership;
use crate::control::process::{Endpoint, Place, Process, StoppedLog, WrappingKeys};
use crate::control::reach::LogReach;
use netsy_api::destination::Destination;
use netsy_api::ids::{ClusterIdentity, Incarnation, Nonce, Term, UnixMillis};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::marker::PhantomData;

// Of `cluster.json`.
pub(crate) const FEATURE_LEVEL: Field<u32> = Field::new("feature_level");
pub(crate) const CLUSTER_UID: Field<ClusterIdentity> = Field::new("cluster_uid");
pub(crate) const ELECTIONS: Field<String> = Field::new("elections");
pub(crate) const ENCRYPTION: Field<EncryptionState> = Field::new("encryption");
pub(crate) const ETCD_IMPORT: Field<ImportRecord> = Field::new("etcd_import");
pub(crate) const RESTORED: Field<Nonce> = Field::new("restored");
pub(crate) const RESTORED_VOTERS_ELECT: Field<bool> = Field::new("restored_voters_elect");
pub(crate) const COPIES_MIN_AUTOMATIC: Field<bool> = Field::new("copies_min_automatic");
pub(crate) const MOVED_HERE: Field<Destination> = Field::new("moved_here");
pub(crate) const AWAITS_SNAPSHOT: Field<bool> = Field::new("awaits_snapshot");
pub(crate) const MOVED_TO: Field<Destination> = Field::new("moved_to");
pub(crate) const STOPPED_TO_MOVE: Field<StopToMove> = Field::new("stopped_to_move");
pub(crate) const RESUMED_WITHOUT_DISKS: Field<Term> = Field::new("resumed_without_disks");

// Of `elector.json`.
pub(crate) const LOG_COMPLETE_UNTIL: Field<UnixMillis> = Field::new("log_complete_until");
pub(crate) const LEADERLESS_AT: Field<u64> = Field::new("leaderless_at");

// Of `nodes/{node_id}.json`.
pub(crate) const SUPPORTS: Field<Support> = Field::new("supports");
pub(crate) const PROCESS: Field<Process> = Field::new("process");
pub(crate) const PLACE: Field<Place> = Field::new("place");
pub(crate) const PROBED_STORE: Field<String> = Field::new("probed_store");
pub(crate) const PROBED_ENDPOINT: Field<Endpoint> = Field::new("probed_endpoint");
pub(crate) const TRUSTED_CAS: Field<Vec<String>> = Field::new("trusted_cas");
pub(crate) const WRAPPING_KEYS: Field<WrappingKeys> = Field::new("wrapping_keys");
pub(crate) const STOPPED_LOG: Field<StoppedLog> = Field::new("stopped_log");
pub(crate) const DURABILITY: Field<Statement> = Field::new("durability");
pub(crate) const MEMBER: Field<Membership> = Field::new("member");
pub(crate) const REMOVED_AT_MS: Field<UnixMillis> = Field::new("removed_at_ms");
pub(crate) const STOPPED_AT_MS: Field<UnixMillis> = Field::new("stopped_at_ms");
pub(crate) const LOST: Field<String> = Field::new("lost");
pub(crate) const REPLACED: Field<Vec<Incarnation>> = Field::new("replaced");
pub(crate) const REPLACED_BOOTS: Field<Vec<(Incarnation, u64)>> = Field::new("replaced_boots");

// Of all three objects.
pub(crate) const LOG_REACH: Field<LogReach> = Field::new("log_reach");

/// The name and type of an optional field. It is parsed on use, so that a malformed one affects no other.
pub(crate) struct Field<T> {
    pub(crate) name: &'static str,
    value: PhantomData<T>,
}

impl<T: Serialize + DeserializeOwned> Field<T> {
    const fn new(name: &'static str) -> Self {
        Self { name, value: PhantomData }
    }

    /// `None` if it is absent or malformed.
    pub(crate) fn get(&self, extra: &Extra) -> Option<T> {
        self.parse(extra)?.ok()
    }

    /// `None` if it is absent.
    pub(crate) fn parse(&self, extra: &Extra) -> Option<serde_json::Result<T>> {
        extra.get(self.name).map(T::deserialize)
    }

    /// A field that is replaced keeps its place, and a new one goes last.
    pub(crate) fn set(&self, extra: &mut Extra, value: &T) {
        extra.insert(self.name.to_owned(), json!(value));
    }
}
