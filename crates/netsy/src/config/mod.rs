//! The cluster file (docs/reference/configuration.md): one JSONC file, the same on every node.

pub mod document;
mod elections;
pub mod encryption;
mod go_netsy;
mod history_limit;
pub mod location;
mod node;
mod quotas;
mod reader;
pub mod sources;
mod storage;
pub mod storage_url;
pub mod values;

pub use history_limit::HistoryLimit;
pub use quotas::PrefixLimits;
pub use reader::{Effective, SettingSource};
pub use storage::cloud_provider;

use netsy_bucket::control::durability::StatedDurability;
use netsy_bucket::encryption::KeySettings;
use netsy_node::{Elections, NodeSettings};
use netsy_objects::BucketConfig;
use netsy_runtime::memory;
use reader::Reader;
use serde_json::Value;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The settings of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    pub cluster_id: String,
    pub storage: BucketConfig,
    pub quorum: i32,
    pub copies_min: usize,
    /// Those of `quorum` and `copies_min` that are no defaults.
    pub stated_durability: StatedDurability,
    pub chunk_bytes: usize,
    pub chunk_age: Duration,
    pub read_lease: Duration,
    pub snapshot_records: u64,
    pub snapshot_bytes: u64,
    pub snapshot_age: Duration,
    pub snapshot_retention: Duration,
    pub compaction_interval: Duration,
    pub compaction_retention: Duration,
    pub watch_progress_interval: Duration,
    pub drain_timeout: Duration,
    pub slow_request_threshold: Duration,
    pub request_bytes_max: usize,
    pub txn_ops_max: usize,
    pub db_bytes_max: u64,
    pub cache_bytes_max: usize,
    pub keys: ClusterKeys,
    pub history_limit: HistoryLimit,
    pub prefix_limits: PrefixLimits,
    /// `None` leaves it to the command's default.
    pub clear_nospace: Option<bool>,
    /// `None` leaves an existing cluster's elections unquestioned.
    pub elections: Option<Elections>,
    /// `None` leaves it to the command's default.
    pub keep_vote_on_stop: Option<bool>,
    pub encryption: KeySettings,
}

impl ClusterConfig {
    /// Warns if `copies_min` exceeds `voters_max`, which is allowed but usually a mistake.
    pub fn copies_warning(&self) -> Option<String> {
        let copies_min = self.copies_min;
        let voters_max = self.keys.voters_max;
        (copies_min > voters_max).then(|| {
            format!(
                "replication.copies_min {copies_min} is more than replication.voters_max, {voters_max}: every write \
                 goes to object storage before it is acknowledged"
            )
        })
    }
}

/// Settings that matter with more than one node.
#[derive(Clone, Debug)]
pub struct ClusterKeys {
    pub heartbeat_interval: Duration,
    pub degradation_count: u32,
    pub deregistration_timeout: Duration,
    pub leader_timeout: Duration,
    pub quorum_timeout: Duration,
    pub voters_max: usize,
}

/// A parsed cluster file: its settings, the source of each, and any warnings.
#[derive(Debug)]
pub struct Loaded {
    pub config: ClusterConfig,
    pub effective: Vec<Effective>,
    pub warnings: Vec<String>,
    /// Another location where this file's cluster may have its data; see [`location`].
    previous_storage: Option<BucketConfig>,
}

impl Loaded {
    /// Opens the bucket with these variables, wherever it turns out to be.
    pub fn use_variables(&mut self, variables: netsy_objects::Variables) {
        for storage in [&mut self.config.storage].into_iter().chain(&mut self.previous_storage) {
            storage.variables = variables;
        }
    }
}

/// The problems of a cluster file. They are displayed one per line, each with the file's name.
#[derive(Debug)]
pub struct InvalidFile {
    path: PathBuf,
    problems: Vec<String>,
}

impl fmt::Display for InvalidFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = |problem| format!("config file {}: {problem}", self.path.display());
        f.write_str(&self.problems.iter().map(line).collect::<Vec<_>>().join("\n"))
    }
}

impl std::error::Error for InvalidFile {}

/// Attributes problems to the file at `path`.
pub fn in_file(path: &Path, problems: &[impl ToString]) -> InvalidFile {
    InvalidFile { path: path.to_owned(), problems: problems.iter().map(ToString::to_string).collect() }
}

