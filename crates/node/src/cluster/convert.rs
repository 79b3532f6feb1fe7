//! Conversions between the bucket's objects and the engine's types.

use crate::error::StartError;
use netsy_objects::manifest as stored;
use netsy_protocol::config::RegisteredNode;
use netsy_protocol::delegation::Elections;
use netsy_protocol::event::StoreResult;
use netsy_protocol::manifest::{Manifest, ProcessId, Recovered};
use netsy_protocol::quorum::Voter;

/// Converts an error to the engine's result type.
pub(crate) fn failed_call(error: StartError) -> StoreResult {
    let retryable = error.storage_is_out() || matches!(error, StartError::Random(_));
    if retryable {
        tracing::debug!(%error, "an object storage request got no response");
        StoreResult::Unknown
    } else {
        StoreResult::Refused(error.to_string())
    }
}

/// Converts a registration to the engine's type.
pub(crate) fn registered(r: &stored::Registration) -> RegisteredNode {
    RegisteredNode {
        node_id: r.node_id.clone(),
        incarnation: r.incarnation,
        stopped: r.stopped,
        address: r.peer_urls.first().cloned().unwrap_or_default(),
    }
}

fn process(p: &stored::PrimaryId) -> ProcessId {
    ProcessId { node_id: p.node_id.clone(), incarnation: p.incarnation, session: p.session }
}

fn primary(p: &ProcessId) -> stored::PrimaryId {
    stored::PrimaryId { node_id: p.node_id.clone(), incarnation: p.incarnation, session: p.session }
}

pub(crate) fn elections_of(manifest: &stored::ClusterManifest) -> Elections {
    if manifest.voters_elect() { Elections::Voters } else { Elections::Bucket }
}

/// Converts a stored manifest to the engine's type.
pub(crate) fn from_stored(m: &stored::ClusterManifest) -> Manifest {
    Manifest {
        cluster_id: m.cluster_id.clone(),
        term: m.term,
        primary: process(&m.primary),
        previous: m.previous.as_ref().map(process),
        released: m.released,
        voters: m.voters.iter().map(|v| Voter { node_id: v.node_id.clone(), incarnation: v.incarnation }).collect(),
        // The manifest's validation rejects an out-of-range value.
        quorum: i32::try_from(m.quorum).unwrap_or(i32::MAX),
        copies_min: m.copies_min as usize,
        read_lease: m.read_lease_ms,
        config_version: m.config_version,
        nonce: m.nonce,
        members: m.members.iter().map(|(node, id)| (node.clone(), id.0)).collect(),
        recovered: m.recovered.map(|r| Recovered { term: r.term, index: r.index }),
        kept: m.kept.as_ref().map(|v| Voter { node_id: v.node_id.clone(), incarnation: v.incarnation }),
    }
}

pub(crate) fn to_stored(m: &Manifest, extra: stored::Extra) -> stored::ClusterManifest {
    stored::ClusterManifest {
        schema_version: stored::SCHEMA_VERSION,
        cluster_id: m.cluster_id.clone(),
        term: m.term,
        primary: primary(&m.primary),
        previous: m.previous.as_ref().map(primary),
        released: m.released,
        voters: m
            .voters
            .iter()
            .map(|v| stored::VoterId { node_id: v.node_id.clone(), incarnation: v.incarnation })
            .collect(),
        quorum: i64::from(m.quorum),
        copies_min: u32::try_from(m.copies_min).unwrap_or(u32::MAX),
        read_lease_ms: m.read_lease,
        config_version: m.config_version,
        nonce: m.nonce,
        members: m.members.iter().map(|(node, id)| (node.clone(), stored::MemberId(*id))).collect(),
        recovered: m.recovered.map(|r| stored::Recovered { term: r.term, index: r.index }),
        kept: m.kept.as_ref().map(|v| stored::VoterId { node_id: v.node_id.clone(), incarnation: v.incarnation }),
        extra,
    }
}
