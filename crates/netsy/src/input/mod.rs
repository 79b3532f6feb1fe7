//! Normalizes arguments and environment variables in one place, before anything parses them.

mod environment;
mod known_variables;

pub use environment::{normalize_environment, variables};
pub use known_variables::{ETCD_ALIASES, is_service_link, refuse_unknown_variables};

use std::ffi::OsString;
use std::path::Path;

/// Used exactly as given, and never echoed.
const SECRETS: [&str; 4] = ["--user", "--password", "ETCDCTL_USER", "ETCDCTL_PASSWORD"];

/// Removes surrounding whitespace, including CR and the invisible characters that editors and web pages add.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}'))
}

/// Splits a list at commas and whitespace, dropping empty items.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty())
}

/// The items of a repeatable list flag.
pub fn items(values: &[String]) -> Vec<String> {
    values.iter().flat_map(|value| list(value)).map(str::to_owned).collect()
}

pub fn boolean(text: &str) -> Option<bool> {
    match trim(text).to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Whether a boolean environment variable is true.
pub fn is_enabled(variable: &str) -> bool {
    std::env::var(variable).is_ok_and(|value| boolean(&value) == Some(true))
}

/// Host names are case-insensitive and may end in a dot; node ids have one spelling.
pub fn node_name(text: &str) -> String {
    text.strip_suffix('.').filter(|name| !name.is_empty()).unwrap_or(text).to_ascii_lowercase()
}

/// The host and port of a URL or of `HOST[:PORT]`; `None` if either is malformed.
pub fn host_and_port(text: &str) -> Option<(String, Option<u16>)> {
    let uri: http::Uri = text.trim_end_matches('/').parse().ok()?;
    let authority = uri.authority()?;
    let host = authority.host();
    let port = authority.port_u16();
    let valid = !host.is_empty() && !host.contains(['$', ',']) && (port.is_some() || authority.as_str() == host);
    valid.then(|| (host.to_owned(), port))
}

/// Warns about a path that was probably meant to be expanded. It is still used literally, as data may be there.
pub fn path_warning(name: &str, path: &Path) -> Option<String> {
    let text = path.to_string_lossy();
    let suspect = text.starts_with(['~', '"', '\''])
        || text.contains("://")
        || text.contains(|c: char| c == '$' || c.is_control());
    suspect.then(|| format!("{name} {text:?} is used literally: netsy does not interpret ~, variables, quotes or URLs"))
}

/// Refuses a location that ends in a comment. systemd's and Docker's environment files keep one as part of the value, which
/// then names another place.
pub fn refuse_comment(name: &str, location: &str) -> anyhow::Result<()> {
    let mut hashes = location.match_indices('#').map(|(at, _)| &location[..at]);
    let Some(before) = hashes.find(|before| before.ends_with(char::is_whitespace)) else { return Ok(()) };
    let problem = format!("{name} ends in a # comment, which an environment file includes in the value");

    // Only a local path is echoed, since a URL may hold a secret.
    let path = match location.split_once("://") {
        Some((scheme, path)) if scheme.eq_ignore_ascii_case("file") => path,
        _ => location,
    };
    if holds_data(Path::new(path)) {
        let meant = trim(before.get(location.len() - path.len()..).unwrap_or_default());
        anyhow::bail!(
            "{problem}, and the data is in {path:?}: stop whatever uses that directory, rename it to {meant:?} or another \
             free name, and set that name without a comment"
        );
    }
    anyhow::bail!("{problem}: put the comment on a line of its own")
}

/// Normalizes every argument after the binary's name.
pub fn normalize_arguments(arguments: &mut [OsString], warnings: &mut Vec<String>) -> anyhow::Result<()> {
    let mut previous = String::new();
    for argument in arguments {
        let Some(text) = argument.to_str() else { continue };
        let follows_bare_flag = previous.starts_with("--") && !previous.contains('=');
        previous = match text.split_once('=') {
            Some((flag, value)) if flag.starts_with("--") => format!("{flag}={}", normalize(flag, value, warnings)?),
            _ if follows_bare_flag => normalize(&previous, text, warnings)?.to_owned(),
            _ => normalize("argument", text, warnings)?.to_owned(),
        };
        *argument = previous.as_str().into();
    }
    Ok(())
}

/// Trims a value and rejects control characters in it. A path that holds data under its exact spelling is kept, since
/// the trimmed one would name another, empty directory.
fn normalize<'a>(name: &str, value: &'a str, warnings: &mut Vec<String>) -> anyhow::Result<&'a str> {
    if SECRETS.contains(&name) {
        return Ok(value);
    }
    let is_untidy = |text: &str| trim(text) != text || text.contains(char::is_control);
    let mut paths = Path::new(value).ancestors();
    if is_untidy(value) && paths.any(|path| is_untidy(&path.to_string_lossy()) && holds_data(path)) {
        warnings.push(format!(
            "{name} {value:?} has stray whitespace or control characters, but that path exists and stays in use: \
             rename it when you correct the setting"
        ));
        return Ok(value);
    }
    // A list may have a line break next to a comma.
    let has_control = value.split(',').any(|item| trim(item).contains(char::is_control));
    anyhow::ensure!(!has_control, "{name} {value:?} contains a control character: remove it");
    Ok(trim(value))
}

fn holds_data(path: &Path) -> bool {
    path.read_dir().map_or_else(|_| path.exists(), |mut entries| entries.next().is_some())
}
