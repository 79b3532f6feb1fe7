//! The fields of the status, in the order of its JSON.
//!
//! Names of states are strings, so that a later release can add one.

use crate::telemetry::conditions::Condition;
use serde::{Deserialize, Serialize};

/// The cluster as one node sees it. Decode it with [`from_json`](Self::from_json), which also rejects missing fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClusterStatus {
    pub time_ms: u64,
    pub up_ms: u64,
    pub seen_by: String,
    pub version: String,
    pub commit: Option<String>,
    pub cluster: Cluster,
    pub trouble: Vec<String>,
    pub conditions: Vec<Condition>,
    pub slow: Vec<SlowNode>,
    pub nodes: Vec<Node>,
    pub database: Database,
    pub writes: Writes,
    pub elections: Vec<Election>,
    pub bucket: Bucket,
    /// Only in the response to `/status?history`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<Vec<Sample>>,
}

/// Roles, settings, and how many voters may fail.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cluster {
    pub id: String,
    pub uid: Option<String>,
    pub term: u64,
    pub primary: Option<String>,
    pub elector: Option<String>,
    pub quorum: i32,
    pub copies_min: usize,
    pub elections: String,
    pub elects_without_bucket: bool,
    pub electorate: Electorate,
    pub encryption: Option<Encryption>,
    pub migration: Option<Migration>,
    pub survives: Option<String>,
    pub healthy_voters: usize,
    /// `null` while the cluster could not replace its Primary.
    pub needed_voters: Option<usize>,
    pub spare_voters: usize,
    pub voters_confirmed: bool,
    pub quorum_lost: Option<String>,
    pub quorum_late: Option<bool>,
    pub committed: u64,
    pub revision: i64,
}

/// Who may elect a Primary now.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Electorate {
    pub who: String,
    pub why: Option<String>,
}

/// How the bucket is encrypted.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Encryption {
    pub key: String,
    pub plaintext_remains: bool,
}

/// A migration from etcd.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Migration {
    pub state: String,
    pub from: Vec<String>,
}

/// A node that is much slower than the other voters.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowNode {
    pub node: String,
    pub why: String,
}

/// One of the cluster's nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Node {
    /// The node ID.
    pub name: String,
    pub member_name: Option<String>,
    pub primary: bool,
    pub elector: bool,
    pub voter: bool,
    pub voter_lost: bool,
    pub connected: bool,
    pub stopped: bool,
    /// `null` for a voter that would be healthy, except that it made no report.
    pub healthy: Option<bool>,
    /// `null` if the node has reported no rehearsal.
    pub restart_checked_seconds_ago: Option<f64>,
    pub version: Option<String>,
    pub client_urls: Vec<String>,
    pub log_end: Option<u64>,
    pub known_by: Option<String>,
    pub lag_entries: Option<u64>,
    pub unarchived_entries: Option<u64>,
    pub unarchived_seconds: Option<f64>,
}

/// The responding node's database.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Database {
    pub size_bytes: u64,
    pub in_use_bytes: u64,
    pub quota_bytes: u64,
    pub prefix_quotas: Option<Vec<PrefixQuota>>,
    pub exempt_prefixes: Vec<String>,
    pub compact_revision: i64,
    pub keys: u64,
    pub leases: u64,
    pub watches: usize,
}

/// A quota by prefix. It has only the pattern, which is configuration: the prefixes that match it are clients' keys.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PrefixQuota {
    pub pattern: String,
    pub used_bytes: u64,
    pub limit_bytes: u64,
    pub refusing: bool,
}

/// The responding node's write counters, since its process started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Writes {
    pub entries_total: u64,
    pub answered_total: u64,
    pub answered_seconds_total: f64,
    /// A cumulative histogram: a bound in seconds, and the count of writes within it.
    pub answered_within: Vec<(f64, u64)>,
}

/// The write counters at an earlier moment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sample {
    pub up_ms: u64,
    pub writes: Writes,
}

/// An election that the responding node saw.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Election {
    pub term: u64,
    pub primary: String,
    pub at_ms: i64,
    pub why: Option<String>,
    pub without_primary_seconds: Option<f64>,
}

/// Object storage.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Bucket {
    pub place: String,
    pub in_data_directory: bool,
    pub answered_seconds_ago: Option<f64>,
    pub trouble: Option<String>,
    pub last_entry: u64,
    pub revision: i64,
    pub verdict: Verdict,
    pub restorable: Option<Restorable>,
    pub chunks_total: u64,
    pub chunk_retries_total: u64,
    /// `None` until the bucket has been listed.
    pub snapshots: Option<Vec<Snapshot>>,
}

/// Whether a new node could restore the cluster now.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Verdict {
    pub state: String,
    pub checked_seconds_ago: Option<f64>,
    /// Always false.
    pub primary_too_old: bool,
}

/// The revisions that the bucket can restore.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Restorable {
    pub from_revision: i64,
    /// `None` for the start of the log.
    pub from_ms: Option<i64>,
    pub to_revision: i64,
}

/// A snapshot in the bucket.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    pub last_entry: u64,
    pub revision: i64,
    pub rows: u64,
    pub node: String,
    pub at_ms: i64,
}
