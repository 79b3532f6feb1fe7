//! Values that the unit tests share.

use crate::config::{Settings, Start, Stored};
use crate::manifest::{Manifest, ProcessId};
use crate::reconcile::{Run, Runs};
use netsy_api::ids::{Incarnation, LogIndex, NodeId, Nonce, Session, Term};
use std::collections::BTreeMap;

pub(crate) fn process(name: &str) -> ProcessId {
    ProcessId { node_id: NodeId::new(name).expect("valid"), incarnation: Incarnation(1), session: Session(1) }
}

pub(crate) fn run(term: u64, last_index: u64) -> Run {
    Run { term: Term(term), last_index: LogIndex(last_index) }
}

/// A log of these (term, last index) runs.
pub(crate) fn runs(list: &[(u64, u64)]) -> Runs {
    Runs::new(list.iter().map(|&(term, last_index)| run(term, last_index))).expect("rising")
}

/// A manifest of term 1, whose Primary is none of the voters.
pub(crate) fn manifest(voters: &[&str], quorum: i32) -> Manifest {
    Manifest {
        cluster_id: "c".into(),
        term: Term(1),
        primary: process("gone"),
        previous: None,
        released: None,
        voters: voters.iter().map(|name| process(name).voter()).collect(),
        quorum,
        copies_min: 2,
        read_lease: None,
        config_version: 1,
        nonce: Nonce(1),
        members: BTreeMap::new(),
        recovered: None,
        kept: None,
    }
}

/// The start of node `name` with an empty database.
pub(crate) fn start(name: &str) -> Start {
    Start {
        cluster_id: "c".into(),
        me: process(name),
        address: String::new(),
        settings: Settings::default(),
        stored: Stored { promised: Term(0), runs: Runs::default(), visible: LogIndex(0), led: None },
        seed: 1,
        nodes: vec![],
    }
}
