//! `netsy config check` for a member: the settings that `netsy etcd` would run with, and the source of each.

use super::cluster::{Cluster, Sources};
use super::flags::{self, Flags, Request};
use super::member::Member;
use super::next_start::Certificates;
use super::settings::Settings;
use super::{guards, next_start};
use crate::command::cluster_args::{ClusterArgs, as_url};
use crate::config::sources::Overlap;
use crate::config::{ClusterConfig, Effective, SettingSource, document, in_file, values};
use crate::input;
use anyhow::{Context, bail, ensure};
use netsy_localdb::LocalDb;
use netsy_node::{Elections, NextStart};
use serde_json::Value;
use std::time::Duration;

/// Whether variables configure an etcd member, and none names a node of `netsy server`.
pub fn is_members_environment(is_live: bool) -> bool {
    let variables: Vec<_> = input::variables().collect();
    let sets_no_flag = Flags::default().complete(&variables, &mut vec![]).is_ok_and(|flags| flags == Flags::default());
    let has_alias = variables.iter().any(|(name, _)| name.starts_with("ETCD_NETSY_"));
    // Only a member merges a URL into a file that names a bucket too.
    let has_both = ["NETSY_STORAGE_URL", "NETSY_CONFIG"].iter().all(|name| std::env::var_os(name).is_some())
        && std::env::var_os("NETSY_CONFIG").is_some_and(|value| as_url(value.as_ref()).is_none())
        // `netsy server` starts although the two contradict each other, but a live check must not guess the store.
        && (is_live || super::sources().is_ok_and(|sources| sources.merge(Overlap::Merge, &mut vec![]).is_ok()));
    (has_alias || has_both || !sets_no_flag) && std::env::var_os("NETSY_NODE_ID").is_none()
}

/// Validates `arguments` and the environment as a starting member does, but writes nothing.
pub fn settings(
    args: &ClusterArgs,
    arguments: &[String],
    warnings: &mut Vec<String>,
) -> anyhow::Result<(ClusterConfig, Vec<Effective>, NextStart)> {
    ensure!(args.cluster_id.is_none(), "--cluster-id does not apply to `netsy etcd`: use --initial-cluster-token");
    let Request::Run(flags) = flags::parse(arguments)? else {
        bail!("--help and --version are not settings: pass them to `netsy etcd`");
    };

    let mut sources = super::sources()?;
    // `args.config` defaults to NETSY_CONFIG, so a value that differs from `cluster_file` came from `--config`.
    // A member reads NETSY_CONFIG as a path, so only the flag may be a URL.
    if let Some(value) = args.config.as_ref().filter(|value| sources.cluster_file.as_ref() != Some(*value)) {
        match as_url(value) {
            Some(url) => sources.storage_url = Some(url.to_owned()),
            None => sources.cluster_file = Some(value.clone()),
        }
    }

    let settings = Settings::read(flags, &sources, warnings)?;
    // The default means that no certificates are in use yet, so all existing files are read.
    let mut next = next_start::of(&settings, &Certificates::load(&settings, &Certificates::default())?);
    let Settings { flags, member, cluster, .. } = settings;
    // The default is relative to the working directory, which need not be the member's.
    if !flags.is_set("data-dir") {
        next.data_dir = None;
    }
    // Checks the `--initial-*` flags, unless the data directory may hold netsy's or etcd's data.
    check_first_start(&member)?;

    if cluster.uses_local_store {
        warnings.push("NETSY_STORAGE_URL is not set: all data stays in the data directory".to_owned());
    }
    let effective = effective(&flags, &sources, &cluster)?;
    Ok((cluster.config, effective, next))
}

