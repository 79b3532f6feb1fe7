//! Serves a node until it is to stop, closes it, and starts it again if it must rebuild its database.

use super::start::start;
use super::{Host, Launch, Mode};
use futures::future::BoxFuture;
use netsy_node::{Exit, Node, StartError};
use netsy_server::Server;
use std::time::Duration;

const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// How a node ended, unless it failed to start.
pub enum Outcome {
    /// It has stopped, and the cluster no longer needs it.
    Stopped,
    /// It has stopped with this work undone.
    Incomplete(String),
    /// The stop came before the node was open.
    StoppedOpening,
    /// The stop came before the node was announced.
    StoppedUnannounced,
    /// The stop came when the database was unusable. The next start rebuilds it.
    StoppedUnusable { is_damaged: bool },
    /// It cannot continue, for this reason.
    Failed(String),
    /// Its unusable database could not be closed or quarantined.
    NotClosed(StartError),
}

/// Runs a node until `stop` resolves or the node ends by itself. An error means that a start failed.
pub fn run<'a>(
    launch: &'a Launch,
    mode: &'a dyn Mode,
    host: &'a dyn Host,
    mut stop: BoxFuture<'a, ()>,
) -> BoxFuture<'a, anyhow::Result<Outcome>> {
    netsy_server::set_commit(crate::version::commit());
    Box::pin(async move {
        loop {
            if let Some(outcome) = run_once(launch, mode, host, &mut stop).await? {
                return Ok(outcome);
            }
        }
    })
}

/// Returns `None` if the node must start again, which it never does once `stop` has resolved.
async fn run_once(
    launch: &Launch,
    mode: &dyn Mode,
    host: &dyn Host,
    stop: &mut BoxFuture<'_, ()>,
) -> anyhow::Result<Option<Outcome>> {
    let (node, sockets) = tokio::select! {
        started = start(launch, mode, host) => started?,
        () = &mut *stop => return Ok(Some(Outcome::StoppedOpening)),
    };
    let _abandon = launch.is_embedded.then(|| AbandonOnDrop(node.clone()));
    let config = launch.cluster.server_config();
    let server = match Server::serve(config, node.clone(), sockets, launch.options.clone(), launch.gateway.clone()) {
        Ok(server) => server,
        Err(error) => {
            node.finish_in_time().await;
            return Err(error.into());
        }
    };

    let mut is_announced = false;
    let announce = async {
        host.announce(&node, &server).await;
        is_announced = true;
        std::future::pending::<()>().await;
    };
    let is_stop_requested = tokio::select! {
        biased; // Check whether the node has served before handling a stop.
        () = announce => unreachable!("it never returns"),
        () = stop => true,
        () = mode.supervise(&node) => true,
        // Resolves when the node has ended, or its database is damaged.
        () = node.needs_closing() => false,
    };
    // No client got a response and no other node can take over, so it is as if the node had not started. A Primary may have
    // served a client just before the announcement, so it drains.
    if is_stop_requested && !is_announced && !node.has_connected_peers() && !node.is_primary() {
        node.finish_in_time().await;
        return Ok(Some(Outcome::StoppedUnannounced));
    }
    if is_stop_requested {
        host.stopping();
    }

    let mut server = Some(server);
    let exit = node.close(stop_server(&mut server)).await;
    if launch.is_embedded && !matches!(exit, Ok(Exit::Restart)) {
        let release = async {
            tokio::join!(stop_server(&mut server), node.finish());
            node.abandon().await;
        };
        // A stalled disk or client must not block the program.
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, release).await;
    }
    Ok(match exit {
        // A requested stop leaves the rebuild to the next start.
        Ok(Exit::Restart) => {
            is_stop_requested.then(|| Outcome::StoppedUnusable { is_damaged: node.damage().is_some() })
        }
        Ok(Exit::Stopped) => Some(Outcome::Stopped),
        Ok(Exit::Incomplete(undone)) => Some(Outcome::Incomplete(undone)),
        Ok(Exit::Failed(why)) => Some(Outcome::Failed(why)),
        Err(error) => Some(Outcome::NotClosed(error)),
    })
}

async fn stop_server(server: &mut Option<Server>) {
    if let Some(server) = server.take() {
        server.stop().await;
    }
}

/// Frees a node's threads and data directory even if the runtime drops the task that supervises it.
struct AbandonOnDrop(Node);

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        drop(self.0.abandon());
    }
}
