//! A cluster's object store, and its faults.

use crate::proxy::{Mode, Proxy};
use anyhow::{Result, bail};
use netsy_fakestore::real::RealServer;
use netsy_fakestore::{BUCKET, Calls, Dialect, FakeStore, Fault, FaultKind};
use serde::Deserialize;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// More calls than a scenario makes while the store fails.
const FAILING_CALLS: u64 = 2_000;

/// Where netsy keeps its objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum StoreKind {
    /// A directory that all nodes share.
    #[default]
    File,
    /// The project's mock of S3, which supports more faults.
    Fake,
    /// SeaweedFS (scripts/tools.sh).
    Seaweedfs,
}

/// A running store. Nodes reach a server through a proxy that injects network faults.
pub enum Store {
    File(PathBuf),
    Fake { store: Box<FakeStore>, proxy: Proxy },
    Seaweedfs { server: RealServer, proxy: Proxy },
}

impl Store {
    /// Starts a store with its files in `directory`. Its proxy listens at `address`, whose port may be 0.
    pub async fn start(kind: StoreKind, address: SocketAddr, directory: &Path) -> Result<Self> {
        let data = directory.join("store");
        std::fs::create_dir_all(&data)?;
        Ok(match kind {
            StoreKind::File => Self::File(data),
            StoreKind::Fake => {
                let store = Box::new(FakeStore::start(Dialect::S3).await?);
                Self::Fake { proxy: Proxy::start(address, store.address()).await?, store }
            }
            StoreKind::Seaweedfs => {
                let server = RealServer::seaweedfs_in(&data);
                Self::Seaweedfs { proxy: Proxy::start(address, server.address()).await?, server }
            }
        })
    }

    /// The `storage` section of the cluster file.
    pub fn config(&self) -> Value {
        match self {
            Self::File(path) => json!({ "provider": "file", "path": path }),
            Self::Fake { proxy, .. } | Self::Seaweedfs { proxy, .. } => json!({
                "provider": "s3",
                "bucket_name": BUCKET,
                "endpoint": format!("http://{}", proxy.address()),
                "allow_http": true,
                "path_style": true,
                "region": "us-east-1",
                "encryption": "none",
            }),
        }
    }

    /// Fails if the store's process has exited.
    pub fn check(&mut self) -> Result<()> {
        match self {
            Self::Seaweedfs { server, .. } => server.check().map_err(anyhow::Error::msg),
            Self::File(_) | Self::Fake { .. } => Ok(()),
        }
    }

    fn proxy(&self) -> Result<&Proxy> {
        match self {
            Self::File(_) => bail!("a file store has no network faults: use the store \"fake\" or \"seaweedfs\""),
            Self::Fake { proxy, .. } | Self::Seaweedfs { proxy, .. } => Ok(proxy),
        }
    }

    /// Clears all faults.
    pub fn heal(&self) {
        if let Self::Fake { store, .. } = self {
            store.clear_faults();
            store.set_write_interval(Duration::ZERO);
        }
        if let Ok(proxy) = self.proxy() {
            proxy.set(Mode::Pass);
        }
    }

    /// Injects a network fault.
    pub fn set(&self, mode: Mode) -> Result<()> {
        self.proxy()?.set(mode);
        Ok(())
    }

    /// Limits each object to one write a second.
    pub fn throttle(&self) -> Result<()> {
        let Self::Fake { store, .. } = self else { bail!("only the store \"fake\" can throttle writes") };
        store.set_write_interval(Duration::from_secs(1));
        Ok(())
    }

    /// Fails this share of calls. The fake store fails half of them after they took effect.
    pub fn fail(&self, percent: u64) -> Result<()> {
        match self {
            Self::Fake { store, .. } => {
                // Every nth call, because the fake store has no random source.
                let every = 100 / percent.clamp(1, 100);
                for n in 0..FAILING_CALLS {
                    let kind = if n % 2 == 0 { FaultKind::StatusBefore(503) } else { FaultKind::StatusAfter(500) };
                    store.inject(Fault::new(Calls::all(), kind).skip(n * every.saturating_sub(1)).once());
                }
                Ok(())
            }
            _ => self.set(Mode::Fail { percent }),
        }
    }

    /// Reads a small JSON object, bypassing the proxy.
    pub fn object(&self, key: &str) -> Option<Vec<u8>> {
        match self {
            Self::File(directory) => std::fs::read(directory.join(key)).ok(),
            Self::Fake { store, .. } => store.object(key).map(|bytes| bytes.to_vec()),
            Self::Seaweedfs { server, .. } => {
                let (status, response) = netsy_fakestore::signed::get(server.address(), BUCKET, key)?;
                let (_, body) = response.split_once("\r\n\r\n").filter(|_| status == 200)?;
                // The body may be chunked.
                Some(body.get(body.find('{')?..=body.rfind('}')?)?.as_bytes().to_vec())
            }
        }
    }
}
