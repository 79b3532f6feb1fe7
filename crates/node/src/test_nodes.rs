//! In-process nodes for tests.

#[path = "../../../testing/timing.rs"]
mod timing;

pub(crate) use timing::{PATIENCE, eventually, wait_for};

use crate::config::NodeConfig;
use crate::config::tests::config;
use crate::error::LogStopped;
use crate::handle::Node;
use crate::lifecycle::peers::handler::PeerEndpoint;
use crate::{Elections, NodeSettings, Opened};
use netsy_api::ids::{Incarnation, NodeId, Nonce};
use netsy_bucket::control::manifest::Registration;
use netsy_localdb as localdb;
use netsy_objects::Buckets;
use std::path::Path;
use std::sync::mpsc;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

/// The bucket that all nodes below `directory` share.
pub(crate) async fn buckets(directory: &Path) -> Buckets {
    let storage = netsy_objects::BucketConfig::file(directory.join("store"));
    netsy_objects::open(&storage).await.expect("a bucket")
}

/// Starts a node with the default settings. With a `listener`, it accepts peers.
pub(crate) async fn start(config: NodeConfig, buckets: Buckets, listener: Option<TcpListener>) -> Node {
    let opened = Opened::with_settings(&NodeSettings::new(config), buckets).await.expect("opens");
    let peers = listener.map(|listener| PeerEndpoint { listeners: listener.into(), tls: None });
    Node::start_on(opened, peers).expect("starts")
}

/// Starts a node without peers, and waits until it serves.
pub(crate) async fn alone(directory: &Path, adjust: impl FnOnce(&mut NodeConfig)) -> Node {
    let mut config = config(&directory.join("node"));
    adjust(&mut config);
    serving(start(config, buckets(directory).await, None).await).await
}

/// Like [`alone`], in a cluster that elects through the bucket, and so depends on it.
pub(crate) async fn alone_with_bucket_elections(directory: &Path, buckets: Buckets, copies_min: usize) -> Node {
    let mut settings = NodeSettings::new(NodeConfig { copies_min, ..config(&directory.join("node")) });
    settings.elections = Some(Elections::Bucket);
    let opened = Opened::with_settings(&settings, buckets).await.expect("opens");
    serving(Node::start_on(opened, None).expect("starts")).await
}

/// Starts one member of a cluster, and waits until it serves.
pub(crate) async fn member(
    directory: &Path,
    name: &str,
    buckets: Buckets,
    adjust: impl FnOnce(&mut NodeConfig),
) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let mut config = config(&directory.join(name));
    config.node_id = NodeId::new(name).expect("a name");
    config.advertise_peer = vec![format!("http://{}", listener.local_addr().expect("an address"))];
    adjust(&mut config);
    serving(start(config, buckets, Some(listener)).await).await
}

/// Simulates a hung disk by blocking the node's log thread.
pub(crate) struct HungDisk {
    resumed: mpsc::Sender<()>,
    hanging: JoinHandle<Result<(), LogStopped>>,
}

impl HungDisk {
    /// Returns once the log thread is blocked.
    pub(crate) async fn of(node: &Node) -> Self {
        let (began, begins) = oneshot::channel();
        let (resumed, hangs) = mpsc::channel();
        let thread = node.components.log_thread.clone();
        let hang = move |_: &mut localdb::Writer| {
            let _ = began.send(());
            // Returns when the sender is dropped.
            let _ = hangs.recv();
        };
        let hanging = tokio::spawn(async move { thread.with(hang).await });
        begins.await.expect("the log thread waits");
        Self { resumed, hanging }
    }

    /// Returns once the log thread has resumed.
    pub(crate) async fn resume(self) {
        drop(self.resumed);
        self.hanging.await.expect("no panic").expect("the log thread goes on");
    }
}

async fn serving(node: Node) -> Node {
    node.serving().await.expect("serves");
    node
}

/// The registration of a running node named `n`.
pub(crate) fn registration(incarnation: u128, boot: u64) -> Registration {
    Registration {
        schema_version: netsy_bucket::control::manifest::SCHEMA_VERSION,
        cluster_id: "c".into(),
        node_id: NodeId::new("n").expect("valid"),
        incarnation: Incarnation(incarnation),
        boot,
        stopped: false,
        client_urls: vec![],
        peer_urls: vec![],
        version: String::new(),
        nonce: Nonce(1),
        extra: Default::default(),
    }
}
