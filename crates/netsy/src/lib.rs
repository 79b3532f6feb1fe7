//! Runs a netsy node inside a Rust program, and calls it without a socket.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let directory = tempfile::tempdir()?;
//! # let bucket = directory.path().join("bucket");
//! # let data_dir = directory.path().join("data");
//! let config = format!(r#"{{ "cluster_id": "app", "storage": {{ "provider": "file", "path": {bucket:?} }} }}"#);
//! let node = netsy::Builder::new(&config, "a", data_dir)?.start().await?;
//! node.client().put("greeting", "hello").await?;
//! assert_eq!(node.client().get("greeting").await?.as_deref(), Some(&b"hello"[..]));
//! node.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Builder`] starts a node, and [`Client`] has the operations. docs/embedding.md is the guide.

// Shared with the binary; not part of the API.
#[doc(hidden)]
pub mod config;
mod embed;
#[doc(hidden)]
pub mod input;
#[doc(hidden)]
pub mod launch;
#[doc(hidden)]
pub mod version;

pub use embed::{Builder, Embedded, Error};
/// etcd's request and response messages.
pub use netsy_api::etcdserverpb as pb;
/// Key-value pairs and watch events.
pub use netsy_api::mvccpb;
pub use netsy_net::tls::TlsFiles;
pub use netsy_service::request::Request;
pub use netsy_service::status::{Code, Status};
pub use netsy_service::{Client, Watch};
