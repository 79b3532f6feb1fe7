//! Maps listen URLs to sockets.

use super::flags::Flags;
use super::member::{ListenUrl, Member};
use anyhow::ensure;
use netsy_net::{Accepts, Address, ListenAddress};
use netsy_server::{Http2Options, Latencies};

/// What all listeners for clients share.
pub struct Shared {
    pub latencies: Latencies,
    pub http2: Http2Options,
}

/// Validates the client URLs, and returns the settings that all their listeners share.
pub fn shared(flags: &Flags, member: &Member, warnings: &mut Vec<String>) -> anyhow::Result<Shared> {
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
    Ok(Shared { latencies, http2 })
}

/// Unlike a port, a unix socket cannot serve both with and without TLS.
fn check_unix_sockets(urls: &[ListenUrl]) -> anyhow::Result<()> {
    for ListenUrl { url, address } in urls.iter().filter(|listen| matches!(listen.address, Address::Unix(_))) {
        let has_both = urls.iter().any(|other| other.address == *address && other.url.is_tls() != url.is_tls());
        ensure!(!has_both, "{address} is listed with unix and unixs: use two sockets");
    }
    Ok(())
}

/// The listeners for clients. An `http` and an `https` URL may share a port, as in etcd.
pub fn merged(urls: &[ListenUrl]) -> Vec<ListenAddress> {
    let mut listeners: Vec<ListenAddress> = vec![];
    for new in urls.iter().map(listener) {
        match listeners.iter_mut().find(|earlier| earlier.address == new.address) {
            Some(earlier) if earlier.accepts != new.accepts => earlier.accepts = Accepts::Either,
            Some(_) => {}
            None => listeners.push(new),
        }
    }
    listeners
}

pub fn listener(ListenUrl { url, address }: &ListenUrl) -> ListenAddress {
    ListenAddress { address: address.clone(), accepts: Accepts::only(url.is_tls()) }
}
