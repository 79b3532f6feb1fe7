//! One start of a node: opens the bucket and the database, and reports to probes meanwhile.

use super::{BUCKET_URL_FILE, Host, Identified, Launch, Mode};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use netsy_node::{Node, Opened, StartError};
use netsy_server::Sockets;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;

/// If startup takes longer than this, the node begins to respond to health probes meanwhile.
const PROBES_AFTER: Duration = Duration::from_secs(2);

const OPENING: &str = "opening the local database and object storage";

/// What probes report during startup. Only work extends systemd's start timeout.
#[derive(Clone)]
pub struct StartStatus {
    probes: watch::Sender<String>,
    obstacle: watch::Sender<Option<String>>,
}

impl StartStatus {
    pub fn working(&self) {
        self.obstacle.send_replace(None);
        self.probes.send_replace(OPENING.to_owned());
    }

    pub fn waiting(&self, why: String) {
        self.obstacle.send_replace(Some(why.clone()));
        self.probes.send_replace(why);
    }

    /// What startup is waiting for.
    pub fn obstacle(&self) -> Option<String> {
        self.obstacle.borrow().clone()
    }
}

/// Binds the ports, opens the node and starts it. `wait_for_bucket` retries through a bucket outage without a time
/// limit.
pub(super) async fn start(launch: &Launch, mode: &dyn Mode, host: &dyn Host) -> anyhow::Result<(Node, Sockets)> {
    // Bind before the node joins the cluster, so that a port conflict fails without side effects.
    let sockets = Sockets::listen(&launch.endpoints)?;
    let (buckets, sqlite_vfs) = host.open_bucket(launch).await?;

    let (probes, probe_status) = watch::channel(OPENING.to_owned());
    let status = StartStatus { probes, obstacle: watch::Sender::new(None) };
    let opening = async {
        let Identified { mut settings, peers } =
            wait_for_bucket(&status, || mode.identify(launch, &buckets, &status)).await?;
        settings.config.sqlite_vfs = sqlite_vfs;
        settings.peer_tls.get_or_insert_with(|| peers.as_ref().and_then(|peers| peers.tls.clone()));
        let open = || Opened::with_settings(&settings, buckets.clone()).err_into::<anyhow::Error>().boxed();
        let opened = wait_for_bucket(&status, open).await?;
        anyhow::Ok((opened, peers))
    };
    let mut opening = std::pin::pin!(async {
        tokio::select! {
            opened = opening => opened,
            () = host.while_opening(&status) => unreachable!("it never returns"),
        }
    });

    let ((opened, peers), sockets) = match tokio::time::timeout(PROBES_AFTER, &mut opening).await {
        Ok(opened) => (opened?, sockets),
        // A program can abandon the start at any time, and no task may hold its ports then.
        Err(_) if launch.is_embedded => (opening.await?, sockets),
        Err(_) => {
            let serving_probes = sockets.serve_probes(probe_status)?;
            (opening.await?, serving_probes.resume().await?)
        }
    };

    // A node that is not registered starts from its disk alone.
    if opened.is_registered() {
        record_bucket(launch.prepared.data_dir(), &buckets.data.describe());
    } else {
        host.opened_without_bucket();
    }
    Ok((Node::start_on(opened, peers)?, sockets))
}

/// A failure does not stop the node, which never reads the file. A command that misses it says so.
fn record_bucket(data_dir: &Path, url: &str) {
    let file = data_dir.join(BUCKET_URL_FILE);
    let line = format!("{url}\n");
    if std::fs::read_to_string(&file).is_ok_and(|recorded| recorded == line) {
        return;
    }
    let opened = std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&file);
    if opened.and_then(|mut opened| opened.write_all(line.as_bytes())).is_err() {
        let _ = std::fs::remove_file(&file);
    }
}

/// Retries while object storage is unreachable, and reports to probes why the node is not ready.
async fn wait_for_bucket<'a, T>(
    status: &StartStatus,
    attempt: impl Fn() -> BoxFuture<'a, anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let is_outage = |error: &anyhow::Error| {
        let is_outage = error.downcast_ref().is_some_and(StartError::bucket_is_out);
        if is_outage {
            status.waiting(format!("object storage is not responding: {error}"));
        }
        is_outage
    };
    let done = netsy_node::wait_for_bucket(attempt, is_outage).await?;
    status.working();
    Ok(done)
}
