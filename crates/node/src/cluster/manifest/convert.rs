//! Conversions between the bucket's objects and the engine's types.

use crate::error::StartError;
use netsy_bucket::control::manifest as stored;
use netsy_objects::layout::MemberId;
use netsy_protocol::config::RegisteredNode;
use netsy_protocol::delegation::Elections;
use netsy_protocol::event::BucketResult;
use netsy_protocol::manifest::Manifest;

/// Converts an error to the engine's result type. A storage outage or a failure to draw a random nonce is transient, so it
/// becomes an unknown outcome, which the engine retries.
pub(crate) fn failed_call(error: StartError) -> BucketResult {
    let retryable = error.bucket_is_out() || matches!(error, StartError::Random(_));
    if retryable {
        tracing::debug!(%error, "an object storage request got no response");
        BucketResult::Unknown
    } else {
        BucketResult::Refused(error.to_string())
    }
}

/// Converts a registration to the engine's type.
pub(crate) fn registered(registration: &stored::Registration) -> RegisteredNode {
    RegisteredNode {
        node_id: registration.node_id.clone(),
        incarnation: registration.incarnation,
        stopped: registration.stopped,
        address: registration.peer_urls.first().cloned().unwrap_or_default(),
    }
}

pub(crate) fn elections_of(manifest: &stored::ClusterManifest) -> Elections {
    if manifest.voters_elect() { Elections::Voters } else { Elections::Bucket }
}

/// Converts a stored manifest to the engine's type.
pub(crate) fn from_stored(manifest: &stored::ClusterManifest) -> Manifest {
    Manifest {
        cluster_id: manifest.cluster_id.clone(),
        term: manifest.term,
        primary: manifest.primary.clone(),
        previous: manifest.previous.clone(),
        released: manifest.released,
        voters: manifest.voters.clone(),
        // The manifest's validation rejects an out-of-range value.
        quorum: i32::try_from(manifest.quorum).unwrap_or(i32::MAX),
        copies_min: manifest.copies_min as usize,
        read_lease: manifest.read_lease_ms,
        config_version: manifest.config_version,
        nonce: manifest.nonce,
        members: manifest.members.iter().map(|(node, id)| (node.clone(), id.0)).collect(),
        recovered: manifest.recovered,
        kept: manifest.kept.clone(),
    }
}

/// Converts the engine's manifest to the stored type. `extra` holds the fields that the engine does not know.
pub(crate) fn to_stored(manifest: &Manifest, extra: stored::Extra) -> stored::ClusterManifest {
    stored::ClusterManifest {
        schema_version: stored::SCHEMA_VERSION,
        cluster_id: manifest.cluster_id.clone(),
        term: manifest.term,
        primary: manifest.primary.clone(),
        previous: manifest.previous.clone(),
        released: manifest.released,
        voters: manifest.voters.clone(),
        quorum: i64::from(manifest.quorum),
        copies_min: u32::try_from(manifest.copies_min).unwrap_or(u32::MAX),
        read_lease_ms: manifest.read_lease,
        config_version: manifest.config_version,
        nonce: manifest.nonce,
        members: manifest.members.iter().map(|(node, id)| (node.clone(), MemberId(*id))).collect(),
        recovered: manifest.recovered,
        kept: manifest.kept.clone(),
        extra,
    }
}
