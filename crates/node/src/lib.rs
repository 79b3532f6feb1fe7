//! A running node: it drives the protocol, owns the tasks and threads, and answers what the server asks.
//!
//! Not here: etcd's messages and texts beyond what the state machine itself speaks (`netsy-server`), SQL
//! (`netsy-localdb`), object keys (`netsy-objects`).
//!
//! Start reading at [`Node`]; the way of a write is `writer`, `publisher`, `uploader`.

mod admission;
mod archive;
mod auth;
mod background;
mod chronicle;
mod clock;
mod compactions;
mod config;
mod disk;
mod driver;
mod error;
pub mod export;
mod fail_stop;
pub mod failpoint;
mod faults;
mod feature_level;
pub mod figures;
mod follower;
mod former_vote;
mod gather;
mod history;
mod integrity;
mod load;
mod load_log;
mod local_queue;
mod log_thread;
mod manifest_store;
pub mod membership;
pub mod metrics;
mod net;
mod node;
pub mod open_files;
mod operator;
mod overview;
mod primary;
mod publisher;
mod quota;
mod read_again;
mod read_wait;
mod reads;
mod recover;
mod register;
mod report_files;
mod reports;
mod requests;
mod response_budget;
mod revision_bump;
mod roles;
mod shared;
mod silence;
mod snapshotter;
mod start;
mod stop;
mod store_calls;
mod streams;
#[cfg(test)]
mod test_nodes;
pub mod trace;
mod uploader;
pub mod watch;
mod window;
mod wire;
mod write_time;
mod writer;

pub use archive::ArchiveStatus;
pub use chronicle::{ElectionSeen, SnapshotSeen};
pub use config::NodeConfig;
pub use error::{NodeError, Unavailable};
pub use integrity::IntegrityStatus;
pub use manifest_store::ManifestStoreError;
pub use metrics::Metrics;
pub use net::{Forwarded, PeerListen};
pub use node::{Ended, Identity, Node, REQUEST_TIMEOUT, WAITING_BYTES_MAX};
pub use operator::{ClusterView, LogEnd, NodeView, RecoveredView};
pub use overview::{BucketView, KnownBy, Overview, Progress, Restorable};
pub use reads::{KEYS_PER_STEP, RangePages};
pub use recover::RecoveryPlan;
pub use requests::{HashKvResult, LeaseInfo, MemberInfo, NodeStatus};
pub use response_budget::{Reservation, ResponseBudget};
pub use start::{Opened, StartError};
pub use writer::Written;
