//! Refusals that keep a member from starting empty where its user expects data.

use super::cluster::{Cluster, local_store};
use super::member::Member;
use anyhow::{Context, bail, ensure};
use netsy_localdb::LocalDb;
use netsy_net::tls::EtcdTls;
use netsy_net::{Socket, Stream, Url};
use netsy_node::Refusal;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

/// Bounds the delay that an unreachable member adds to a first start.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_BYTES_MAX: u64 = 16 << 10;

/// Runs before anything is written to the data directory.
pub fn check_directories(member: &Member, cluster: &Cluster) -> anyhow::Result<()> {
    let data_dir = &member.data_dir;
    ensure!(
        !cluster.uses_local_store || !LocalDb::is_in(data_dir) || local_store(data_dir).exists(),
        "{} belongs to a cluster with a bucket, and NETSY_STORAGE_URL is not set: set it to that bucket",
        data_dir.display()
    );
    Ok(())
}

/// As in etcd, a member that starts a new cluster must advertise the URLs that the others have for it.
pub async fn check_initial_cluster(member: &Member) -> anyhow::Result<()> {
    let own = member.initial_cluster.iter().find(|(name, _)| *name == member.name);
    let (name, listed) = own.with_context(|| {
        format!("--initial-cluster does not list --name {:?}: add it, or correct the name", member.name)
    })?;
    if member.existing {
        return Ok(());
    }

    let advertised = &member.advertise_peer;
    let has_same_urls = includes(listed, advertised).await && includes(advertised, listed).await;
    if has_same_urls {
        return Ok(());
    }

    let join = |urls: &[Url]| urls.iter().map(Url::to_string).collect::<Vec<_>>().join(",");
    bail!(
        "--initial-cluster has {:?} for {name:?}, but --initial-advertise-peer-urls is {:?}: give both the same URLs",
        join(listed),
        join(advertised)
    )
}

async fn includes(urls: &[Url], wanted: &[Url]) -> bool {
    'wanted: for one in wanted {
        for other in urls {
            if one.is_equivalent(other).await {
                continue 'wanted;
            }
        }
        return false;
    }
    true
}

/// Refuses if another member of the initial cluster is a running etcd. Members that do not respond pass.
pub async fn check_peers(member: &Member, tls: Option<&Arc<EtcdTls>>) -> anyhow::Result<()> {
    let mut probes = JoinSet::new();
    for url in member.other_peers().cloned() {
        let tls = tls.cloned();
        probes.spawn(async move {
            let mut response = vec![];
            // What arrived before an error counts: servers often close without TLS's close_notify.
            let _ = tokio::time::timeout(PROBE_TIMEOUT, get_version(&url, tls, &mut response)).await;
            String::from_utf8_lossy(&response).contains("\"etcdserver\"").then_some(url)
        });
    }
    while let Some(probed) = probes.join_next().await {
        if let Some(url) = probed? {
            bail!(Refusal::PeerIsEtcd(url.to_string()));
        }
    }
    Ok(())
}

/// etcd serves `/version` on its peer port. netsy does not.
async fn get_version(url: &Url, tls: Option<Arc<EtcdTls>>, response: &mut Vec<u8>) -> io::Result<usize> {
    let stream = Stream::connect(url.target()).await?;
    let mut socket = match tls {
        Some(tls) if url.is_tls() => tls.connect(url.server_name(), stream).await?,
        _ => Socket::Plain(stream),
    };

    socket.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await?;
    socket.flush().await?;
    socket.take(PROBE_BYTES_MAX).read_to_end(response).await
}
