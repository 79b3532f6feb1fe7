//! How a node authenticates to etcd. This comes from each node's environment, so that it never reaches the log.
//!
//! Requests and the log name etcd's URLs too, but credentials go only to those that the environment names.

use super::connection::Failure;
use netsy_api::etcdserverpb::AuthenticateRequest;
use netsy_net::tls::{KeyPairFiles, OperatorTls};
use netsy_net::{Target, Url};
use netsy_runtime::spawn_blocking;
use std::path::Path;

const URLS: &str = "NETSY_MIGRATE_URLS";
const CACERT: &str = "NETSY_MIGRATE_CACERT";
const CERT: &str = "NETSY_MIGRATE_CERT";
const KEY: &str = "NETSY_MIGRATE_KEY";
const USER: &str = "NETSY_MIGRATE_USER";
const PASSWORD_FILE: &str = "NETSY_MIGRATE_PASSWORD_FILE";

/// The variables with etcd's credentials.
pub const MIGRATION_VARIABLES: [&str; 6] = [URLS, CACERT, CERT, KEY, USER, PASSWORD_FILE];

/// Reads the files again, because they may have been renewed.
pub(super) async fn tls(url: &Url) -> Result<Option<OperatorTls>, Failure> {
    if !url.is_tls() {
        return Ok(None);
    }
    let ca = variable(CACERT)
        .ok_or_else(|| Failure::NotRun(format!("TLS needs etcd's CA: set {CACERT} on every netsy node")))?;
    let own = pair(CERT, KEY)?.map(|(cert, key)| KeyPairFiles { cert: cert.into(), key: key.into() });
    if own.is_some() {
        check_listed(url, variable(URLS).as_deref())?;
    }
    let loaded = spawn_blocking(move || OperatorTls::load_by_host(Some(Path::new(&ca)), own.as_ref()));
    loaded.await.map_err(Failure::not_run)?.map(Some).map_err(Failure::not_run)
}

pub(super) async fn login(url: &Url) -> Result<Option<AuthenticateRequest>, Failure> {
    if !url.is_tls() && variable(CACERT).is_some() {
        return Err(Failure::NotRun(format!("{CACERT} is set, but the URL has no TLS: use https://, or unset it")));
    }
    let Some((name, file)) = pair(USER, PASSWORD_FILE)? else { return Ok(None) };
    check_listed(url, variable(URLS).as_deref())?;
    let path = file.clone();
    let text = super::blocking(move || std::fs::read_to_string(path))
        .await
        .map_err(|error| Failure::NotRun(format!("{PASSWORD_FILE} {file:?}: {error}")))?;
    let password = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned();
    Ok(Some(AuthenticateRequest { name, password }))
}

/// Fails unless `listed` has the scheme, host and port of `url`. Names are not resolved: a caller could control the result.
fn check_listed(url: &Url, listed: Option<&str>) -> Result<(), Failure> {
    let items = listed.unwrap_or_default().split(|c: char| c == ',' || c.is_whitespace());
    let parsed = items.filter(|item| !item.is_empty()).map(|item| item.trim_end_matches('/').parse());
    let listed: Vec<Url> = parsed.collect::<Result<_, _>>().map_err(|why| Failure::NotRun(format!("{URLS}: {why}")))?;

    if listed.iter().any(|own| own.is_tls() == url.is_tls() && is_same_target(own.target(), url.target())) {
        return Ok(());
    }
    Err(Failure::NotRun(format!(
        "a node sends etcd's credentials only to the URLs in its {URLS}: if {url} is etcd's, add it there on every netsy node"
    )))
}

fn is_same_target(one: &Target, other: &Target) -> bool {
    match (one, other) {
        (Target::Tcp { host, port }, Target::Tcp { host: other_host, port: other_port }) => {
            host.eq_ignore_ascii_case(other_host) && port == other_port
        }
        _ => one == other,
    }
}

pub(super) fn remedy() -> String {
    format!("netsy needs etcd's root role: set {USER} and {PASSWORD_FILE}, or {CERT} and {KEY}, on every netsy node")
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn pair(one: &str, other: &str) -> Result<Option<(String, String)>, Failure> {
    match (variable(one), variable(other)) {
        (Some(_), None) | (None, Some(_)) => {
            Err(Failure::NotRun(format!("only one of {one} and {other} is set: set both")))
        }
        (one, other) => Ok(one.zip(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(url: &str, listed: Option<&str>) -> bool {
        check_listed(&url.parse().unwrap(), listed).is_ok()
    }

    #[test]
    fn only_a_listed_scheme_host_and_port_get_credentials() {
        let listed = Some("https://Etcd1:2379/, unix:///run/etcd.sock");
        assert!(is_allowed("https://etcd1:2379", listed));
        assert!(is_allowed("unix:///run/etcd.sock", listed));

        for other in ["http://etcd1:2379", "https://etcd1:237", "https://etcd1.invalid:2379", "unix:///run/other.sock"]
        {
            assert!(!is_allowed(other, listed), "{other}");
        }
        assert!(!is_allowed("https://etcd1:2379", None));
        assert!(!is_allowed("https://etcd1:2379", Some("https://etcd1:2379 # not https://etcd2:2379")));
    }
}
