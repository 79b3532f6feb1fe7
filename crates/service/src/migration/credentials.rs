//! How a node authenticates to etcd. This comes from each node's environment, so that it never reaches the log.

use super::connection::Failure;
use netsy_api::etcdserverpb::AuthenticateRequest;
use netsy_net::Url;
use netsy_net::tls::{KeyPairFiles, OperatorTls};
use netsy_runtime::spawn_blocking;
use std::path::Path;

const CACERT: &str = "NETSY_MIGRATE_CACERT";
const CERT: &str = "NETSY_MIGRATE_CERT";
const KEY: &str = "NETSY_MIGRATE_KEY";
const USER: &str = "NETSY_MIGRATE_USER";
const PASSWORD_FILE: &str = "NETSY_MIGRATE_PASSWORD_FILE";

/// The variables with etcd's credentials.
pub const MIGRATION_VARIABLES: [&str; 5] = [CACERT, CERT, KEY, USER, PASSWORD_FILE];

/// Reads the files again, because they may have been renewed.
pub(super) async fn tls(url: &Url) -> Result<Option<OperatorTls>, Failure> {
    if !url.is_tls() {
        return Ok(None);
    }
    let ca = variable(CACERT)
        .ok_or_else(|| Failure::NotRun(format!("TLS needs etcd's CA: set {CACERT} on every netsy node")))?;
    let own = pair(CERT, KEY)?.map(|(cert, key)| KeyPairFiles { cert: cert.into(), key: key.into() });
    let loaded = spawn_blocking(move || OperatorTls::load_by_host(Some(Path::new(&ca)), own.as_ref()));
    loaded.await.map_err(Failure::not_run)?.map(Some).map_err(Failure::not_run)
}

pub(super) async fn login(url: &Url) -> Result<Option<AuthenticateRequest>, Failure> {
    // Otherwise whoever may name a URL could collect the password.
    if !url.is_tls() && variable(CACERT).is_some() {
        return Err(Failure::NotRun(format!("{CACERT} is set, but the URL has no TLS: use https://, or unset it")));
    }
    let Some((name, file)) = pair(USER, PASSWORD_FILE)? else { return Ok(None) };
    let path = file.clone();
    let text = super::blocking(move || std::fs::read_to_string(path))
        .await
        .map_err(|error| Failure::NotRun(format!("{PASSWORD_FILE} {file:?}: {error}")))?;
    let password = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).to_owned();
    Ok(Some(AuthenticateRequest { name, password }))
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
