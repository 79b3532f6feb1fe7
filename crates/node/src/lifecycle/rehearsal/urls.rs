//! Whether each advertised URL would lead to the next process.
//!
//! A node cannot always use its own URL: it may be behind a port mapping, or its clients may trust a CA that it does not know.
//! So a failed test counts only if it has passed before in this process, or if the listeners would change.

use crate::host::blocking;
use crate::lifecycle::prepare::{NextStart, Running, Side, StepFailure};
use crate::telemetry::conditions::{Kind, Occurrence};
use crate::telemetry::rehearsals::Step;
use futures::future::join_all;
use netsy_net::{Accepts, Address, ListenAddress, Listener, Stream, Target, Url};
use std::collections::BTreeSet;
use std::net::ToSocketAddrs;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Party {
    Clients,
    Peers,
}

/// What is tested of an advertised URL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Test {
    Connects,
    /// A connection may succeed without this, to another node or to the process that is running now.
    LeadsToListener,
    CertificateCoversHost,
    CertificateIsTrusted,
}

/// A test, and the URL to which it was applied.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    party: Party,
    test: Test,
    url: String,
}

struct Outcome {
    subject: Subject,
    failure: Option<String>,
}

/// How one party reaches the next process, and the running one.
struct Change {
    party: Party,
    next: Side,
    started: Side,
}

/// What has passed with the settings that the node started with.
#[derive(Default)]
pub(super) struct History {
    passed: BTreeSet<Subject>,
}

impl History {
    pub(super) async fn check(&mut self, next: &NextStart, running: &Running) -> Result<(), StepFailure> {
        let mut warning = None;
        let mut refusal = None;
        for change in [Change::of_clients(next, &running.started), Change::of_peers(next, &running.started)] {
            self.learn_from_started(&change).await;

            for Outcome { subject, failure } in change.test(&change.next).await {
                match failure {
                    None if change.is_new(&subject.url) => {}
                    None => drop(self.passed.insert(subject)),
                    Some(failure) if self.must_pass(&subject, &change) => refusal = refusal.or(Some(failure)),
                    Some(failure) if subject.warns() => warning = warning.or(Some(failure)),
                    Some(_) => {}
                }
            }
        }

        let warning = warning.map(|failure| Occurrence::new("client URLs", failure));
        running.node.components.conditions.set(Kind::ClientUrlUnusable, warning);
        let remedy = "If that is intended, restart the node regardless";
        refusal.map_or(Ok(()), |failure| Err(StepFailure::new(Step::Addresses, format!("{failure}. {remedy}"))))
    }

    /// The settings may have been edited before the first rehearsal, and peer URLs are dialed only once they change.
    async fn learn_from_started(&mut self, change: &Change) {
        let is_first = self.passed.iter().all(|subject| subject.party != change.party);
        if is_first || change.dials_changed_peer_urls() {
            let outcomes = change.test(&change.started).await;
            self.passed.extend(outcomes.into_iter().filter(|one| one.failure.is_none()).map(|one| one.subject));
        }
    }

    fn must_pass(&self, subject: &Subject, change: &Change) -> bool {
        // Nothing shows that a port mapping leads to another listener.
        if subject.test == Test::LeadsToListener && !change.keeps_all_listeners() {
            return true;
        }

        if !change.is_new(&subject.url) {
            return self.passed.contains(subject);
        }
        self.passed.iter().any(|earlier| earlier.party == subject.party && earlier.test == subject.test)
    }
}

impl Subject {
    /// Whether a failure is worth a warning even if the test has never passed.
    fn warns(&self) -> bool {
        self.party == Party::Clients && matches!(self.test, Test::Connects | Test::CertificateCoversHost)
    }
}

impl Change {
    fn of_clients(next: &NextStart, started: &NextStart) -> Self {
        let side = |start: &NextStart| Side {
            listen: [&start.clients.listen[..], &start.http].concat(),
            ..start.clients.clone()
        };
        Self { party: Party::Clients, next: side(next), started: side(started) }
    }

    fn of_peers(next: &NextStart, started: &NextStart) -> Self {
        let mut change = Self { party: Party::Peers, next: next.peers.clone(), started: started.peers.clone() };
        // A start keeps the member's peer URLs for as long as they lead to it, whatever its flags say.
        if change.started.listen.iter().any(|old| accepts(&change.next.listen, old)) {
            change.next.advertised.clone_from(&change.started.advertised);
        }
        change
    }

