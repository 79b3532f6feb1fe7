//! How peer connections are secured: by netsy's identities, or by the scheme of each URL as in etcd.

use crate::identity::Identity;
use crate::net::{Connection, Listener, Listeners, Socket, Stream, Target, Url};
use crate::tls::{EtcdTls, Expiry, TlsStore};
use std::io;
use std::sync::Arc;

/// The TLS settings of a node's peer connections.
#[derive(Clone)]
pub struct PeerTls(Mode);

#[derive(Clone)]
enum Mode {
    /// Mutual TLS everywhere, with the role `peer` on both ends. A certificate binds its holder to one node id.
    Identities(Arc<TlsStore>),
    /// TLS if the URL requires it. A node id comes from the Hello alone.
    Urls(Arc<Urls>),
}

#[derive(Clone)]
struct Urls {
    tls: Option<Arc<EtcdTls>>,
    /// Whether each listener serves TLS.
    serves_tls: Vec<bool>,
    dials_plain: bool,
}

impl PeerTls {
    pub(crate) fn identities(store: Arc<TlsStore>) -> Self {
        Self(Mode::Identities(store))
    }

    /// The cluster that every peer's certificate must name. `None` if certificates have no `netsy://` identity.
    pub fn cluster_id(&self) -> Option<&str> {
        match &self.0 {
            Mode::Identities(store) => Some(store.cluster_id()),
            Mode::Urls(_) => None,
        }
    }

    /// Peer connections as etcd makes them: on any number of listeners, each paired with whether it serves TLS, and
    /// to each peer according to the scheme of its URL.
    ///
    /// # Errors
    ///
    /// If a listener serves TLS and `tls` is `None`.
    pub fn by_url(listeners: Vec<(Listener, bool)>, tls: Option<Arc<EtcdTls>>) -> io::Result<(Listeners, Self)> {
        let (listeners, serves_tls): (Vec<_>, Vec<_>) = listeners.into_iter().unzip();
        if tls.is_none() && serves_tls.contains(&true) {
            return Err(no_certificate());
        }
        Ok((listeners.into_iter().collect(), Self(Mode::Urls(Arc::new(Urls { tls, serves_tls, dials_plain: true })))))
    }
}

impl PeerTls {
    /// Dials no peer without TLS, unless this node accepts such peers itself. Peer URLs come from the bucket, whose writer
    /// could otherwise pose as a peer and receive what encryption hides.
    #[must_use]
    pub fn without_downgrade(mut self) -> Self {
        if let Mode::Urls(urls) = &mut self.0 {
            Arc::make_mut(urls).dials_plain = urls.serves_tls.contains(&false);
        }
        self
    }

    pub fn is_by_url(&self) -> bool {
        matches!(self.0, Mode::Urls(_))
    }

    pub fn expiry(&self) -> Option<Expiry> {
        match &self.0 {
            Mode::Identities(store) => Some(store.expiry()),
            Mode::Urls(urls) => urls.tls.as_ref().map(|tls| tls.expiry()),
        }
    }

    /// Secures an outgoing connection. The caller checks that the identity, if there is one, is the expected node's.
    pub async fn connect(&self, address: &str, stream: Stream) -> io::Result<(Socket, Option<Identity>)> {
        let urls = match &self.0 {
            Mode::Identities(store) => return store.connect_peer(stream).await.map(|(tls, id)| (tls, Some(id))),
            Mode::Urls(urls) => urls,
        };
        let url: Url = address.parse().map_err(io::Error::other)?;
        if !url.is_tls() {
            if !urls.dials_plain {
                return Err(io::Error::other(
                    "the URL has no TLS, and this member has encryption keys: give that peer an https URL, or add an \
                     http URL to --listen-peer-urls",
                ));
            }
            return Ok((Socket::Plain(stream), None));
        }
        let tls = urls.tls.as_ref().ok_or_else(no_certificate)?;
        Ok((tls.connect(url.server_name(), stream).await?, None))
    }

    /// Secures an incoming connection of a node that dials its peers at `addresses`.
    pub async fn accept(&self, connection: Connection, addresses: &[String]) -> io::Result<(Socket, Option<Identity>)> {
        let Connection { listener, stream, .. } = connection;
        match &self.0 {
            Mode::Identities(store) => store.accept_peer(stream).await.map(|(tls, id)| (tls, Some(id))),
            Mode::Urls(urls) if urls.serves_tls[listener] => {
                let tls = urls.tls.as_ref().ok_or_else(no_certificate)?;
                let hosts: Vec<_> = addresses.iter().filter_map(|address| host_of(address)).collect();
                Ok((tls.accept_among(stream, &hosts).await?.0, None))
            }
            Mode::Urls(_) => Ok((Socket::Plain(stream), None)),
        }
    }
}

fn host_of(address: &str) -> Option<String> {
    match address.parse::<Url>().ok()?.target() {
        Target::Tcp { host, .. } => Some(host.clone()),
        Target::Unix(_) => None,
    }
}

fn no_certificate() -> io::Error {
    io::Error::other(
        "the URL requires TLS, and this member has no peer certificate: set --peer-cert-file and --peer-key-file",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_plain_url_is_refused_only_without_downgrade_and_without_a_plain_listener() {
        let dials = async |tls: PeerTls| {
            let (stream, _other) = tokio::net::UnixStream::pair().expect("sockets");
            tls.connect("http://n2:2380", Stream::Unix(stream)).await.is_ok()
        };
        let listening = |serves_tls| PeerTls(Mode::Urls(Arc::new(Urls { tls: None, serves_tls, dials_plain: true })));
        assert!(dials(listening(vec![true])).await);
        assert!(dials(listening(vec![true, false]).without_downgrade()).await);
        assert!(!dials(listening(vec![true]).without_downgrade()).await);
    }
}
