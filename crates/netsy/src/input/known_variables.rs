//! Which `NETSY_*` variables exist. A misspelled one could leave a cluster without its encryption or its bucket.

use super::trim;
use clap::Command;
use netsy_service::MIGRATION_VARIABLES;
use std::collections::BTreeSet;

/// The variables without a flag.
const WITHOUT_FLAG: [&str; 4] =
    ["NETSY_DEBUG", "NETSY_ENCRYPTION_KEYS", "NETSY_ENCRYPTION_REQUIRED", "NETSY_STORAGE_URL"];
/// For supervisors that pass only `ETCD_*` variables.
pub const ETCD_ALIASES: [&str; 4] =
    ["ETCD_NETSY_CONFIG", "ETCD_NETSY_ENCRYPTION_KEYS", "ETCD_NETSY_ENCRYPTION_REQUIRED", "ETCD_NETSY_STORAGE_URL"];
/// Go Netsy's addresses for elections, which have no effect.
pub(super) const GO_ELECTION_VARIABLES: [&str; 2] = ["NETSY_ADVERTISE_ELECTION", "NETSY_BIND_ELECTION"];

/// Prefixes of the variables that belong to the test suites.
const TEST_PREFIXES: [&str; 6] =
    ["NETSY_CRASHFS", "NETSY_FAILPOINT", "NETSY_ORACLE_", "NETSY_POWER_LOSS_", "NETSY_SIM_", "NETSY_TEST_"];
/// The other settings of the test suites and scripts, which the nodes that they start inherit.
const TEST_NAMES: &[&str] = &[
    "NETSY_ARCH",
    "NETSY_CORRUPTIONS",
    "NETSY_CRASH_KILLS",
    "NETSY_E2E_SERVER",
    "NETSY_FUZZ_SECONDS",
    "NETSY_ISOLATED",
    "NETSY_OWN_NETWORK",
    "NETSY_PROFILE",
    "NETSY_PROPTEST_CASES",
    "NETSY_RUNS",
    "NETSY_SCREENSHOT",
    "NETSY_SEED",
    "NETSY_SEEDS",
    "NETSY_SERVER",
    "NETSY_SERVER_LOG",
    "NETSY_SETTLE_SECONDS",
    "NETSY_SHIM_FILE",
    "NETSY_TOOLS",
    "NETSY_WRITE_FIXTURES",
];

/// Fails if the environment has a variable that looks like netsy's, and that no command of `cli` reads.
pub fn refuse_unknown_variables(cli: &Command) -> anyhow::Result<()> {
    let mut known = variables_of(cli);
    known.retain(|name| name.starts_with("NETSY_"));
    known.extend(MIGRATION_VARIABLES.into_iter().chain(WITHOUT_FLAG).chain(ETCD_ALIASES));

    let mut problems = BTreeSet::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if is_unknown(&name, &value.to_string_lossy(), &known) {
            // The value may be a secret.
            problems.insert(format!("{} is unknown ({})", name.escape_debug(), hint(&name, &known)));
        }
    }
    anyhow::ensure!(problems.is_empty(), "{}: correct the name, or unset it", Vec::from_iter(problems).join("; "));
    Ok(())
}

/// The variables that a command and its subcommands read.
pub(super) fn variables_of(command: &Command) -> BTreeSet<&str> {
    let own = command.get_arguments().filter_map(|argument| argument.get_env()?.to_str());
    own.chain(command.get_subcommands().flat_map(variables_of)).collect()
}

fn is_unknown(name: &str, value: &str, known: &BTreeSet<&str>) -> bool {
    let looks_like_ours = trim(name).to_ascii_uppercase().trim_start_matches("ETCD_").starts_with("NETSY_");
    let is_set = !trim(value).is_empty();
    let is_known = known.contains(name)
        || GO_ELECTION_VARIABLES.contains(&name)
        || netsy_objects::is_target_variable(name)
        || is_for_tests(name)
        || is_service_link(name, value);
    looks_like_ours && is_set && !is_known
}

fn is_for_tests(name: &str) -> bool {
    name.ends_with("_BIN") || TEST_NAMES.contains(&name) || TEST_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

fn hint(name: &str, known: &BTreeSet<&str>) -> String {
    match name.strip_prefix(netsy_objects::TARGET_PREFIX) {
        Some(standard) => format!("no provider reads {}", standard.escape_debug()),
        None => format!("the nearest known variable is {}", nearest(name, known)),
    }
}

/// Prefers a known name that `name` extends, as `NETSY_CONFIG_FILE` does.
fn nearest<'a>(name: &str, known: &BTreeSet<&'a str>) -> &'a str {
    let name = name.to_ascii_uppercase();
    let distance = |known: &str| {
        let edits = strsim::damerau_levenshtein(known, &name);
        if name.starts_with(known) { edits.min(2) } else { edits }
    };
    known.iter().copied().min_by_key(|known| distance(known)).unwrap_or_default()
}

