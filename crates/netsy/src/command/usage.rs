//! `netsy usage`: what fills the database.

use super::node_client::NodeArgs;
use super::node_connection::CallError;
use super::output::base64;
use super::progress;
use super::status::fetch_json;
use super::status_text::{aligned, binary_size};
use super::terminal::say;
use anyhow::{Context, anyhow};
use clap::Args;
use netsy_api::operator::{PrefixSize, UsageRequest, UsageResponse};
use netsy_api::printable::escaped;
use netsy_node::report::ClusterStatus;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::time::Duration;

pub(super) const PATH: &str = "/netsy.operator.Operator/Usage";
/// The node sends nothing until it has read every row.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Args)]
pub struct UsageArgs {
    /// Count only the keys that start with this.
    prefix: Option<OsString>,
    /// Group keys by this many further path segments.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=256))]
    depth: u32,
    /// The most prefixes to list.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// Print JSON, with prefixes and keys in base64.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(args: &UsageArgs) -> anyhow::Result<()> {
    let prefix = args.prefix.clone().unwrap_or_default().into_encoded_bytes();
    let request = UsageRequest { prefix: prefix.into(), depth: args.depth, limit: args.limit };
    let (usage, status) = progress::run(async |progress| {
        let node = args.node.connect().await?;
        progress.begin("scanning the database");
        let response = tokio::time::timeout(SCAN_TIMEOUT, node.unary::<UsageResponse>(PATH, &request)).await;
        let response = response.unwrap_or_else(|_| Err(anyhow!("no response within {SCAN_TIMEOUT:?}")));
        let usage = response
            .map_err(|error| explain_unknown_call(error, "usage"))
            .with_context(|| format!("node at {}", node.endpoint))?;
        // A port that serves only gRPC has no status.
        let status = fetch_json(&args.node).await.unwrap_or_default();
        Ok((usage, status))
    })?;

    if args.json {
        // The quotas are copied as they came, with the fields that this release does not know.
        return say(&format!("{:#}\n", to_json(&usage, &status["database"]["prefix_quotas"])));
    }
    let quotas = ClusterStatus::from_json(&status).map(|status| quota_table(&status)).unwrap_or_default();
    say(&(format_usage(&usage) + &quotas))
}

/// Formats the quotas by prefix. Empty without quotas.
pub(super) fn quota_table(status: &ClusterStatus) -> String {
    let quotas = status.database.prefix_quotas.as_deref().unwrap_or_default();
    if quotas.is_empty() {
        return String::new();
    }

    let mut rows = vec![["  FULLEST", "LIMIT", "PATTERN"].map(str::to_owned).to_vec()];
    for quota in quotas {
        let used = format!("  {}", binary_size(quota.used_bytes));
        let state = if quota.refusing { "refuses writes" } else { "" };
        rows.push(vec![used, binary_size(quota.limit_bytes), escaped(quota.pattern.as_bytes()), state.to_owned()]);
    }
    format!("\nquotas by prefix\n{}", aligned(rows))
}

/// Replaces the error of a server that lacks the call behind `command`.
pub(super) fn explain_unknown_call(error: anyhow::Error, command: &str) -> anyhow::Error {
    if CallError::is_unimplemented(&error) {
        anyhow!(
            "it does not support `netsy {command}`: it is etcd, or an earlier release of netsy that needs an upgrade"
        )
    } else {
        error
    }
}

/// Keys are arbitrary bytes, so they are escaped for the terminal.
pub(super) fn prefix_table(usage: &UsageResponse) -> String {
    if usage.prefixes.is_empty() {
        return "  none: there are no keys\n".to_owned();
    }

    let mut rows = vec![["  BYTES", "LIVE", "HISTORY", "KEYS", "VERSIONS", "PREFIX"].map(str::to_owned).to_vec()];
    for size in &usage.prefixes {
        rows.push(vec![
            format!("  {}", binary_size(size.all_bytes())),
            binary_size(size.live_bytes),
            binary_size(size.history_bytes),
            size.keys.to_string(),
            size.versions.to_string(),
            if size.prefix.is_empty() { "(no prefix)".to_owned() } else { escaped(&size.prefix) },
        ]);
    }
    let mut out = aligned(rows);

    let listed: u64 = usage.prefixes.iter().map(PrefixSize::all_bytes).sum();
    let rest = usage.total.as_ref().map_or(0, PrefixSize::all_bytes).saturating_sub(listed);
    if rest > 0 {
        out.push_str(&format!("  and {} under other prefixes\n", binary_size(rest)));
    }
    if usage.approximate {
        out.push_str("  these are lower bounds, because there are too many prefixes: use `netsy usage --depth 1`\n");
    }
    out
}

fn format_usage(usage: &UsageResponse) -> String {
    let total = usage.total.clone().unwrap_or_default();
    if total.versions == 0 && !total.prefix.is_empty() {
        return format!("no key starts with \"{}\"\n", escaped(&total.prefix));
    }
    let mut out = format!(
        "revision {}: keys {}, live data {}, uncompacted history {}\n\nlargest prefixes\n{}",
        usage.revision,
        total.keys,
        binary_size(total.live_bytes),
        binary_size(total.history_bytes),
        prefix_table(usage)
    );
    if !usage.largest_keys.is_empty() {
        let keys = usage.largest_keys.iter();
        let rows = keys.map(|size| vec![format!("  {}", binary_size(size.live_bytes)), escaped(&size.key)]);
        out.push_str(&format!("\nlargest keys\n{}", aligned(rows.collect())));
    }
    out
}

fn to_json(usage: &UsageResponse, quotas: &Value) -> Value {
    let prefix = |size: &PrefixSize| {
        json!({
            "prefix": base64(&size.prefix),
            "keys": size.keys,
            "versions": size.versions,
            "live_bytes": size.live_bytes,
            "history_bytes": size.history_bytes,
        })
    };

    let total = usage.total.as_ref().map(prefix);
    let prefixes: Vec<Value> = usage.prefixes.iter().map(prefix).collect();
    let largest_keys: Vec<Value> = usage
        .largest_keys
        .iter()
        .map(|size| json!({ "key": base64(&size.key), "live_bytes": size.live_bytes }))
        .collect();

    json!({
        "revision": usage.revision,
        "total": total,
        "prefixes": prefixes,
        "approximate": usage.approximate,
        "largest_keys": largest_keys,
        "prefix_quotas": quotas,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_escapes_prefixes_and_accounts_for_unlisted_bytes() {
        let prefix = b"\x1b/"[..].into();
        let size = PrefixSize { prefix, keys: 1, versions: 3, live_bytes: 1 << 20, history_bytes: 2 << 20 };
        let total = PrefixSize { live_bytes: 2 << 20, ..size.clone() };
        let usage = UsageResponse { prefixes: vec![size], total: Some(total), ..UsageResponse::default() };
        let table = prefix_table(&usage);
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(lines[1], "  3.0 MiB  1.0 MiB  2.0 MiB  1     3         \\u{1b}/");
        assert_eq!(lines[2], "  and 1.0 MiB under other prefixes");
    }

    #[test]
    fn a_node_of_an_earlier_release_is_named_as_such() {
        let explained = |status: tonic::Status| {
            explain_unknown_call(anyhow::Error::new(CallError::new(status)).context("node at a"), "top").to_string()
        };
        assert!(explained(tonic::Status::unimplemented("unknown method")).contains("earlier release"));
        assert_eq!(explained(tonic::Status::permission_denied("denied")), "node at a");
    }
}
