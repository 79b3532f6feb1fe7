//! What accompanies a request: from the transport, and after authentication.

use crate::auth::certificate::Certificate;
use bytes::Bytes;
use netsy_api::ids::{Session, Term};
use netsy_api::writer::Writer;
use netsy_mvcc::auth::Caller;
use netsy_node::Reservation;
use netsy_node::fair_queue::Flow;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// What the requests of one client connection share.
pub struct Connection {
    /// Higher for later connections.
    number: u64,
    /// The client's verified certificate.
    pub certificate: Option<Certificate>,
    /// A long read holds a permit until its response is sent, which bounds the connection's memory.
    pub long_reads: Arc<Semaphore>,
}

impl Connection {
    /// The permits of [`long_reads`](Self::long_reads).
    pub const LONG_READS_MAX: usize = 64;

    /// A connection on which nothing is in progress.
    pub fn new(certificate: Option<Certificate>) -> Arc<Self> {
        static OPENED: AtomicU64 = AtomicU64::new(0);
        let number = OPENED.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { number, certificate, long_reads: Arc::new(Semaphore::new(Self::LONG_READS_MAX)) })
    }

    /// The caller of a request that has no token.
    pub(crate) fn caller(&self) -> Caller {
        self.certificate.as_ref().map_or(Caller::Anonymous, Certificate::caller)
    }
}

/// What a transport knows about a request.
pub struct Metadata {
    /// When it arrived.
    pub started: Instant,
    /// How long the client will wait.
    pub timeout: Option<Duration>,
    /// Fail at once instead of waiting for a Primary.
    pub require_leader: bool,
    /// The auth token, unverified.
    pub token: Option<Bytes>,
    /// The connection it arrived on.
    pub connection: Arc<Connection>,
}

/// Where a client is, even if another node forwarded its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Address(IpAddr),
    /// In a node's own process.
    Embedded,
    /// The node that forwarded the request did not say.
    Unknown,
}

impl Origin {
    pub(crate) fn of(addr: Option<SocketAddr>) -> Self {
        addr.map_or(Self::Embedded, |addr| Self::Address(addr.ip().to_canonical()))
    }
}

/// What a handler knows about a request.
#[derive(Clone)]
pub(crate) struct RequestContext {
    pub(crate) started: Instant,
    /// Another node forwarded it, and counts it in its metrics.
    pub(crate) forwarded: bool,
    /// The process that forwarded a lease renewal, and the term that it will confirm.
    pub(crate) confirmer: Option<Box<(Session, Term)>>,
    /// The earlier of the client's and the server's deadlines.
    pub(crate) deadline: Instant,
    /// The client's deadline, which alone limits a long read.
    pub(crate) client_deadline: Option<Instant>,
    pub(crate) require_leader: bool,
    pub(crate) connection: Arc<Connection>,
    pub(crate) caller: Caller,
    pub(crate) origin: Origin,
}

impl RequestContext {
    /// The user, or else the certificate's name, or else the address.
    pub(crate) fn writer(&self) -> Writer {
        match (&self.caller, &self.connection.certificate, self.origin) {
            (Caller::Token { user, .. }, _, _) => Writer::User(user.clone()),
            (Caller::Certified(name), _, _) => Writer::Certificate(name.clone()),
            (_, Some(Certificate::Netsy(node)), _) => Writer::Certificate(node.name.as_str().into()),
            (_, _, Origin::Address(ip)) => Writer::Address(ip),
            (_, _, Origin::Embedded) => Writer::Embedded,
            (_, _, Origin::Unknown) => Writer::Unknown,
        }
    }

    /// Whose turn the response takes if it has to wait for memory.
    pub(crate) fn flow(&self) -> Flow {
        Flow::of_connection(&self.writer(), self.connection.number)
    }

    /// An empty reservation for the response.
    pub(crate) fn reservation(&self) -> Reservation {
        Reservation::of(self.flow())
    }

    /// The context of a request that a stream or a lock makes now, for the same caller.
    pub(crate) fn nested(&self, timeout: Duration) -> Self {
        let started = Instant::now();
        Self { started, deadline: started + timeout, client_deadline: None, require_leader: false, ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn context(certificate: Option<&str>, origin: Origin) -> RequestContext {
        let connection = Connection::new(certificate.map(|text| text.parse().expect("a certificate")));
        let now = Instant::now();
        let caller = connection.caller();
        RequestContext {
            started: now,
            forwarded: false,
            confirmer: None,
            deadline: now,
            client_deadline: None,
            require_leader: false,
            connection,
            caller,
            origin,
        }
    }

    #[test]
    fn the_writer_is_the_user_or_else_the_certificate_or_else_the_address() {
        let mapped = Origin::of(Some("[::ffff:10.0.0.7]:4000".parse().expect("an address")));
        let address = Writer::Address(IpAddr::from([10_u8, 0, 0, 7]));
        for (certificate, origin, expected) in [
            (Some("cn:kube-apiserver"), mapped, Writer::Certificate("kube-apiserver".into())),
            (Some("netsy://prod/client/app"), Origin::Unknown, Writer::Certificate("app".into())),
            (Some("netsy://prod/peer/n1"), mapped, Writer::Certificate("n1".into())),
            (Some("cn:"), mapped, address.clone()),
            (None, mapped, address),
            (Some("cn:"), Origin::of(None), Writer::Embedded),
            (None, Origin::Unknown, Writer::Unknown),
        ] {
            let mut cx = context(certificate, origin);
            assert_eq!(cx.nested(Duration::ZERO).writer(), expected);
            cx.caller = Caller::Token { user: "alice".into(), revision: 3 };
            assert_eq!(cx.writer(), Writer::User("alice".into()));
        }
    }
}
