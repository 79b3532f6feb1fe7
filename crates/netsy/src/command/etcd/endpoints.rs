//! Maps listen URLs to sockets.

use super::flags::Flags;
use super::member::{ListenUrl, Member};
use anyhow::{Context, ensure};
use netsy_bucket::encryption::KeySettings;
use netsy_net::tls::{EtcdTls, PeerTls};
use netsy_net::{Address, Listener};
use netsy_node::PeerEndpoint;
use netsy_server::{Endpoint, Endpoints, Http2Options, Latencies, Security, Tls};
use std::sync::Arc;

/// Validates the client URLs, and returns the settings that all their listeners share.
pub fn without_listeners(flags: &Flags, member: &Member, warnings: &mut Vec<String>) -> anyhow::Result<Endpoints> {
    for urls in [&member.listen_client, &member.listen_http, &member.listen_metrics] {
        check_unix_sockets(urls)?;
    }

    let latencies = match flags.text("metrics") {
        None => Latencies::default(),
        Some("extensive") => Latencies::All,
        Some("basic") => Latencies::None,
        // etcd starts with any value.
        Some(other) => {
            warnings.push(format!("--metrics {other:?} has no effect: use basic or extensive"));
            Latencies::default()
        }
    };
    let http2 = Http2Options {
        client_ping_interval_min: flags.duration("grpc-keepalive-min-time"),
        ping_after: flags.duration("grpc-keepalive-interval"),
        ping_timeout: flags.duration("grpc-keepalive-timeout"),
        streams_max: flags.number("max-concurrent-streams", 0..=u32::MAX.into())?.map(|streams| streams as u32),
    };
    Ok(Endpoints { latencies, http2, ..Endpoints::default() })
}

/// Unlike a port, a unix socket cannot serve both with and without TLS.
fn check_unix_sockets(urls: &[ListenUrl]) -> anyhow::Result<()> {
    for ListenUrl { url, address } in urls.iter().filter(|listen| matches!(listen.address, Address::Unix(_))) {
        let has_both = urls.iter().any(|other| other.address == *address && other.url.is_tls() != url.is_tls());
        ensure!(!has_both, "{address} is listed with unix and unixs: use two sockets");
    }
    Ok(())
}

pub fn add_listeners(endpoints: &mut Endpoints, member: &Member, tls: Option<&Arc<EtcdTls>>) -> anyhow::Result<()> {
    endpoints.clients = merged(&member.listen_client, tls)?;
    endpoints.http = merged(&member.listen_http, tls)?;
    endpoints.metrics = merged(&member.listen_metrics, tls)?;
    Ok(())
}

/// An `http` and an `https` URL may share a port, as in etcd.
fn merged(urls: &[ListenUrl], tls: Option<&Arc<EtcdTls>>) -> anyhow::Result<Vec<Endpoint>> {
    let mut endpoints: Vec<Endpoint> = vec![];
    for ListenUrl { url, address } in urls {
        if endpoints.iter().any(|endpoint| endpoint.address == *address) {
            continue;
        }
        let serves = |tls| urls.iter().any(|other| other.address == *address && other.url.is_tls() == tls);
        let tls = || tls.cloned().map(Tls::Etcd).with_context(|| format!("{url} has no certificate: set --cert-file"));
        let security = match (serves(false), serves(true)) {
            (true, true) => Security::Either(tls()?),
            (false, true) => Security::Tls(tls()?),
            (_, false) => Security::Plain,
        };
        endpoints.push(Endpoint { address: address.clone(), security });
    }
    Ok(endpoints)
}

/// Must be called in a Tokio runtime.
pub fn listen_for_peers(
    member: &Member,
    tls: Option<&Arc<EtcdTls>>,
    keys: &KeySettings,
) -> anyhow::Result<PeerEndpoint> {
    let listeners = member.listen_peer.iter().map(|ListenUrl { url, address }| {
        let listener = Listener::bind(address)
            .with_context(|| format!("cannot listen for peers on {url}; choose another URL or stop what uses it"))?;
        Ok((listener, url.is_tls()))
    });
    let (listeners, tls) = PeerTls::by_url(listeners.collect::<anyhow::Result<_>>()?, tls.cloned())?;
    Ok(PeerEndpoint { listeners, tls: Some(if keys.is_empty() { tls } else { tls.without_downgrade() }) })
}
