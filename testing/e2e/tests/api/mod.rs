//! End-to-end tests of a single server.
//!
//! `NETSY_E2E_SERVER=etcd` runs them against real etcd, which verifies their expectations.

mod authority;
mod check;
mod errors;
mod etcdctl;
mod gateway;
mod hostile;
mod http;
mod kv_semantics;
mod lease;
mod limits;
pub(crate) mod locks;
mod memory_limit;
mod other_semantics;
mod release_archive;
mod restart;
mod settings;
mod signals;
mod watch;
mod watch_semantics;
