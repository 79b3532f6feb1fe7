//! Trims the environment variables netsy reads, and reports those that have no effect.

#![allow(unsafe_code, reason = "modifies the environment")]

use super::known_variables::{GO_ELECTION_VARIABLES, is_service_link, variables_of};
use super::{boolean, normalize, trim};
use clap::Command;
use netsy_service::MIGRATION_VARIABLES;
use std::collections::BTreeSet;
use std::env;
use std::ffi::OsString;

/// Prefixes of the variables that netsy or its libraries read.
const PREFIXES: [&str; 7] = ["NETSY_", "ETCDCTL_", "AWS_", "AZURE_", "GOOGLE_", "OTEL_", "STORAGE_EMULATOR_HOST"];
const GO_BOOLEANS: [&str; 2] = ["NETSY_DEBUG", "AWS_S3_USE_PATH_STYLE"];

/// Trims variables and unsets empty ones, so that clap and the cloud libraries all see the same values.
///
/// # Safety
///
/// Modifies the environment: no other thread may be running.
pub unsafe fn normalize_environment(
    cli: &Command,
    arguments: &[OsString],
    warnings: &mut Vec<String>,
) -> anyhow::Result<()> {
    let command = arguments.iter().take(2).fold(cli, |parent, word| parent.find_subcommand(word).unwrap_or(parent));
    let read_by_command = variables_of(command);

    for (name, value) in variables().filter(|(name, _)| PREFIXES.iter().any(|prefix| name.starts_with(prefix))) {
        let is_read = read_by_command.contains(name.as_str());
        // `normalize` fails on control characters. It leaves secrets as they are, and paths that already hold data.
        let normalized = if is_read { normalize(&name, &value, warnings)? } else { trim(&value) };
        if normalized.is_empty() {
            if is_read && name == "NETSY_DATA_DIR" {
                warnings.push(format!("{name} is empty and is treated as unset"));
            }
            // SAFETY: the caller guarantees that this is the only thread.
            unsafe { env::remove_var(&name) };
        } else if normalized != value {
            // SAFETY: as above.
            unsafe { env::set_var(&name, normalized) };
        }
    }

    let known = &variables_of(cli) | &MIGRATION_VARIABLES.into();
    warnings.extend(variables().filter_map(|(name, value)| {
        let problem = problem(&name, &value, command, &known)?;
        Some(format!("{} {problem}", name.escape_debug()))
    }));
    Ok(())
}

pub fn variables() -> impl Iterator<Item = (String, String)> {
    env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Why a variable will not do what its name suggests. Values that may be secrets are not echoed.
fn problem(name: &str, value: &str, command: &Command, known: &BTreeSet<&str>) -> Option<String> {
    if MIGRATION_VARIABLES.contains(&name) {
        return (command.get_name() == "follow").then(|| "has no effect on this command: the nodes read it".to_owned());
    }

    if known.contains(name) {
        let is_ignored_by_dev = command.get_name() == "dev"
            && name.starts_with("NETSY_")
            && name != "NETSY_ENDPOINTS"
            && !variables_of(command).contains(name);
        return is_ignored_by_dev.then(|| "has no effect on `netsy dev`: use its flags, or `netsy server`".to_owned());
    }

    let configures_node = matches!(command.get_name(), "server" | "dev" | "check");
    // A service link is a variable that Kubernetes sets in every pod, like `NETSY_SERVICE_HOST`.
    if !configures_node || name.starts_with(netsy_objects::TARGET_PREFIX) || is_service_link(name, value) {
        return None;
    }

    match name {
        _ if GO_BOOLEANS.contains(&name) => {
            boolean(value).is_none().then(|| format!("{value:?} is ignored: set it to true or false"))
        }
        _ if GO_ELECTION_VARIABLES.contains(&name) => {
            Some("is a Go Netsy variable and has no effect: elections use the peer port".to_owned())
        }
        "NETSY_STORAGE_URL" => (command.get_name() == "dev")
            .then(|| "has no effect on `netsy dev`, which stores its objects in its data directory".to_owned()),
        "AWS_ROLE_ARN" if env::var_os("AWS_WEB_IDENTITY_TOKEN_FILE").is_none() => Some(
            "has no effect without AWS_WEB_IDENTITY_TOKEN_FILE: to assume a role, set role_arn in an AWS profile"
                .to_owned(),
        ),
        _ if name.starts_with("ETCD_") => (!reads_etcd_variable(command, name))
            .then(|| "has no effect: netsy does not read etcd's server variables".to_owned()),
        _ if PREFIXES.iter().any(|prefix| name.starts_with(prefix)) => {
            // Inline JSON credentials span lines.
            let malformed = value.contains(char::is_control) && !value.starts_with('{');
            malformed.then(|| "contains a control character: remove it".to_owned())
        }
        _ => None,
    }
}

fn reads_etcd_variable(command: &Command, name: &str) -> bool {
    // `config check` reads them all, unless the environment is that of `netsy server`.
    let checks_etcd_member = command.get_name() == "check" && env::var_os("NETSY_NODE_ID").is_none();
    let locates_bucket = matches!(name, "ETCD_NETSY_STORAGE_URL" | "ETCD_NETSY_CONFIG");
    checks_etcd_member || (locates_bucket && command.get_arguments().any(|argument| argument.get_id() == "bucket"))
}
