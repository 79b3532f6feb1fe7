//! The rehearsal of a start: takes its steps from the settings as they are now, and changes nothing.
//!
//! Open files, loaded certificates and established connections hide what a start needs, so no health signal can replace this.
//! `netsy config check` and `netsy server --check` rehearse outside a node. A running node rehearses its own restart
//! ([`task`]), and then also knows which database, bucket and peers that start must find.

mod addresses;
mod bucket;
mod files;
mod next_start;
mod peers;
pub(super) mod task;

pub use next_start::{NextStart, SettingsReader, Side, StartSettings};
pub(crate) use peers::dial_back;

use crate::handle::Node;
use crate::telemetry::rehearsals::{Depth, Step};
use netsy_objects::Buckets;
use netsy_objects::probe::AccessCheck;
use std::fmt::Display;

/// Why a step of the start would fail.
#[derive(Clone, Debug)]
pub struct RehearsalFailure {
    pub step: Step,
    pub error: String,
    /// The error may quote a file, so the status, which needs no credentials, must not show it.
    is_private: bool,
    /// Otherwise the node would come back, but could not do all of its work.
    blocks_restart: bool,
}

impl RehearsalFailure {
    fn new(step: Step, error: impl Display) -> Self {
        Self { step, error: error.to_string(), is_private: false, blocks_restart: true }
    }

    fn private(step: Step, error: impl Display) -> Self {
        Self { is_private: true, ..Self::new(step, error) }
    }
}

/// A running node that rehearses its restart.
struct Running {
    node: Node,
    /// What the node started with.
    started: NextStart,
    /// They bypass the gate that blocks the node's own requests.
    buckets: Buckets,
    /// `NETSY_PEERS`.
    peer_list: Vec<String>,
    access: AccessCheck,
    urls: addresses::History,
}

/// Rehearses the `next` start outside a node. Returns the first obstacle of each step.
pub async fn rehearse(next: &NextStart, depth: Depth) -> Vec<RehearsalFailure> {
    take_steps(next, depth, None).await
}

async fn take_steps(next: &NextStart, depth: Depth, running: Option<&Running>) -> Vec<RehearsalFailure> {
    // This comes first, because it reloads the certificates with which the new connections are made.
    let mut outcomes = vec![files::check_certificates(next).await];

    if depth >= Depth::Machine {
        let bucket = async { if depth == Depth::Bucket { bucket::check(next, running).await } else { Ok(()) } };
        let peers = async {
            if let Some(Running { node, peer_list, .. }) = running {
                peers::check(node, next.changed_peer_tls.as_ref(), peer_list).await;
            }
        };
        let (identity, data_directory, addresses, bucket, ()) = tokio::join!(
            next_start::check_identity(next, running),
            files::check_data_directory(next, running),
            addresses::check(next, running),
            bucket,
            peers
        );
        outcomes.extend([identity, data_directory, addresses, bucket]);
    }
    outcomes.into_iter().filter_map(Result::err).collect()
}
