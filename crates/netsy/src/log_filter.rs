//! Turns `--log` into `tracing` directives.
//!
//! `tracing` reads any word that is not one of its levels as a module name and disables everything else, so a
//! misspelled level would silence the log.

use crate::input::trim;
use tracing_subscriber::filter::LevelFilter;

const CRATES: &[&str] = &[
    "api",
    "backup",
    "bucket",
    "etcd_files",
    "localdb",
    "mvcc",
    "net",
    "node",
    "objects",
    "peer",
    "protocol",
    "runtime",
    "server",
    "service",
    "undo",
    "watch",
];

/// Returns directives that always include a default level: only an explicit `off` hides errors.
pub fn directives(filter: &str, warnings: &mut Vec<String>) -> String {
    let mut directives = vec![];
    let mut has_default = false;
    let mut names_netsy = false;
    let mut unknown = vec![];
    for part in filter.split(',').map(|part| trim(part).trim_matches(['"', '\''])).filter(|part| !part.is_empty()) {
        if let Some(level) = level(part) {
            has_default = true;
            directives.push(level);
        } else if part.contains(['[', ']']) {
            directives.push(part.to_owned()); // A span filter.
        } else {
            let (target, level_name) = part.split_once('=').unwrap_or((part, "trace"));
            let target = trim(target).replace('-', "_");
            if is_netsy_module(&target) {
                names_netsy = true;
            } else if !part.contains('=') || target.starts_with("netsy") {
                unknown.push(part);
            }
            directives.push(format!("{target}={}", level(trim(level_name)).as_deref().unwrap_or(level_name)));
        }
    }

    if !has_default {
        let names_only_other_crates = !names_netsy && unknown.is_empty() && !directives.is_empty();
        if names_only_other_crates {
            unknown.push(filter);
        }
        directives.insert(0, if names_netsy && unknown.is_empty() { "error" } else { "info" }.to_owned());
    }
    let directives = directives.join(",");

    warnings.extend(unknown.iter().map(|part| {
        format!(
            "--log (NETSY_LOG): {part:?} is neither a level (error, warn, info, debug, trace) nor a netsy module; \
             using {directives:?}"
        )
    }));
    directives
}

/// Accepts the level names of etcd, syslog and Python too.
fn level(word: &str) -> Option<String> {
    let word = word.to_ascii_lowercase();
    let name = match word.as_str() {
        "" => return None,
        "none" => "off",
        "err" | "fatal" | "panic" | "crit" | "critical" => "error",
        "warning" => "warn",
        "notice" | "information" => "info",
        "verbose" => "debug",
        other => other,
    };
    name.parse::<LevelFilter>().is_ok().then(|| name.to_owned())
}

fn is_netsy_module(target: &str) -> bool {
    let name = target.split("::").next().unwrap_or(target);
    name == "netsy" || name.strip_prefix("netsy_").is_some_and(|name| CRATES.contains(&name))
}

#[cfg(test)]
mod tests {
    use super::directives;

    #[test]
    fn every_filter_has_a_default_level_and_unknown_words_are_reported() {
        for (filter, expected, warns) in [
            ("", "info", false),
            ("WARNING\r", "warn", false),
            ("\"verbose\"", "debug", false),
            ("off", "off", false),
            ("info, netsy-node = Warning,", "info,netsy_node=warn", false),
            ("netsy_node::lease", "error,netsy_node::lease=trace", false),
            ("netsy::import", "error,netsy::import=trace", false),
            ("warn,h2=debug", "warn,h2=debug", false),
            ("inof", "info,inof=trace", true),
            ("level=debug", "info,level=debug", true),
            ("warn,netsy_ndoe=debug", "warn,netsy_ndoe=debug", true),
        ] {
            let mut warnings = vec![];
            assert_eq!(directives(filter, &mut warnings), expected);
            assert_eq!(warnings.len(), usize::from(warns), "{filter:?}: {warnings:?}");
        }
    }
}