/// Whether Kubernetes sets this variable in every pod for some Service, such as `netsy`, `netsy-peers` or `etcd`.
pub fn is_service_link(name: &str, value: &str) -> bool {
    let is_port = |text: &str| text.parse::<u16>().is_ok();
    let words: Vec<&str> = name.split('_').collect();
    match words[..] {
        [_, .., "SERVICE", "HOST"] => true,
        [_, .., "PORT", port, "TCP" | "UDP" | "SCTP"] if is_port(port) => true,
        [_, .., "PORT", port, "TCP" | "UDP" | "SCTP", "ADDR" | "PORT" | "PROTO"] if is_port(port) => true,
        [_, .., "PORT"] if matches!(value.split_once("://"), Some(("tcp" | "udp" | "sctp", _))) => true,
        // A port's name may follow.
        _ => words.windows(2).any(|pair| pair == ["SERVICE", "PORT"]) && is_port(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [&str; 3] = ["NETSY_CONFIG", "NETSY_LOG_FORMAT", "ETCD_NETSY_CONFIG"];

    #[test]
    fn the_variables_that_kubernetes_injects_are_known() {
        let injected = [
            ("SERVICE_HOST", "10.0.0.1"),
            ("SERVICE_PORT", "2379"),
            ("SERVICE_PORT_CLIENT_TLS", "2379"),
            ("PORT", "tcp://10.0.0.1:2379"),
            ("PORT", "udp://[fd00::1]:53"),
            ("PORT_2379_TCP", "tcp://10.0.0.1:2379"),
            ("PORT_2379_TCP_ADDR", "10.0.0.1"),
            ("PORT_53_UDP_PORT", "53"),
            ("PORT_9_SCTP_PROTO", "sctp"),
        ];
        for service in ["NETSY", "NETSY_CONFIG", "NETSY_A_0", "ETCD_NETSY"] {
            for (suffix, value) in injected {
                assert!(!is_unknown(&format!("{service}_{suffix}"), value, &KNOWN.into()), "{service}_{suffix}");
            }
        }
    }

    #[test]
    fn a_targets_variable_is_known_only_if_a_provider_reads_it() {
        let is_known = |standard: &str| !is_unknown(&format!("NETSY_TO_{standard}"), "value", &KNOWN.into());
        let aws = "AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY AWS_SESSION_TOKEN AWS_REGION AWS_DEFAULT_REGION AWS_ENDPOINT \
                   AWS_ENDPOINT_URL AWS_ALLOW_HTTP AWS_PROFILE AWS_ROLE_ARN AWS_ROLE_SESSION_NAME AWS_METADATA_ENDPOINT \
                   AWS_WEB_IDENTITY_TOKEN_FILE AWS_CONTAINER_CREDENTIALS_FULL_URI AWS_CONTAINER_CREDENTIALS_RELATIVE_URI \
                   AWS_CHECKSUM_ALGORITHM AWS_IMDSV1_FALLBACK";
        let azure = "AZURE_STORAGE_ACCOUNT AZURE_STORAGE_ACCOUNT_NAME AZURE_STORAGE_SAS_TOKEN AZURE_STORAGE_ENDPOINT \
                     AZURE_ALLOW_HTTP AZURE_CLIENT_ID AZURE_CLIENT_SECRET AZURE_TENANT_ID AZURE_FEDERATED_TOKEN_FILE";
        let google = "GOOGLE_APPLICATION_CREDENTIALS GOOGLE_SERVICE_ACCOUNT GOOGLE_SERVICE_ACCOUNT_PATH";
        for standard in [aws, azure, google].into_iter().flat_map(str::split_whitespace) {
            assert!(is_known(standard), "{standard}");
        }
        for standard in ["AWS_ENDPOINT_URI", "AWS_SECRET_KEY", "ENDPOINT", "ENCRYPTION_KEYS", "aws_region"] {
            assert!(!is_known(standard), "{standard}");
        }
    }

    #[test]
    fn a_name_that_only_resembles_a_known_one_is_unknown() {
        let names = ["NETSY_CONFIG_FILE", "netsy_config", " NETSY_CONFIG", "ETCD_NETSY_LOG_FORMAT", "NETSY_PORT"];
        for name in names.into_iter().chain(["NETSY_TCP_PORT", "NETSY_CLIENT_PORT", "NETSY_SERVICE_HOSTS"]) {
            assert!(is_unknown(name, "2379", &KNOWN.into()), "{name}");
            assert!(!is_unknown(name, " ", &KNOWN.into()), "an empty {name} is unset");
        }
        assert_eq!(nearest("NETSY_CONFIG_FORMAT", &KNOWN.into()), "NETSY_CONFIG");
    }
}
