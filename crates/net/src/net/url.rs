//! The URLs that etcd listens on and advertises.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::PathBuf;
use std::str::FromStr;
use tokio::net::lookup_host;

/// An `http`, `https`, `unix` or `unixs` URL. It displays as it was written.
///
/// ```
/// use netsy_net::{Target, Url};
///
/// let url: Url = "https://[::1]:2379".parse().unwrap();
/// assert!(url.is_tls());
/// assert_eq!(url.target(), &Target::Tcp { host: "::1".into(), port: 2379 });
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    text: String,
    tls: bool,
    target: Target,
}

/// What a [`Url`] points to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// A TCP port.
    Tcp {
        /// A name or an IP address, without brackets.
        host: String,
        /// The port number.
        port: u16,
    },
    /// A unix socket. Everything after the scheme is the path, so `unix://localhost:2379` is a file in the working
    /// directory.
    Unix(PathBuf),
}

/// Why a string is not a [`Url`].
#[derive(Debug, thiserror::Error)]
pub enum InvalidUrl {
    #[error("{0:?} has no known scheme: start it with http://, https://, unix:// or unixs://")]
    Scheme(String),
    #[error("{text:?} is not a valid URL: write {scheme}://{expected}")]
    Target { text: String, scheme: String, expected: &'static str },
}

impl Url {
    /// Whether the scheme is `https` or `unixs`.
    pub fn is_tls(&self) -> bool {
        self.tls
    }

    /// What the URL points to.
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// The name that the server's certificate must cover.
    pub fn server_name(&self) -> &str {
        match &self.target {
            Target::Tcp { host, .. } => host,
            Target::Unix(path) => {
                let file = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
                file.rsplit_once(':').map_or(file, |(host, _)| host)
            }
        }
    }

    /// Whether both have the same scheme and lead to one address, after resolving host names.
    pub async fn is_equivalent(&self, other: &Self) -> bool {
        let resolve = async |url: &Self| match &url.target {
            Target::Tcp { host, port } => {
                lookup_host((host.as_str(), *port)).await.map(Vec::from_iter).unwrap_or_default()
            }
            Target::Unix(_) => vec![],
        };
        self.tls == other.tls
            && (self.target == other.target || {
                let (own, others) = futures::join!(resolve(self), resolve(other));
                own.iter().any(|address| others.contains(address))
            })
    }

    /// Whether only this machine can reach the target.
    pub fn is_local(&self) -> bool {
        match &self.target {
            Target::Tcp { host, .. } => host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()),
            Target::Unix(_) => true,
        }
    }
}

impl FromStr for Url {
    type Err = InvalidUrl;

    fn from_str(text: &str) -> Result<Self, InvalidUrl> {
        let (scheme, rest) = text.split_once(':').unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let (target, expected) = match scheme.as_str() {
            "http" | "https" => (rest.strip_prefix("//").and_then(tcp), "HOST:PORT"),
            "unix" | "unixs" => {
                let path = rest.strip_prefix("//").unwrap_or(rest);
                ((!path.is_empty()).then(|| Target::Unix(path.into())), "PATH")
            }
            _ => return Err(InvalidUrl::Scheme(text.to_owned())),
        };
        let Some(target) = target else { return Err(InvalidUrl::Target { text: text.to_owned(), scheme, expected }) };
        Ok(Self { text: text.to_owned(), tls: scheme.ends_with('s'), target })
    }
}

fn tcp(authority: &str) -> Option<Target> {
    let (host, port) = authority.rsplit_once(':')?;
    let is_name =
        |host: &&str| !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    let host = match host.strip_prefix('[') {
        Some(bracketed) => bracketed.strip_suffix(']').filter(|ip| ip.parse::<Ipv6Addr>().is_ok())?,
        None => Some(host).filter(is_name)?,
    };
    Some(Target::Tcp { host: host.to_owned(), port: port.parse().ok()? })
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_urls_name_a_path_and_a_server() {
        for (text, path, name, tls) in [
            ("unix:///run/etcd.sock", "/run/etcd.sock", "etcd.sock", false),
            ("unixs://localhost:2379", "localhost:2379", "localhost", true),
            ("unix:relative.sock", "relative.sock", "relative.sock", false),
        ] {
            let url: Url = text.parse().expect(text);
            assert_eq!((url.target(), url.server_name(), url.is_tls()), (&Target::Unix(path.into()), name, tls));
        }
    }

    #[test]
    fn malformed_urls_are_refused() {
        for text in ["", "a:1", "http://a", "http://:1", "http://a:1/b", "http://::1:1", "http://u@a:1", "unix://"] {
            assert!(text.parse::<Url>().is_err(), "{text}");
        }
    }
}
