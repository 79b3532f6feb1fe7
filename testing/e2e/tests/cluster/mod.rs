//! Clusters of real processes, and what operators do with them.

mod all_clear;
mod archive;
mod auth;
mod backup;
mod bootstrap;
mod capacity;
mod corruption;
mod damaged_database;
mod dev;
mod encryption;
mod etcd_import;
mod etcd_mode;
mod etcd_snapshot;
mod forwarding;
mod growth;
mod incomplete;
mod logs;
mod metrics;
mod operator;
mod quotas;
mod recover;
mod renamed;
mod status;
mod tls;
mod traces;
mod watch;
