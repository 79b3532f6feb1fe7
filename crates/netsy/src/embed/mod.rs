//! The embedding API.

mod builder;
mod host;

pub use builder::Builder;

use netsy_service::Client;
use tokio::sync::{oneshot, watch};

/// Why an embedded node did not start, or ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is invalid.
    #[error("{0}")]
    Config(String),
    /// A port, the bucket or the data directory cannot be used.
    #[error("the node cannot start: {0}")]
    Start(String),
    /// The node ended by itself, for example after a disk error. Other nodes take over.
    #[error("the node cannot continue: {0}")]
    Failed(String),
    /// The node stopped with work undone. Keep its data directory.
    #[error("shutdown incomplete: {0}")]
    Incomplete(String),
}

impl Error {
    fn stopped() -> Self {
        Self::Failed("it was stopped".to_owned())
    }
}

/// A running node. Dropping it starts a graceful stop, which continues for as long as the Tokio runtime does.
pub struct Embedded {
    client: watch::Receiver<Client>,
    ended: watch::Receiver<Option<Result<(), Error>>>,
    stop: oneshot::Sender<()>,
}

impl Embedded {
    /// A client of this node, on any role.
    ///
    /// A node that finds its database unusable rebuilds it from the bucket. Clients from before the rebuild then fail with
    /// `Unavailable`, so call this for each use instead of keeping the result.
    ///
    /// ```
    /// # #[tokio::main]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let directory = tempfile::tempdir()?;
    /// # let bucket = directory.path().join("bucket");
    /// # let config = format!(r#"{{ "cluster_id": "app", "storage": {{ "provider": "file", "path": {bucket:?} }} }}"#);
    /// # let node = netsy::Builder::new(&config, "a", directory.path().join("data"))?.start().await?;
    /// use netsy::pb::{PutRequest, WatchCreateRequest};
    ///
    /// let client = node.client();
    /// let mut watch = client.watch(WatchCreateRequest { key: "worker".into(), ..Default::default() }).await?;
    /// assert!(watch.next().await?.created);
    ///
    /// let lease = client.lease_grant(60).await?.id;
    /// client.put_with(PutRequest { key: "worker".into(), value: "up".into(), lease, ..Default::default() }).await?;
    /// assert_eq!(watch.next().await?.events.len(), 1);
    ///
    /// client.lease_revoke(lease).await?;
    /// assert_eq!(client.get("worker").await?, None);
    /// # node.stop().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn client(&self) -> Client {
        self.client.borrow().clone()
    }

    /// Resolves if the node ends by itself. The host process keeps running, and may start the node again.
    pub async fn failed(&self) -> Error {
        wait_ended(self.ended.clone()).await.err().unwrap_or_else(Error::stopped)
    }

    /// Stops gracefully: a Primary transfers leadership, and the last node uploads everything to the bucket. The data
    /// directory is free afterwards.
    pub async fn stop(self) -> Result<(), Error> {
        drop(self.stop);
        wait_ended(self.ended).await
    }
}

async fn wait_ended(mut ended: watch::Receiver<Option<Result<(), Error>>>) -> Result<(), Error> {
    let result = ended.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
    result.unwrap_or_else(|| Err(Error::Failed("its task was cancelled".to_owned())))
}