/// As in etcd, the `--initial-*` flags count only while the data directory has neither netsy's data nor etcd's.
fn check_first_start(member: &Member) -> anyhow::Result<()> {
    // A directory that this user cannot read may have either.
    let may_have_etcd_data = crate::import::etcd_paths(&member.data_dir, None).member.try_exists().unwrap_or(true);
    if LocalDb::is_in(&member.data_dir) || may_have_etcd_data {
        return Ok(());
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    runtime.block_on(guards::check_initial_cluster(member))
}

/// Each setting's value once etcd's flags are applied, and where that value comes from.
fn effective(flags: &Flags, sources: &Sources, cluster: &Cluster) -> anyhow::Result<Vec<Effective>> {
    let file = match &sources.cluster_file {
        Some(path) => {
            let root = document::load(path).map_err(|problem| in_file(path, &[problem]))?;
            document::expand_dotted_keys(&root, &mut vec![])
        }
        None => Value::Null,
    };

    let mut lines = cluster.before_flags.clone();
    for line in &mut lines {
        // The URL and etcd's defaults were merged into the file's settings.
        let is_in_file = file.pointer(&format!("/{}", line.key.replace('.', "/"))).is_some();
        if line.source == SettingSource::File && !is_in_file {
            line.source = match line.key.as_str() {
                "cluster_id" if flags.is_set("initial-cluster-token") => {
                    SettingSource::Variable("--initial-cluster-token")
                }
                key if key.starts_with("storage.") && !cluster.uses_local_store => {
                    SettingSource::Variable("NETSY_STORAGE_URL")
                }
                _ => SettingSource::Default,
            };
        }

        let Some((value, set_by)) = after_flags(&cluster.config, &line.key) else { continue };
        let given_flag = set_by.iter().copied().find(|flag| flags.is_set(flag.trim_start_matches('-')));
        let repeats_configured_value = value == line.value && line.source != SettingSource::Default;
        if !repeats_configured_value && let Some(flag) = given_flag {
            line.source = SettingSource::Variable(flag);
        }
        line.value = value;
    }

    if let Some(revisions) = cluster.revisions_kept {
        let source = SettingSource::Variable("--auto-compaction-retention");
        lines.push(Effective { key: "revisions kept by compaction".to_owned(), value: revisions.to_string(), source });
    }
    Ok(lines)
}

/// The value of a setting that etcd mode changes after it has read the file, and the flags that do.
fn after_flags(config: &ClusterConfig, key: &str) -> Option<(String, &'static [&'static str])> {
    const TIMING: &[&str] = &["--election-timeout", "--heartbeat-interval"];
    const COMPACTION: &[&str] = &["--auto-compaction-retention"];
    const SLOW: &[&str] = &["--warning-unary-request-duration", "--warning-apply-duration"];
    let bytes = |bytes: u64| format!("{:?}", values::format_bytes(bytes));
    let duration = |duration: Duration| format!("{:?}", values::format_duration(duration));
    let found: (String, &'static [&'static str]) = match key {
        "limits.db_bytes_max" => (bytes(config.db_bytes_max), &["--quota-backend-bytes"]),
        "limits.request_bytes_max" => (bytes(config.request_bytes_max as u64), &["--max-request-bytes"]),
        "limits.clear_nospace" => (config.clear_nospace.unwrap_or(false).to_string(), &[]),
        "replication.keep_vote_on_stop" => (config.keep_vote_on_stop.unwrap_or(true).to_string(), &[]),
        "limits.txn_ops_max" => (config.txn_ops_max.to_string(), &["--max-txn-ops"]),
        "watch_progress_interval" => (duration(config.watch_progress_interval), &["--watch-progress-notify-interval"]),
        "slow_request_threshold" => (duration(config.slow_request_threshold), SLOW),
        "compaction_interval" => (duration(config.compaction_interval), COMPACTION),
        "compaction_retention" => (duration(config.compaction_retention), COMPACTION),
        "heartbeat_interval" => (duration(config.keys.heartbeat_interval), TIMING),
        "elector.degradation_count" => (config.keys.degradation_count.to_string(), TIMING),
        "replication.elections" => (format!("{:?}", config.elections.unwrap_or(Elections::Voters).name()), &[]),
        _ => return None,
    };
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_is_the_members_and_names_its_source() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("cluster.jsonc");
        std::fs::write(&path, r#"{ "limits.txn_ops_max": 7, "snapshot": { "retention": "2h" } }"#).expect("written");
        let sources = Sources { storage_url: Some("s3://bucket/prefix".to_owned()), cluster_file: Some(path) };
        let arguments = ["--max-txn-ops=9", "--auto-compaction-retention=30m"].map(str::to_owned);
        let Request::Run(flags) = flags::parse(&arguments).expect("valid") else { panic!("no settings") };
        let cluster = Cluster::new(&flags, &Member::new(&flags).expect("valid"), &sources, &mut vec![]).expect("valid");
        let lines = effective(&flags, &sources, &cluster).expect("valid");
        for (key, value, source) in [
            ("limits.db_bytes_max", "\"2 GiB\"", SettingSource::Default),
            ("replication.elections", "\"voters\"", SettingSource::Default),
            ("drain_timeout", "\"5s\"", SettingSource::Default),
            ("snapshot.retention", "\"2h\"", SettingSource::File),
            ("storage.bucket_name", "\"bucket\"", SettingSource::Variable("NETSY_STORAGE_URL")),
            ("limits.txn_ops_max", "9", SettingSource::Variable("--max-txn-ops")),
            ("compaction_retention", "\"30m\"", SettingSource::Variable("--auto-compaction-retention")),
        ] {
            let line = lines.iter().find(|line| line.key == key).expect(key);
            assert_eq!((line.value.as_str(), line.source), (value, source), "{key}");
        }
    }
}
