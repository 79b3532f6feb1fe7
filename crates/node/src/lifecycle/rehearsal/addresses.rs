//! Binds the listen addresses, and connects to each advertised URL as a client or a peer would.
//!
//! A node cannot always use its own URL: it may be behind a port mapping, or its clients may trust a CA that it does not know.
//! So a test is an obstacle only if it has passed before in this process, and is otherwise at most a warning.

use super::files::check_writable;
use super::{NextStart, RehearsalFailure, Running, Side};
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
    PeersConnect,
    PeerPortIsOwn,
}

/// A test, and the URL to which it was applied.
type Subject = (Test, String);

/// What has passed with the settings that the node started with.
#[derive(Default)]
pub(super) struct History(Mutex<BTreeSet<Subject>>);

pub(super) async fn check(next: &NextStart, running: Option<&Running>) -> Result<(), RehearsalFailure> {
    // These accept the connections to the URLs that only the next process will serve.
    let _listeners = bind_new_addresses(next, running).await?;
    let Some(Running { node, started, urls: History(passed), .. }) = running else { return Ok(()) };

    // A start keeps the member's peer URLs for as long as they lead to it, whatever its flags say.
    let mut next = next.clone();
    if still_listens(&next.peers, &started.peers) {
        next.peers.advertised.clone_from(&started.peers.advertised);
    }

    // The peers dial the URLs that are in use, so only other ones need a test here.
    let dials_peer_urls = next.peers.advertised != started.peers.advertised;
    // The settings may have been edited before the first rehearsal.
    if dials_peer_urls || passed.lock().is_empty() {
        let results = test_urls(started, dials_peer_urls).await;
        passed.lock().extend(results.into_iter().filter(|(_, failure)| failure.is_none()).map(|(subject, _)| subject));
    }

    let own_urls: Vec<_> =
        [&started.clients, &started.peers].into_iter().flat_map(urls_of).map(|url| url.to_string()).collect();
    let results = test_urls(&next, dials_peer_urls).await;
    let mut passed = passed.lock();
    let mut warning = None;
    let mut obstacle = None;
    for (subject, failure) in results {
        let (test, url) = &subject;
        let is_new = !own_urls.contains(url);
        let must_pass = passed.iter().any(|earlier| earlier.0 == *test && (is_new || earlier.1 == *url));
        match failure {
            None if is_new => {}
            None => drop(passed.insert(subject)),
            Some(failure) if must_pass => obstacle = obstacle.or(Some(failure)),
            Some(failure) if test.warns() => warning = warning.or(Some(Occurrence::new("client URLs", failure))),
            Some(_) => {}
        }
    }

    node.components.conditions.set(Kind::ClientUrlUnusable, warning);
    let remedy = "If that is intended, restart the node regardless";
    obstacle.map_or(Ok(()), |failure| Err(RehearsalFailure::new(Step::Addresses, format!("{failure}. {remedy}"))))
}

/// Whether the `next` process would accept the connections to one of the addresses of the `started` process.
fn still_listens(next: &Side, started: &Side) -> bool {
    let covers = |new: &Address, old: &Address| {
        let is_wildcard = matches!(new, Address::Tcp(socket) if socket.ip().is_unspecified());
        new == old || (is_wildcard && new.socket_addr().port() == old.socket_addr().port())
    };
    started.listen.iter().any(|old| next.listen.iter().any(|new| covers(new, old)))
}

impl Test {
    /// Returns why `url`, which `side` advertises, fails this test.
    async fn run(self, side: &Side, url: &Url) -> Option<String> {
        let certificates = if url.is_tls() { side.certificates.as_ref() } else { None };
        match self {
            Self::ClientsConnect | Self::PeersConnect => connect(url).await,
            Self::ClientPortIsOwn | Self::PeerPortIsOwn => describe_foreign_port(side, url),
            Self::CertificateCoversHost => certificates.filter(|files| !files.covers(url.server_name())).map(|_| {
                format!("the server certificate does not cover the host of {url}: add that name to it, or advertise another URL")
            }),
            Self::CertificateIsTrusted => certificates.filter(|files| !files.is_from_trusted_ca()).map(|_| {
                "the server certificate is no longer from a CA that this node trusts for clients: correct one of the files"
                    .to_owned()
            }),
        }
    }

    /// Whether a failure is worth a warning even if the test has never passed.
    fn warns(self) -> bool {
        matches!(self, Self::ClientsConnect | Self::CertificateCoversHost)
    }
}

/// Listens wherever the next process would, and this one does not.
async fn bind_new_addresses(next: &NextStart, running: Option<&Running>) -> Result<Vec<Listener>, RehearsalFailure> {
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
            RehearsalFailure::new(
                Step::Addresses,
                format!("cannot listen on {address} ({error}): choose another address"),
            )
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

/// Applies each test to each URL, and returns its failure.
async fn test_urls(settings: &NextStart, dials_peer_urls: bool) -> Vec<(Subject, Option<String>)> {
    let NextStart { clients, peers, .. } = settings;
    let mut tests = vec![];
    for url in urls_of(clients) {
        let all =
            [Test::ClientsConnect, Test::ClientPortIsOwn, Test::CertificateCoversHost, Test::CertificateIsTrusted];
        tests.extend(all.map(|test| (test, clients, url.clone())));
    }
    for url in urls_of(peers) {
        tests.extend(dials_peer_urls.then(|| (Test::PeersConnect, peers, url.clone())));
        tests.push((Test::PeerPortIsOwn, peers, url));
    }

    let results = tests.into_iter().map(|(test, side, url)| async move {
        let failure = test.run(side, &url).await;
        ((test, url.to_string()), failure)
    });
    join_all(results.collect::<Vec<_>>()).await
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

/// Describes `url` if the node does not listen on its port. A connection may succeed there all the same, to another node or to
/// the process that is running now.
fn describe_foreign_port(side: &Side, url: &Url) -> Option<String> {
    let listens_on = |port: u16| side.listen.iter().any(|address| address.socket_addr().port() == port);
    let is_foreign = matches!(url.target(), Target::Tcp { port, .. } if !listens_on(*port));
    is_foreign.then(|| format!("the node would advertise {url}, but not listen on that port: correct one of the two"))
}
