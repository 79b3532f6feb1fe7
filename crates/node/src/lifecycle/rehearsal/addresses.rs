//! Binds the listen addresses, and connects to each advertised URL as a client or a peer would.
//!
//! A node cannot always use its own URL: it may be behind a port mapping, or its clients may trust a CA that it does not know.
//! So a test is an obstacle only if it has passed before in this process, and is otherwise at most a warning.

use super::files::check_writable;
use super::{NextStart, Obstacle, Running, Side};
use crate::host::blocking;
use crate::telemetry::conditions::{Kind, Occurrence};
use crate::telemetry::rehearsals::Step;
use futures::future::join_all;
use netsy_net::{Address, Listener, Stream, Target, Url};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// What is tested of the URLs that one side advertises.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Test {
    ClientsConnect,
    ClientPortIsOwn,
    CertificateCoversHost,
    CertificateIsTrusted,
    PeerPortIsOwn,
}

/// The tests that have passed with the settings that the node started with.
#[derive(Default)]
pub(super) struct History(Mutex<BTreeSet<Test>>);

pub(super) async fn check(next: &NextStart, running: Option<&Running>) -> Result<(), Obstacle> {
    // These accept the connections to the URLs that only the next process will serve.
    let _listeners = bind_new_addresses(next, running).await?;
    let Some(Running { node, started, urls: History(passed), .. }) = running else { return Ok(()) };

    // The settings may have been edited before the first rehearsal.
    if passed.lock().is_empty() {
        let results = test_urls(started).await;
        passed.lock().extend(results.into_iter().filter(|(_, failure)| failure.is_none()).map(|(test, _)| test));
    }

    let is_as_started = next.clients.advertised == started.clients.advertised;
    let mut warning = None;
    let mut obstacle = None;
    for (test, failure) in test_urls(next).await {
        match failure {
            None if is_as_started && test.is_for_clients() => drop(passed.lock().insert(test)),
            None => {}
            Some(failure) if passed.lock().contains(&test) => obstacle = obstacle.or(Some(failure)),
            Some(failure) if test.warns() => warning = warning.or(Some(Occurrence::new("client URLs", failure))),
            Some(_) => {}
        }
    }

    node.0.conditions.set(Kind::ClientUrlUnusable, warning);
    obstacle.map_or(Ok(()), |failure| Err(Obstacle::new(Step::Addresses, failure)))
}

impl Test {
    fn is_for_clients(self) -> bool {
        self != Self::PeerPortIsOwn
    }

    /// Whether a failure is worth a warning even if the test has never passed.
    fn warns(self) -> bool {
        matches!(self, Self::ClientsConnect | Self::CertificateCoversHost)
    }
}

/// Listens wherever the next process would, and this one does not.
async fn bind_new_addresses(next: &NextStart, running: Option<&Running>) -> Result<Vec<Listener>, Obstacle> {
    let own: Vec<_> = running.iter().flat_map(|running| running.started.listen_addresses()).collect();
    let mut new = vec![];
    for address in next.listen_addresses() {
        // An `http` and an `https` URL may share an address.
        if !own.contains(&address) && !new.contains(&address) {
            new.push(address);
        }
    }

    let mut listeners = vec![];
    for address in new {
        let failed = |error: &dyn std::fmt::Display| {
            Obstacle::new(Step::Addresses, format!("cannot listen on {address} ({error}): choose another address"))
        };
        match address {
            Address::Tcp(socket) => {
                // Outside a node, the port may be taken by the process that the next one replaces.
                let is_own_port = own.iter().any(|own| own.socket_addr().port() == socket.port());
                let port = if running.is_none() || is_own_port { 0 } else { socket.port() };
                let listener = Listener::bind(&Address::Tcp(SocketAddr::new(socket.ip(), port)));
                listeners.push(listener.map_err(|error| failed(&error))?);
            }
            Address::Unix(path) => {
                let path = path.clone();
                let checked = blocking(move || check_writable(&path)).await.map_err(|error| failed(&error))?;
                checked.map_err(|error| failed(&error))?;
            }
        }
    }
    Ok(listeners)
}

/// Each test, with its first failure.
async fn test_urls(settings: &NextStart) -> [(Test, Option<String>); 5] {
    let clients = &settings.clients;
    let urls = urls_of(clients);
    let unreachable = join_all(urls.iter().map(connect)).await.into_iter().flatten().next();

    let certificates = clients.certificates.as_ref();
    let lacks_host = |url: &&Url| url.is_tls() && certificates.is_some_and(|files| !files.covers(url.server_name()));
    let uncovered = urls.iter().find(lacks_host).map(|url| {
        format!(
            "the server certificate does not cover the host of {url}: add that name to it, or advertise another URL"
        )
    });
    let untrusted = certificates.filter(|files| !files.is_from_trusted_ca()).map(|_| {
        "the server certificate is no longer from a CA that this node trusts for clients: correct one of the files"
            .to_owned()
    });

    [
        (Test::ClientsConnect, unreachable),
        (Test::ClientPortIsOwn, find_foreign_port(clients)),
        (Test::CertificateCoversHost, uncovered),
        (Test::CertificateIsTrusted, untrusted),
        (Test::PeerPortIsOwn, find_foreign_port(&settings.peers)),
    ]
}

/// Leaves out the URLs of ports that the system chooses, and those that the start has warned about.
fn urls_of(side: &Side) -> Vec<Url> {
    let urls = side.advertised.iter().filter_map(|url| url.parse::<Url>().ok());
    urls.filter(|url| matches!(url.target(), Target::Tcp { port: 1.., .. })).collect()
}

/// Returns why no connection to `url` opens.
async fn connect(url: &Url) -> Option<String> {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, Stream::connect(url.target())).await;
    let error = connected.unwrap_or_else(|elapsed| Err(elapsed.into())).err()?;
    Some(format!("this node cannot connect to its advertised URL {url} ({error}): check the URL and its DNS name"))
}

/// Describes an advertised URL on whose port the node does not listen. A connection may succeed there all the same, to
/// another node or to the process that is running now.
fn find_foreign_port(side: &Side) -> Option<String> {
    let listens_on = |port: u16| side.listen.iter().any(|address| address.socket_addr().port() == port);
    let is_foreign = |url: &Url| matches!(url.target(), Target::Tcp { port, .. } if !listens_on(*port));
    let url = urls_of(side).into_iter().find(is_foreign)?;
    Some(format!("the node would advertise {url}, but not listen on that port: correct one of the two"))
}