    fn keeps_all_listeners(&self) -> bool {
        // No mapping leads to a unix socket.
        let mut ports = self.started.listen.iter().filter(|old| matches!(old.address, Address::Tcp(_)));
        ports.all(|old| accepts(&self.next.listen, old))
    }

    fn is_new(&self, url: &str) -> bool {
        urls_of(&self.started).all(|own| own.to_string() != url)
    }

    /// The peers dial the URLs that are in use, so only other ones need a connection from here.
    fn dials_changed_peer_urls(&self) -> bool {
        self.party == Party::Peers && self.next.advertised != self.started.advertised
    }

    /// Tests each URL that `side` advertises.
    async fn test(&self, side: &Side) -> Vec<Outcome> {
        let outcomes = join_all(urls_of(side).map(|url| self.test_url(side, url)).collect::<Vec<_>>()).await;
        outcomes.into_iter().flatten().collect()
    }

    /// Returns the outcome of each test that applies to `url`, which `side` advertises. A URL leads to a listener only
    /// if it resolves to an address of this machine.
    async fn test_url(&self, side: &Side, url: Url) -> Vec<Outcome> {
        let outcome =
            |test, failure| Outcome { subject: Subject { party: self.party, test, url: url.to_string() }, failure };
        let targets = local_targets(&url).await;
        let is_served_by = |side: &Side| targets.iter().any(|target| accepts(&side.listen, target));
        let mut outcomes = vec![];

        // Nothing responds yet where only the next process listens.
        let is_not_served_yet = is_served_by(side) && !is_served_by(&self.started);
        let is_dialed = self.party == Party::Clients || self.dials_changed_peer_urls();
        if is_dialed && !is_not_served_yet {
            outcomes.push(outcome(Test::Connects, connect(&url).await));
        }

        let no_listener =
            || format!("the node would advertise {url}, but not listen there with that scheme: correct one of the two");
        outcomes.push(outcome(Test::LeadsToListener, (!is_served_by(side)).then(no_listener)));

        if self.party == Party::Clients {
            let certificates = if url.is_tls() { side.certificates.as_ref() } else { None };
            let uncovered = certificates.filter(|files| !files.covers(url.server_name())).map(|_| {
                format!("the server certificate does not cover the host of {url}: add that name to it, or advertise another URL")
            });
            let untrusted = certificates.filter(|files| !files.is_from_trusted_ca()).map(|_| {
                "the server certificate is no longer from a CA that this node trusts for clients: correct one of the files"
                    .to_owned()
            });
            outcomes.push(outcome(Test::CertificateCoversHost, uncovered));
            outcomes.push(outcome(Test::CertificateIsTrusted, untrusted));
        }
        outcomes
    }
}

/// Whether one of the `listeners` accepts the connections to `target`.
fn accepts(listeners: &[ListenAddress], target: &ListenAddress) -> bool {
    listeners.iter().any(|listener| listener.covers(target))
}

/// Leaves out the URLs of ports that the system chooses, and those that the start has warned about.
fn urls_of(side: &Side) -> impl Iterator<Item = Url> {
    let urls = side.advertised.iter().filter_map(|url| url.parse::<Url>().ok());
    urls.filter(|url| !matches!(url.target(), Target::Tcp { port: 0, .. }))
}

/// The addresses of this machine to which `url` leads.
async fn local_targets(url: &Url) -> Vec<ListenAddress> {
    let target = url.target().clone();
    let resolve = move || match target {
        Target::Unix(path) => vec![Address::Unix(path)],
        Target::Tcp { host, port } => {
            let resolved = (host, port).to_socket_addrs().into_iter().flatten().map(Address::Tcp);
            resolved.filter(|address| Listener::check_valid(address).is_ok()).collect()
        }
    };

    let addresses = blocking(resolve).await.unwrap_or_default();
    addresses.into_iter().map(|address| ListenAddress { address, accepts: Accepts::only(url.is_tls()) }).collect()
}

/// Returns why no connection to `url` opens.
async fn connect(url: &Url) -> Option<String> {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, Stream::connect(url.target())).await;
    let error = connected.unwrap_or_else(|elapsed| Err(elapsed.into())).err()?;
    Some(format!("this node cannot connect to its advertised URL {url} ({error}): check the URL and its DNS name"))
}
