//! The program that embeds a node, as its host: it gets a client, and learns how the node ended.

use super::{Embedded, Error};
use crate::launch::{self, Host, Launch, Listen, Outcome};
use anyhow::anyhow;
use async_trait::async_trait;
use futures::FutureExt;
use netsy_net::tls::RELOAD_INTERVAL;
use netsy_node::Node;
use netsy_objects::Buckets;
use netsy_server::Server;
use netsy_service::Client;
use std::os::unix::fs::DirBuilderExt;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

const READY_RETRY_PAUSE: Duration = Duration::from_millis(100);

struct Program {
    /// The client of the current node.
    client: OnceLock<watch::Sender<Client>>,
    /// Gets a receiver of `client` when the first node has started.
    started: mpsc::Sender<watch::Receiver<Client>>,
}

#[async_trait]
impl Host for Program {
    async fn open_bucket(&self, launch: &Launch) -> anyhow::Result<(Buckets, Option<String>)> {
        // The binary restricts its umask instead, but that belongs to the program.
        let data_dir = launch.prepared.data_dir();
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(data_dir);
        created.map_err(|error| anyhow!("cannot create the data directory {}: {error}", data_dir.display()))?;
        Ok((netsy_objects::open(&launch.cluster.storage).await?, None))
    }

    async fn announce(&self, _: &Node, server: &Server) {
        let client = self.client.get_or_init(|| watch::Sender::new(server.client()));
        client.send_replace(server.client());
        // Nobody listens after the first start.
        let _ = self.started.try_send(client.subscribe());
    }
}

pub(super) async fn start(launch: Launch, listen: Listen) -> Result<Embedded, Error> {
    let (stop, stopped) = oneshot::channel::<()>();
    let (report_end, ended) = watch::channel(None);
    let tls = listen.tls.clone();
    let (started, mut first_start) = mpsc::channel(1);
    let mut running = Box::pin(async move {
        let program = Program { client: OnceLock::new(), started };
        result_of(launch::run(&launch, &listen, &program, stopped.map(drop).boxed()).await)
    });

    // Not in a task yet, so that dropping this future frees the ports at once.
    let client = tokio::select! {
        biased; // The poll that starts the server must also spawn the task that stops it.
        result = &mut running => return Err(result.err().unwrap_or_else(Error::stopped)),
        Some(client) = first_start.recv() => client,
    };

    tokio::spawn(async move {
        let mut reloading = JoinSet::new();
        if let Some(tls) = tls {
            reloading.spawn(tls.watch(RELOAD_INTERVAL));
        }
        report_end.send_replace(Some(running.await));
    });
    let embedded = Embedded { client, ended, stop };

    let until_ready = async {
        // A failed wait means that the node is being rebuilt, or has ended.
        while embedded.client().ready().await.is_err() {
            tokio::time::sleep(READY_RETRY_PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        error = embedded.failed() => return Err(error),
        () = until_ready => {}
    }
    Ok(embedded)
}

fn result_of(outcome: anyhow::Result<Outcome>) -> Result<(), Error> {
    let outcome = outcome.map_err(|error| {
        let cause = error.chain().nth(1).map(ToString::to_string).filter(|cause| !error.to_string().contains(cause));
        Error::Start(cause.map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")))
    })?;
    Err(match outcome {
        Outcome::Stopped => return Ok(()),
        Outcome::Incomplete(undone) => Error::Incomplete(undone),
        // The program can request a stop only after the first start.
        Outcome::StoppedOpening | Outcome::StoppedUnannounced => {
            Error::Incomplete("the node was stopped while it rebuilt its database".to_owned())
        }
        Outcome::StoppedUnusable { .. } => Error::Incomplete("the next start rebuilds the local database".to_owned()),
        Outcome::Failed(why) => Error::Failed(why),
        Outcome::NotClosed(error) => Error::Failed(error.to_string()),
    })
}
