//! What a node does with the two buckets of a move (R31), apart from filling the new one, which is a refill.

use crate::cluster::manifest::fetched::Fetched;
use crate::cluster::manifest::guard::Mismatch;
use crate::cluster::manifest::store::{ManifestStore, Swapped};
use crate::error::StartError;
use crate::handle::Components;
use crate::host::random::nonce;
use netsy_api::destination::Destination;
use netsy_api::ids::Nonce;
use netsy_bucket::control::manifest::ClusterManifest;
use netsy_mutants::{Mutant, is_mutant};

/// The claim that a bucket holds, or was filled under.
pub(super) fn claim_of(fetched: &Fetched<ClusterManifest>) -> Option<Nonce> {
    match fetched {
        Fetched::Claimed(claim, _) => Some(claim.claim),
        _ => Some(fetched.intact()?.moved_here()?.claim),
    }
}

/// Where the cluster has moved since this node last read a manifest.
pub(crate) fn left_for(store: &ManifestStore) -> Option<Destination> {
    if is_mutant(Mutant::OldBucketRefilled) {
        return None;
    }

    let moves = store.newest()?.moves();
    store.guard.destination().filter(|destination| destination.number > moves)
}

/// R31: a Primary fills a claimed bucket only if that is the destination of a move that is complete in its own term.
pub(super) fn destination_to_fill(node: &Components, claimed: &Fetched<ClusterManifest>) -> Option<Destination> {
    let claim = claim_of(claimed)?;
    if is_mutant(Mutant::AnyClaimFilled) {
        return Some(Destination { number: 1, claim, url: String::new() });
    }
    node.driver.announce_completed_move().filter(|destination| destination.claim == claim)
}

/// After a complete move, records the destination in the old `bucket`, whose manifest was `fetched`. The mark is for
/// processes that have no record: new nodes, and backup jobs. Any node may write it, because the Primary may have
/// the new settings.
pub(super) async fn mark_old_bucket(
    node: &Components,
    bucket: &ManifestStore,
    fetched: &Fetched<ClusterManifest>,
) -> Result<(), StartError> {
    let Some(destination) = node.registry.moves.complete() else { return Ok(()) };
    let Some(stored) = fetched.intact() else { return Ok(()) };

    // A deposed Primary may hold its successor's move, while its own led to this very bucket.
    let last_known = stored.moves().max(Destination::moves(stored.moved_to().as_ref()));
    if destination.number <= last_known {
        return Ok(());
    }

    let mut marked = ClusterManifest { config_version: stored.config_version + 1, nonce: nonce()?, ..stored.clone() };
    marked.set_moved_to(&destination);
    if let Swapped::Won(_) = bucket.swap(fetched.version(), &marked).await? {
        tracing::info!(event = "old_bucket_marked", "the old bucket now records where the cluster has moved");
        let mismatch = Mismatch::Moved { url: destination.url, is_marked: true };
        node.registry.store.guard.set_mismatch(Some(mismatch), &bucket.describe());
    }
    Ok(())
}

/// Records a pending move in the manifest when the last Primary stops. Once the nodes have restarted with the new settings, no
/// member may be left to mark this bucket.
pub(crate) async fn mark_stop(node: &Components) -> Result<(), StartError> {
    let store = &node.registry.store;
    let Some(destination) = node.registry.pending_move() else { return Ok(()) };
    let has_successor = node.driver.role().leader().is_some_and(|leader| leader != node.registry.me.node_id);
    if has_successor {
        return Ok(());
    }

    let Some((stored, version)) = store.read_versioned().await? else { return Ok(()) };
    if stored.primary.session == node.registry.me.session {
        let mut marked = ClusterManifest { config_version: stored.config_version + 1, nonce: nonce()?, ..stored };
        marked.set_stopped_to_move(&destination);
        store.swap(Some(&version), &marked).await?;
    }
    Ok(())
}
