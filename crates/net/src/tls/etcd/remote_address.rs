//! etcd's check that a peer connects from an address that its certificate names.

use super::host_name::covers;
use crate::tls::presented::parse;
use futures::FutureExt;
use futures::stream::{FuturesUnordered, StreamExt};
use rustls::pki_types::CertificateDer;
use std::io;
use std::net::IpAddr;
use x509_parser::extensions::GeneralName;

/// Names of one certificate that are resolved. Each lookup occupies a thread.
const LOOKUPS_MAX: usize = 32;

/// Passes if the certificate names no hosts, lists `remote`, or has a DNS name that belongs to `remote`.
pub(super) async fn check(certificate: &CertificateDer<'_>, remote: IpAddr) -> io::Result<()> {
    // A dual-stack listener reports IPv4 peers as mapped IPv6 addresses.
    let remote = remote.to_canonical();
    let (names, has_addresses) = subject_names(certificate)?;
    let accepted = if names.is_empty() && !has_addresses {
        true
    } else {
        covers(certificate, &remote.to_string()) || (!names.is_empty() && resolves_to(&names, remote).await)
    };
    accepted.then_some(()).ok_or_else(|| {
        io::Error::other(format!(
            "the peer's certificate does not name {remote}, the address it connects from: add the address to it, or set \
             --peer-skip-client-san-verification"
        ))
    })
}

/// The DNS names, and whether there are IP addresses.
fn subject_names(certificate: &CertificateDer<'_>) -> io::Result<(Vec<String>, bool)> {
    let parsed = parse(certificate).map_err(io::Error::other)?;
    let extension = parsed.subject_alternative_name().map_err(io::Error::other)?;
    let mut names = vec![];
    let mut has_addresses = false;
    for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
        match name {
            GeneralName::DNSName(name) => names.push(name.to_ascii_lowercase()),
            GeneralName::IPAddress(_) => has_addresses = true,
            _ => {}
        }
    }
    Ok((names, has_addresses))
}

/// Runs the lookups concurrently, so that one name without a record does not use up the handshake's time.
async fn resolves_to(names: &[String], remote: IpAddr) -> bool {
    let forward = names.iter().filter(|name| !name.starts_with('*')).take(LOOKUPS_MAX).map(|name| {
        let found = tokio::net::lookup_host((name.clone(), 0));
        found.map(move |found| found.is_ok_and(|mut all| all.any(|addr| addr.ip().to_canonical() == remote))).boxed()
    });
    let mut lookups: FuturesUnordered<_> = forward.collect();
    let reverse = tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&remote));
    lookups.push(reverse.map(|host| matches!(host, Ok(Ok(host)) if names.iter().any(|n| matches(n, &host)))).boxed());
    while let Some(found) = lookups.next().await {
        if found {
            return true;
        }
    }
    false
}

/// A wildcard spans any number of labels here, as in etcd.
fn matches(name: &str, host: &str) -> bool {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    match name.strip_prefix('*').filter(|suffix| suffix.starts_with('.')) {
        Some(suffix) => host.ends_with(suffix),
        None => host == name,
    }
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn a_wildcard_matches_whole_labels() {
        assert!(matches("*.etcd.local", "a.b.ETCD.local."));
        assert!(matches("m1.etcd.local", "m1.etcd.local."));
        assert!(!matches("*.etcd.local", "not-etcd.local"));
        assert!(!matches("*", "anything"));
    }
}
