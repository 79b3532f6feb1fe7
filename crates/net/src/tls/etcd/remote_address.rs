//! etcd's check that a peer connects from an address that its certificate names.

use super::host_name::covers;
use crate::tls::presented::parse;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use rustls::pki_types::CertificateDer;
use std::io;
use std::net::IpAddr;
use x509_parser::extensions::GeneralName;

/// Names that are resolved for one connection. Each lookup occupies a thread.
const LOOKUPS_MAX: usize = 32;

/// Passes if the certificate names no hosts, lists `remote`, or has a DNS name that belongs to `remote`.
pub(super) async fn check(certificate: &CertificateDer<'_>, remote: IpAddr, peer_hosts: &[String]) -> io::Result<()> {
    // A dual-stack listener reports IPv4 peers as mapped IPv6 addresses.
    let remote = remote.to_canonical();
    let (names, has_addresses) = subject_names(certificate)?;
    let accepted = if names.is_empty() && !has_addresses {
        true
    } else {
        covers(certificate, &remote.to_string())
            || (!names.is_empty() && resolves_to(&System, &names, remote, peer_hosts).await)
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

trait Resolver: Sync {
    fn has_address(&self, host: String, address: IpAddr) -> impl Future<Output = bool> + Send;

    fn first_name(&self, address: IpAddr) -> impl Future<Output = Option<String>> + Send;
}

struct System;

impl Resolver for System {
    async fn has_address(&self, host: String, address: IpAddr) -> bool {
        let found = tokio::net::lookup_host((host, 0)).await;
        found.is_ok_and(|mut all| all.any(|one| one.ip().to_canonical() == address))
    }

    async fn first_name(&self, address: IpAddr) -> Option<String> {
        tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&address)).await.ok()?.ok()
    }
}

/// Whether one of a certificate's `names` matches a name of `remote`.
///
/// etcd tries every name of the address, but the C library returns only the first. So the likely others are resolved
/// instead: the hosts of the peers, and the first name's own label under each wildcard.
async fn resolves_to(resolver: &impl Resolver, names: &[String], remote: IpAddr, peer_hosts: &[String]) -> bool {
    let is_named = |host: &str| names.iter().any(|name| matches(name, host));
    let mut hosts: Vec<_> = names.iter().filter(|name| !name.starts_with('*')).cloned().collect();
    for host in peer_hosts {
        if host.parse::<IpAddr>().is_err() && is_named(host) && !hosts.contains(host) {
            hosts.push(host.clone());
        }
    }
    let by_first_name = async {
        let Some(first) = resolver.first_name(remote).await else { return false };
        is_named(&first) || any_has_address(resolver, under_wildcards(&first, names), remote).await
    };
    any([any_has_address(resolver, hosts, remote).boxed(), by_first_name.boxed()].into_iter().collect()).await
}

/// The first label of `host` in the place of each wildcard. `localhost` is no machine's own name.
fn under_wildcards(host: &str, names: &[String]) -> Vec<String> {
    let Some(label) = host.split('.').next().filter(|label| *label != "localhost") else { return vec![] };
    names.iter().filter_map(|name| name.strip_prefix("*.")).map(|domain| format!("{label}.{domain}")).collect()
}

async fn any_has_address(resolver: &impl Resolver, hosts: Vec<String>, address: IpAddr) -> bool {
    let lookups = hosts.into_iter().take(LOOKUPS_MAX).map(|host| resolver.has_address(host, address).boxed()).collect();
    any(lookups).await
}

/// Runs the lookups concurrently, so that one name without a record does not use up the handshake's time.
async fn any(lookups: FuturesUnordered<BoxFuture<'_, bool>>) -> bool {
    lookups.any(std::future::ready).await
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
    use super::*;

    const REMOTE: [u8; 4] = [10, 0, 0, 1];

    /// The names of [`REMOTE`], in order. Every other name belongs to another address.
    struct Hosts(&'static str);

    impl Resolver for Hosts {
        async fn has_address(&self, host: String, _: IpAddr) -> bool {
            self.0.split(' ').any(|name| name == host)
        }

        async fn first_name(&self, _: IpAddr) -> Option<String> {
            self.0.split_whitespace().next().map(str::to_owned)
        }
    }

    #[tokio::test]
    async fn a_wildcard_may_match_any_name_of_the_address() {
        let names = ["*.etcd.test".to_owned(), "*.0.0.1".to_owned()];
        let peers = ["m1.etcd.test", "m2.etcd.test", "m3.other.test", "10.0.0.1"].map(str::to_owned);
        for (hosts, expected) in [
            ("new.etcd.test new", true),
            ("new new.etcd.test", true),
            ("new.clients.test new.etcd.test", true),
            ("localhost m1.etcd.test", true),
            ("ip-10-0-0-1.internal box m2.etcd.test", true),
            ("m1", false),
            ("m1.other.test", false),
            ("box m3.other.test", false),
            ("box 10.0.0.1", false),
            ("", false),
        ] {
            assert_eq!(resolves_to(&Hosts(hosts), &names, REMOTE.into(), &peers).await, expected, "{hosts}");
        }
    }

    #[test]
    fn a_wildcard_matches_whole_labels() {
        assert!(matches("*.etcd.local", "a.b.ETCD.local."));
        assert!(matches("m1.etcd.local", "m1.etcd.local."));
        assert!(!matches("*.etcd.local", "not-etcd.local"));
        assert!(!matches("*", "anything"));
    }
}
