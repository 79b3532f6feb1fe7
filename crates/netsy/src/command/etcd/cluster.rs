//! The cluster's settings. Flags take precedence over `NETSY_CONFIG`, and that over etcd's defaults.

use super::flags::Flags;
use super::member::Member;
pub use crate::config::sources::Sources;
use crate::config::sources::{CLUSTER_ID, Overlap, fill};
use crate::config::{self, ClusterConfig, values};
use anyhow::{Context, anyhow, bail, ensure};
use netsy_api::ids::{NAME_CHARS_MAX, check_name};
use netsy_objects::layout;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

const QUOTA_BYTES: u64 = 2 << 30;
/// The largest that the cluster file allows.
const QUOTA_BYTES_MAX: u64 = 1 << 60;
const REQUEST_BYTES_MAX: i64 = 64 << 20;
const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
const COMPACTION_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// etcd's default. A pause can begin just before a heartbeat, so rarer ones would shorten the pause that a Primary survives.
const HEARTBEAT_MS: u64 = 100;
const HEARTBEAT_MS_MIN: u64 = 10;
/// etcd's limit, and more than twice any heartbeat interval that etcd accepts.
const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;

#[derive(Clone, Debug)]
pub struct Cluster {
    pub config: ClusterConfig,
    /// Every setting before the flags apply, for `netsy config check`.
    pub before_flags: Vec<config::Effective>,
    /// The cluster file names the cluster, so the bucket's id is never adopted.
    pub has_explicit_id: bool,
    /// No bucket is configured, and objects are kept in [`local_store`].
    pub uses_local_store: bool,
    /// Set by `--auto-compaction-mode=revision`.
    pub revisions_kept: Option<i64>,
}

pub fn local_store(data_dir: &Path) -> PathBuf {
    data_dir.join("store")
}

impl Cluster {
    pub fn new(flags: &Flags, member: &Member, sources: &Sources, warnings: &mut Vec<String>) -> anyhow::Result<Self> {
        let mut settings = sources.merge(Overlap::Merge, warnings)?.settings;
        let has_explicit_id = !settings["cluster_id"].is_null();
        let states_copies_min = !settings["replication"]["copies_min"].is_null();
        let has_explicit_timing =
            !settings["heartbeat_interval"].is_null() || !settings["elector"]["degradation_count"].is_null();

        let names_a_store = ["bucket_name", "path", "provider"].iter().any(|key| !settings["storage"][key].is_null());
        let uses_local_store = sources.storage_url.is_none() && !names_a_store;
        if uses_local_store {
            fill(&mut settings, json!({ "storage": local_location(member)? }));
        }
        // `fill` sets only what is unset, so configured values win.
        fill(&mut settings, defaults(flags, member));

        let mut loaded = sources.load(&settings)?;
        if !states_copies_min {
            loaded.config.stated_durability.copies_min = None;
        }
        warnings.extend(loaded.warnings);

        let mut cluster = Self {
            config: loaded.config,
            before_flags: loaded.effective,
            has_explicit_id,
            uses_local_store,
            revisions_kept: None,
        };
        cluster.apply_limits(flags, warnings)?;
        cluster.apply_compaction(flags, warnings)?;
        cluster.apply_timing(flags, has_explicit_timing, warnings)?;
        Ok(cluster)
    }

    fn apply_limits(&mut self, flags: &Flags, warnings: &mut Vec<String>) -> anyhow::Result<()> {
        let config = &mut self.config;
        match flags.number("quota-backend-bytes", i64::MIN..=i64::MAX)? {
            None | Some(0) => {}
            // As in etcd, a negative number turns the quota off.
            Some(bytes) => config.db_bytes_max = u64::try_from(bytes).unwrap_or(u64::MAX).min(QUOTA_BYTES_MAX),
        }

        if let Some(bytes) = flags.number("max-request-bytes", 1..=i64::MAX)? {
            if bytes > REQUEST_BYTES_MAX {
                warnings
                    .push(format!("--max-request-bytes {bytes}: requests above {REQUEST_BYTES_MAX} bytes are refused"));
            }
            config.request_bytes_max = bytes.min(REQUEST_BYTES_MAX) as usize;
        }

        match flags.number("max-txn-ops", 0..=u32::MAX.into())? {
            Some(0) => {
                warnings.push(format!("--max-txn-ops 0 would refuse every transaction: using {}", config.txn_ops_max))
            }
            Some(operations) => config.txn_ops_max = operations as usize,
            None => {}
        }

        let nonzero_duration = |name: &str| flags.duration(name).filter(|duration| !duration.is_zero());
        if let Some(interval) = nonzero_duration("watch-progress-notify-interval") {
            config.watch_progress_interval = interval.max(WATCH_PROGRESS_INTERVAL_MIN);
        }

        // etcd logs a request that exceeds either.
        let thresholds = ["warning-unary-request-duration", "warning-apply-duration"].map(nonzero_duration);
        if let Some(threshold) = thresholds.into_iter().flatten().min() {
            config.slow_request_threshold = threshold;
        }
        Ok(())
    }