/// Reads and validates the file at `path`.
pub fn load(path: &Path) -> Result<Loaded, InvalidFile> {
    let root = document::load(path).map_err(|problem| in_file(path, &[problem]))?;
    from_json(&root).map_err(|problems| in_file(path, &problems))
}

/// Parses and validates the text of a cluster file.
pub fn parse(text: &str) -> Result<Loaded, Vec<String>> {
    from_json(&document::parse(text).map_err(|problem| vec![problem.to_string()])?)
}

/// Validates the object that a cluster file holds.
pub fn from_json(unexpanded: &Value) -> Result<Loaded, Vec<String>> {
    let mut warnings = vec![];
    let mut root = document::expand_dotted_keys(unexpanded, &mut warnings);
    go_netsy::translate(&mut root, &mut warnings);
    let mut reader = Reader::new(&root);
    let mut config = read(&mut reader);
    config.history_limit = HistoryLimit::read(&mut reader, config.storage.provider);
    config.prefix_limits = PrefixLimits::read(&mut reader);
    config.clear_nospace = quotas::read_clear_nospace(&mut reader);
    config.elections = elections::read(&mut reader);
    config.keep_vote_on_stop = elections::read_keep_vote(&mut reader);
    config.encryption = encryption::read(&mut reader);
    warnings.append(&mut reader.warnings);
    warnings.extend(config.copies_warning());
    let effective = reader.finish()?;
    let previous_storage = location::previous(unexpanded, &config.storage);
    warnings.extend(previous_storage.iter().map(|previous| location::warning(previous, &config.storage)));
    Ok(Loaded { config, effective, warnings, previous_storage })
}

/// Reads the settings that need no other. `r` collects the problems, so the result is valid only if it has none.
fn read(r: &mut Reader<'_>) -> ClusterConfig {
    let cluster_id = r.text("cluster_id", "");
    if cluster_id.is_empty() {
        r.refuse("cluster_id", "is missing: give the cluster a unique name, like \"prod-1\"");
    } else if let Err(e) = netsy_api::ids::check_name("cluster id", &cluster_id) {
        r.refuse("cluster_id", e);
    }

    let storage = storage::read(r);
    let majority = -1;
    let quorum = r.number("replication.quorum", majority, majority..=100) as i32;
    let copies_min = r.number("replication.copies_min", 2, 1..=100) as usize;
    let config = ClusterConfig {
        cluster_id,
        quorum,
        copies_min,
        stated_durability: StatedDurability {
            quorum: r.has("replication.quorum").then_some(quorum),
            copies_min: r.has("replication.copies_min").then_some(copies_min),
        },
        chunk_bytes: (r.number("replication.chunk_buffer.threshold_size_mb", 4, 1..=64) as usize) << 20,
        chunk_age: read_chunk_age(r),
        // A lease serves stale reads after a hypervisor has frozen the Primary together with its clock.
        read_lease: r.duration("replication.read_lease", Duration::ZERO),
        snapshot_records: r.number("snapshot.threshold_records", 10_000, 1..=i64::MAX) as u64,
        snapshot_bytes: (r.number("snapshot.threshold_size_mb", 256, 1..=1 << 20) as u64) << 20,
        snapshot_age: match r.number("snapshot.threshold_age_minutes", 60, 0..=525_600) {
            0 => values::DURATION_MAX,
            minutes => Duration::from_secs(60 * minutes as u64),
        },
        snapshot_retention: r.duration("snapshot.retention", Duration::from_secs(86_400)),
        compaction_interval: r.duration("compaction_interval", Duration::from_secs(300)),
        compaction_retention: r.duration("compaction_retention", Duration::from_secs(300)),
        watch_progress_interval: r.duration("watch_progress_interval", Duration::from_secs(600)),
        drain_timeout: r.duration("drain_timeout", Duration::from_secs(30)),
        slow_request_threshold: r.duration("slow_request_threshold", NodeSettings::SLOW_REQUEST_THRESHOLD),
        request_bytes_max: r.bytes("limits.request_bytes_max", 1_572_864) as usize,
        txn_ops_max: r.number("limits.txn_ops_max", 128, 1..=1_000_000) as usize,
        db_bytes_max: r.bytes("limits.db_bytes_max", 8 << 30),
        cache_bytes_max: read_cache_bytes_max(r),
        keys: read_cluster_keys(r, quorum),
        storage,
        // The caller reads these.
        history_limit: HistoryLimit::default(),
        prefix_limits: PrefixLimits::default(),
        clear_nospace: None,
        elections: None,
        keep_vote_on_stop: None,
        encryption: KeySettings::default(),
    };

    if config.watch_progress_interval < Duration::from_millis(100) {
        r.refuse("watch_progress_interval", "must be at least \"100ms\"");
    }
    if config.chunk_age.is_zero() {
        r.refuse("replication.chunk_buffer.threshold_age", "must be more than 0");
    }
    if !(1024..=64 << 20).contains(&config.request_bytes_max) {
        r.refuse("limits.request_bytes_max", "must be from 1 KiB to 64 MiB");
    }
    if !(1 << 20..=1 << 60).contains(&config.db_bytes_max) {
        r.refuse("limits.db_bytes_max", "must be from 1 MiB to 1048576 TiB");
    }
    if config.read_lease > Duration::from_secs(60) {
        r.refuse("replication.read_lease", "must be at most \"60s\": a new Primary waits that long before it serves");
    }
    config
}

