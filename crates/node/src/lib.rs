//! A running node: drives the protocol engine, owns the tasks and threads, and executes requests.
//!
//! Each module imports only those in its row or above it in this table; `tests/layers.rs` checks that.
//!
//! | module | responsibility |
//! |---|---|
//! | `config` | Settings |
//! | `error` | Errors |
//! | `refusal` | Why a process may not start |
//! | `fair_queue` | Fair turns for writes and for memory |
//! | `host` | Tasks, clocks, randomness and shutdown signals |
//! | `telemetry` | Metrics, traces, conditions and the bucket's health |
//! | `log` | The local log's progress and its readers |
//! | `cluster` | The manifest, registrations and peer connections |
//! | `apply` | The applied state, and applying entries on a replica |
//! | `write` | The log thread, group commit and the Primary's per-term buffers |
//! | `replication` | Replication streams |
//! | `object_log` | Uploads to the object log, and loading from it |
//! | `driver` | Sole owner of the engine and the role; executes the engine's commands |
//! | `latency` | The voters' latencies, and moving leadership to the fastest |
//! | `read` | Reads and the response budget |
//! | `propose` | Admits a write and waits for its commit |
//! | `lease` | Lease grants, renewals and expiry |
//! | `compaction` | Automatic compaction and row deletion |
//! | `integrity` | Scrubs and state digests |
//! | `upkeep` | Snapshots, garbage collection, bucket checks and repair |
//! | `handle`, `membership`, `status` | [`Node`]'s methods: for clients; for changes of the members; for the status and its verdicts |
//! | `refill` | Refilling a bucket, and moving to another |
//! | `lifecycle` | Startup and its rehearsal, wiring, incoming peer traffic and shutdown |
//!
//! A component above `driver` reports to it through a trait of its own, such as `write::LogEvents`.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod apply;
mod cluster;
mod compaction;
mod config;
mod driver;
mod error;
pub mod fair_queue;
mod handle;
mod host;
mod integrity;
mod latency;
mod lease;
mod lifecycle;
mod log;
pub mod membership;
mod object_log;
mod propose;
mod read;
mod refill;
mod refusal;
mod replication;
mod status;
mod telemetry;
#[cfg(test)]
mod test_nodes;
mod upkeep;
mod write;

pub use apply::usage::UsageError;
pub use cluster::identity::Identity;
pub use cluster::manifest::cache::ClusterCache;
pub use config::{NodeConfig, REQUEST_TIMEOUT};
pub use error::{Ended, ManifestStoreError, NodeError, StartError, StopError, Unavailable};
pub use handle::forward::Forwarded;
pub use handle::maintenance::HashKvResult;
pub use handle::{Node, export};
pub use host::{failpoint, open_files};
pub use integrity::IntegrityStatus;
pub use lease::LeaseInfo;
pub use lifecycle::peers::handler::PeerEndpoint;
pub use lifecycle::settings::NodeSettings;
pub use lifecycle::start::Opened;
pub use lifecycle::start::database::has_joined;
pub use lifecycle::start::etcd_restore::{check_replaceable, refusal_if_running};
pub use lifecycle::start::wait_for_bucket;
pub use lifecycle::stop::close::Exit;
pub use membership::members::MemberInfo;
pub use membership::operator::{ClusterView, LogEnd, NodeView, RecoveredView};
pub use membership::recover::RecoveryPlan;
pub use read::KEYS_PER_STEP;
pub use read::budget::{Reservation, ResponseBudget};
pub use read::pages::RangePages;
pub use read::unloaded::{RangeRead, Unloaded};
pub use status::{BucketTestError, NodeStatus, report, stats};
pub use telemetry::metrics::Metrics;
pub use telemetry::{metrics, trace};
pub use upkeep::check::{BucketStatus, INTERVAL_MAX as BUCKET_CHECK_INTERVAL_MAX};
pub use write::proposal::Written;

pub use {
    cluster::manifest::name::{DEFAULT_CLUSTER_NAME, accepts_name, restore_accepts_name},
    cluster::peers::token_keys::{TokenKey, TokenKeys},
    error::{ChangeError, RequestError},
    host::observation::Observation,
    lifecycle::prepare::{
        EtcdFiles, NextStart, Prepared, Quotas, Side, StepFailure, check_log_file, check_start, prepare,
    },
    lifecycle::rehearsal::{SettingsReader, StartSettings},
    lifecycle::start::ask_members::ask_members,
    membership::recover::RECOVERY_WARNING,
    netsy_mvcc::PrefixQuota,
    netsy_protocol::delegation::Elections,
    read::budget::SHORT_BYTES_MAX,
    refill::bucket_move::MoveView,
    refusal::{Refusal, StartFailure},
    status::health::NodeHealth,
    telemetry::{conditions::Condition, probes::Probed, rehearsals::Depth},
    upkeep::verdict::{Restorability, RestoreState},
};
