//! Starts and controls real netsy and etcd processes for tests. It owns ports, node configuration, certificates,
//! process control, readiness and the object store.
//!
//! It uses none of netsy's code except the wire messages, so that a test cannot share a bug with the server.
//!
//! Start at [`Server`] and [`Cluster`]. The `netsy-harness` binary offers [`Cluster`] to other languages.

mod certificates;
pub mod client;
mod cluster;
mod directory;
mod holds;
pub mod http;
pub mod net;
pub mod ops;

mod process;
pub mod proxy;
pub mod random;
pub mod record;
pub mod server;
mod shim;
mod store;
mod template;
pub mod wait;
pub mod watch;

pub use certificates::Certificates;
pub use client::Client;
pub use cluster::{Cluster, CommandLine, Spec, name};
pub use directory::Directory;
pub use netsy_fakestore::ports;
pub use process::Process;
pub use server::{Kind, NodeView, Options, Server};
pub use shim::{Shim, ShimControl};
pub use store::{Store, StoreKind};
pub use watch::WatchStream;