    /// A Primary counts as lost after a number of missed heartbeats, so the interval shrinks until at least two fit the timeout.
    /// Heartbeats never become rarer than configured, because a member of an older release ignores both flags.
    fn apply_timing(&mut self, flags: &Flags, is_configured: bool, warnings: &mut Vec<String>) -> anyhow::Result<()> {
        let mut clamped_millis = |name: &str, min: u64, max: u64| {
            let given = flags.number(name, i64::MIN..=i64::MAX)?;
            anyhow::Ok(given.map(|given| {
                let used = u64::try_from(given).unwrap_or(0).clamp(min, max);
                if i64::try_from(used) != Ok(given) {
                    warnings.push(format!("--{name} {given} is not from {min} to {max} milliseconds: using {used}"));
                }
                used
            }))
        };

        let heartbeat = clamped_millis("heartbeat-interval", HEARTBEAT_MS_MIN, ELECTION_TIMEOUT_MS_MAX / 2)?;
        let timeout = clamped_millis("election-timeout", 2 * HEARTBEAT_MS_MIN, ELECTION_TIMEOUT_MS_MAX)?;
        let heartbeat = heartbeat.or((!is_configured).then_some(HEARTBEAT_MS));
        if heartbeat.is_none() && timeout.is_none() {
            return Ok(());
        }

        let keys = &mut self.config.keys;
        let configured_heartbeat = keys.heartbeat_interval.as_millis() as u64;
        let timeout = timeout.unwrap_or(configured_heartbeat * u64::from(keys.degradation_count));
        let heartbeat_max = heartbeat.map_or(configured_heartbeat, |heartbeat| heartbeat.min(configured_heartbeat));
        let heartbeats_per_timeout = timeout.div_ceil(heartbeat_max).max(2);
        let heartbeat = timeout / heartbeats_per_timeout;
        keys.heartbeat_interval = Duration::from_millis(heartbeat);
        keys.degradation_count = u32::try_from(timeout.div_ceil(heartbeat.max(1))).unwrap_or(u32::MAX);
        Ok(())
    }

    fn apply_compaction(&mut self, flags: &Flags, warnings: &mut Vec<String>) -> anyhow::Result<()> {
        let by_revision = match flags.text("auto-compaction-mode") {
            None | Some("periodic") => false,
            Some("revision") => true,
            Some(other) => bail!("--auto-compaction-mode {other:?} is unknown: use periodic or revision"),
        };
        let Some(text) = flags.text("auto-compaction-retention") else { return Ok(()) };

        let duration = |text: &str| values::duration(text).map_err(|e| anyhow!("--auto-compaction-retention: {e}"));
        let mut retention = Duration::ZERO;
        match text.parse::<u64>() {
            Ok(revisions) if by_revision => {
                self.revisions_kept = i64::try_from(revisions).ok().filter(|kept| *kept > 0)
            }
            // etcd reads a duration as that many revisions, in nanoseconds.
            Err(_) if by_revision => {
                let revisions = i64::try_from(duration(text)?.as_nanos()).unwrap_or(i64::MAX);
                warnings.push(format!(
                    "--auto-compaction-retention {text:?} keeps {revisions} revisions in revision mode, as in etcd: write a \
                     number, or use periodic mode"
                ));
                self.revisions_kept = Some(revisions).filter(|kept| *kept > 0);
            }
            Ok(hours) => retention = duration(&format!("{hours}h"))?,
            Err(_) => retention = duration(text)?,
        }

        // A zero interval disables periodic compaction, so revision mode turns it off.
        self.config.compaction_retention = retention;
        self.config.compaction_interval = retention.min(COMPACTION_INTERVAL_MAX);
        Ok(())
    }
}

fn defaults(flags: &Flags, member: &Member) -> Value {
    json!({
        "cluster_id": cluster_id(flags.text("initial-cluster-token").unwrap_or(CLUSTER_ID)),
        "compaction_interval": "0s",
        // Supervisors expect etcd to exit within seconds. What is not uploaded by then stays in the data directory.
        "drain_timeout": "5s",
        "elector": { "deregistration_timeout": "0s" },
        "limits": { "db_bytes_max": QUOTA_BYTES },
        "replication": { "voters_max": 101, "copies_min": if member.is_alone() { 1 } else { 2 } },
    })
}

/// The token itself if it is a valid cluster id, else its readable part and a hash. Members of all releases must derive
/// the same id, so the hash (64-bit FNV-1a) cannot change.
pub(super) fn cluster_id(token: &str) -> String {
    if check_name("cluster id", token).is_ok() {
        return token.to_owned();
    }
    let hash =
        token.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, b| (hash ^ u64::from(b)).wrapping_mul(0x100_0000_01b3));
    let hash = format!("-{hash:016x}");
    let readable = token.chars().filter(char::is_ascii_alphanumeric).take(NAME_CHARS_MAX - hash.len());
    (readable.collect::<String>().to_ascii_lowercase() + &hash).trim_start_matches('-').to_owned()
}

fn local_location(member: &Member) -> anyhow::Result<Value> {
    // As in etcd, data overrides the flags. The import checks the member list in etcd's.
    let store = local_store(&member.data_dir);
    let has_data = member.data_dir.join("member/snap/db").exists() || store.join(layout::CLUSTER).exists();
    ensure!(
        !member.existing || has_data,
        "--initial-cluster-state is existing and NETSY_STORAGE_URL is not set: set it to the bucket of the cluster to \
         join. A member that was started without a bucket cannot be joined until its store is moved to one \
         (docs/replace-etcd.md)"
    );
    ensure!(
        member.is_alone() || has_data,
        "--initial-cluster has {} members and NETSY_STORAGE_URL is not set: set it to the same bucket on every member, \
         like s3://BUCKET/PREFIX",
        member.initial_cluster.len()
    );
    let path =
        store.to_str().with_context(|| format!("--data-dir {:?} is not valid UTF-8: rename it", member.data_dir))?;
    Ok(json!({ "provider": "file", "path": path }))
}