/// The default leaves most of the memory limit to the key index, buffers and the page cache.
fn read_cache_bytes_max(r: &mut Reader<'_>) -> usize {
    const KEY: &str = "limits.cache_bytes_max";
    const BYTES_MAX: u64 = 1 << 40;
    let limit = memory::limit();
    let bytes = r.bytes(KEY, limit.map_or(64 << 20, |_| (memory::VALUE_CACHE.bytes() as u64).min(BYTES_MAX)));
    if bytes > BYTES_MAX {
        r.refuse(KEY, "must be at most 1 TiB");
    } else if let Some(limit) = limit.filter(|limit| bytes > limit / 2) {
        let bytes = values::format_bytes(bytes);
        let limit = values::format_bytes(limit);
        r.warnings
            .push(format!("{KEY} is {bytes}, more than half of this process's memory limit of {limit}: lower it"));
    }
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Keys that matter with more than one node.
fn read_cluster_keys(r: &mut Reader<'_>, quorum: i32) -> ClusterKeys {
    let heartbeat_interval = r.duration("heartbeat_interval", Duration::from_millis(500));
    if heartbeat_interval < Duration::from_millis(10) {
        r.refuse("heartbeat_interval", "must be at least \"10ms\"");
    }
    let leader_timeout = r.duration("elector.leader_timeout", Duration::from_secs(10));
    if leader_timeout < Duration::from_secs(2) {
        r.refuse("elector.leader_timeout", "must be at least \"2s\", as the lock is renewed every 1.1 s");
    }
    let keys = ClusterKeys {
        heartbeat_interval,
        degradation_count: r.number("elector.degradation_count", 2, 1..=1000) as u32,
        deregistration_timeout: r.duration("elector.deregistration_timeout", Duration::from_secs(180)),
        leader_timeout,
        quorum_timeout: r.duration("replication.quorum_timeout", Duration::from_millis(500)),
        voters_max: r.number("replication.voters_max", 5, 1..=101) as usize,
    };
    if quorum > 0 && quorum as usize >= keys.voters_max {
        let voters_max = keys.voters_max;
        r.refuse("replication.voters_max", format!("{voters_max} must exceed replication.quorum, {quorum}"));
    }
    keys
}

fn read_chunk_age(r: &mut Reader<'_>) -> Duration {
    let minutes_key = "replication.chunk_buffer.threshold_age_minutes";
    if !r.has(minutes_key) {
        return r.duration("replication.chunk_buffer.threshold_age", Duration::from_secs(1));
    }
    if r.has("replication.chunk_buffer.threshold_age") {
        r.refuse(minutes_key, "conflicts with threshold_age: keep one of them");
    }
    Duration::from_secs(60 * r.number(minutes_key, 1, 1..=1440) as u64)
}

#[cfg(test)]
mod spelling_tests;
#[cfg(test)]
mod tests;
