//! The workload's connections, with or without mutual TLS.

use anyhow::{Context, Result, anyhow, ensure};
use http::Uri;
use hyper_util::rt::TokioIo;
use netsy_harness::net::Host;
use netsy_harness::{Client, Cluster, name};
use netsy_net::tls::OperatorTls;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// The client's CA and certificate files. They are read for each connection, because they may be renewed.
static CLIENT: parking_lot::RwLock<Option<Files>> = parking_lot::RwLock::new(None);

/// The TLS files of a client.
#[derive(Clone, Debug)]
pub struct Files {
    /// The CA that signed the nodes' certificates, in PEM.
    pub cacert: PathBuf,
    /// A client's certificate, in PEM.
    pub cert: PathBuf,
    /// Its key.
    pub key: PathBuf,
}

impl Files {
    /// Uses these files for all later connections. Fails if they are unusable.
    pub fn install(self) -> Result<()> {
        self.load()?;
        *CLIENT.write() = Some(self);
        Ok(())
    }

    fn load(&self) -> Result<OperatorTls> {
        OperatorTls::load(&self.cacert, &self.cert, &self.key).map_err(|e| anyhow!("TLS: {e}"))
    }
}

/// Renews the certificates of these nodes. New connections must present them after `within` at most.
pub async fn renew(cluster: &Cluster, nodes: &[usize], within: Duration) -> Result<()> {
    let certificates = cluster.certificates.as_ref().context("the cluster has no certificates")?;
    for node in nodes {
        certificates.issue(&name(*node), cluster.net.address(Host::Node(*node)))?;
    }
    let start = Instant::now();
    for node in nodes {
        let [_, file, _] = certificates.node(&name(*node));
        let wanted = CertificateDer::from_pem_file(&file).map_err(|e| anyhow!("{}: {e}", file.display()))?;
        while presented(cluster.nodes[*node].view.address).await? != wanted {
            ensure!(start.elapsed() < within, "{} presents an old certificate {within:?} later", name(*node));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

async fn presented(address: SocketAddr) -> Result<CertificateDer<'static>> {
    let tls = CLIENT.read().as_ref().context("the tests have no certificate")?.load()?;
    let stream = tls.connect(TcpStream::connect(address).await?).await?;
    let first = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    Ok(first.context("the node presented no certificate")?.clone().into_owned())
}

/// Opens a connection with keepalives, and with TLS if certificates are installed.
pub async fn connect(address: SocketAddr) -> Result<Client> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(3));
    let Some(files) = CLIENT.read().clone() else { return Ok(Client::over(endpoint.connect().await?)) };
    let connector = tower::service_fn(move |uri: Uri| {
        let files = files.clone();
        async move {
            let address = uri.authority().map(|authority| authority.as_str().to_owned());
            let tcp = TcpStream::connect(address.context("no address")?).await?;
            tcp.set_nodelay(true)?;
            anyhow::Ok(TokioIo::new(files.load()?.connect(tcp).await?))
        }
    });
    Ok(Client::over(endpoint.connect_with_connector(connector).await?))
}
