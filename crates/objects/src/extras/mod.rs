//! The fields that the JSON objects keep in `extra`, because their released structs cannot grow (docs/file-format.md).
//!
//! To store a new field, add a line to its object's struct.

mod field;
#[cfg(test)]
mod tests;

pub(crate) use field::Extras;

use crate::encryption::EncryptionState;
use crate::feature_level::Support;
use crate::import::ImportRecord;
use crate::member::Membership;
use crate::process::{Place, Process};
use crate::reach::LogReach;
use field::Field;
use netsy_api::ids::{ClusterUid, UnixMillis};
use serde::{Deserialize, Serialize};

/// Of `cluster.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ManifestExtras {
    pub feature_level: Field<u32>,
    pub cluster_uid: Field<ClusterUid>,
    pub elections: Field<String>,
    pub encryption: Field<EncryptionState>,
    pub etcd_import: Field<ImportRecord>,
}

/// Of `elector.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LockExtras {
    pub log_complete_until: Field<UnixMillis>,
}

/// Of `nodes/{node_id}.json`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RegistrationExtras {
    pub supports: Field<Support>,
    pub process: Field<Process>,
    pub place: Field<Place>,
    pub probed_store: Field<String>,
    pub trusted_cas: Field<Vec<String>>,
    pub member: Field<Membership>,
    pub removed_at_ms: Field<UnixMillis>,
    pub lost: Field<String>,
}

/// Of all three objects.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CommonExtras {
    pub log_reach: Field<LogReach>,
}

impl Extras for ManifestExtras {}
impl Extras for LockExtras {}
impl Extras for RegistrationExtras {}
impl Extras for CommonExtras {}
