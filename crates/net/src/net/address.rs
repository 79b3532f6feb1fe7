//! Where a socket listens.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

/// Where a socket listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// A TCP port.
    Tcp(SocketAddr),
    /// The path of a unix socket.
    Unix(PathBuf),
}

impl Address {
    /// Stands for either end of a unix socket where an IP address is required.
    pub const UNIX: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

    /// The TCP address, or [`Self::UNIX`].
    pub fn socket_addr(&self) -> SocketAddr {
        match self {
            Self::Tcp(addr) => *addr,
            Self::Unix(_) => Self::UNIX,
        }
    }

    /// Whether a socket that listens here accepts the connections to `other`, if that is an address of this machine.
    pub fn covers(&self, other: &Self) -> bool {
        let (Self::Tcp(own), Self::Tcp(other)) = (self, other) else { return self == other };
        if own.port() != other.port() {
            return false;
        }

        match own.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => other.is_ipv4(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => other.is_ipv6() || is_dual_stack(),
            ip => ip == other.ip(),
        }
    }

    /// Whether two sockets cannot listen on both addresses at once.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let system_chooses_port = matches!(self, Self::Tcp(addr) if addr.port() == 0);
        let overlaps = self.covers(other) || other.covers(self);
        overlaps && !system_chooses_port
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(addr) => addr.fmt(f),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// Which connections a listener accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accepts {
    /// Only those without TLS.
    Plain,
    /// Only those with TLS.
    Tls,
    /// Both.
    Either,
}

impl Accepts {
    /// Only connections with TLS, or only those without.
    pub fn only(is_tls: bool) -> Self {
        if is_tls { Self::Tls } else { Self::Plain }
    }
}

/// One listener, as the settings describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenAddress {
    /// Where it listens.
    pub address: Address,
    /// Whether it uses TLS.
    pub accepts: Accepts,
}

impl ListenAddress {
    /// Whether this listener accepts every connection that `other` would.
    pub fn covers(&self, other: &Self) -> bool {
        [Accepts::Either, other.accepts].contains(&self.accepts) && self.address.covers(&other.address)
    }
}

/// Whether the IPv6 wildcard address also accepts IPv4. It usually does if the system has IPv6.
pub fn is_dual_stack() -> bool {
    let Ok(socket) = socket2::Socket::new(socket2::Domain::IPV6, socket2::Type::DGRAM, None) else { return false };
    let wildcard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0));
    socket.only_v6().is_ok_and(|only_v6| !only_v6) && socket.bind(&wildcard.into()).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Listener;

    #[tokio::test]
    async fn addresses_conflict_if_the_system_refuses_to_listen_on_both() {
        let hosts = ["127.0.0.1", "127.0.0.2", "0.0.0.0", "[::1]", "[::]"];
        let address = |host: &str, port: u16| Address::Tcp(format!("{host}:{port}").parse().unwrap());
        // A machine may have no IPv6.
        let hosts: Vec<_> = hosts.into_iter().filter(|host| Listener::check_free(&address(host, 0)).is_ok()).collect();

        for first in &hosts {
            let listener = Listener::bind(&address(first, 0)).unwrap();
            let taken = listener.address().unwrap();
            for second in &hosts {
                let other = address(second, taken.socket_addr().port());
                // Without a conflict, another process may have that port.
                assert!(!taken.conflicts_with(&other) || Listener::check_free(&other).is_err(), "{taken} and {other}");
                Listener::check_valid(&other).unwrap();
            }
        }

        for (first, second, conflicts) in
            [("127.0.0.1", "0.0.0.0", true), ("127.0.0.1", "127.0.0.2", false), ("[::1]", "0.0.0.0", false)]
        {
            assert_eq!(address(first, 1).conflicts_with(&address(second, 1)), conflicts, "{first} and {second}");
            assert!(!address(first, 1).conflicts_with(&address(second, 2)));
            assert!(!address(first, 0).conflicts_with(&address(second, 0)));
        }
    }
}
