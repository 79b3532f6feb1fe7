//! The tests of the storage providers.

mod calls;
mod common;
mod conformance;
mod credentials;
mod fault_bucket;
mod file_provider;
mod not_found;
mod power_loss;
mod probe;
mod real_servers;
mod resolving;
mod slow_link;
mod throttling;
#[path = "../../../testing/timing.rs"]
mod timing;
