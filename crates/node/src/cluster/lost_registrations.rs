//! Where the voters elect, the members outlive their registrations: nodes keep those that the bucket has lost, and write
//! them again (R19).

use super::Registry;
use super::manifest_store::ManifestStore;
use super::peers::PeerLinks;
use crate::error::StartError;
use netsy_api::ids::{Incarnation, NodeId};
use netsy_objects::manifest::{ClusterManifest, Registration};
use netsy_runtime::simulation::is_mutant;

/// The database with which `node` runs, or else votes.
fn database_in_use(registry: &Registry, peers: &PeerLinks, node: &NodeId) -> Option<Incarnation> {
    let own = (*node == registry.me.node_id).then_some(registry.me.incarnation);
    let connected = || peers.connected().iter().find(|to| to.node_id == *node).map(|to| to.incarnation);
    let voting = || registry.manifest()?.voters.iter().find(|voter| voter.node_id == *node).map(|v| v.incarnation);
    own.or_else(connected).or_else(voting)
}

/// R19: whether `stored` is from before `known`: an earlier start of its database, or a database that it replaced. Nothing
/// undoes a removal, so that is always the later one.
/// Two new databases that register at once can replace each other, and then the stored one wins.
pub(super) fn is_outdated(stored: &Registration, known: &Registration) -> bool {
    if stored.is_removed() != known.is_removed() {
        return known.is_removed();
    }
    stored.incarnation == known.incarnation && stored.boot < known.boot
        || known.has_replaced(stored) && !stored.has_replaced(known)
}

/// R24: whether `database` holds the vote of `node`. No registration then takes that name from it.
pub(crate) fn keeps_name(manifest: &ClusterManifest, node: &NodeId, database: Incarnation) -> bool {
    manifest.voters.iter().chain(&manifest.kept).any(|voter| voter.node_id == *node && voter.incarnation == database)
        && !is_mutant("RegistrationUnseatsVoter")
}

/// Whether a rollback has brought back `stored` in place of a registration that this node keeps.
pub(crate) fn is_rolled_back(registry: &Registry, stored: &Registration) -> bool {
    let is_later = |known: &Registration| known.node_id == stored.node_id && is_outdated(stored, known);
    registry.store.known().is_some() && registry.registrations().iter().any(is_later)
}

/// Whether a listing has nothing of that node, or only something earlier.
fn lacks(found: &[Registration], known: &Registration) -> bool {
    let listed = found.iter().find(|r| r.node_id == known.node_id);
    listed.is_none_or(|listed| is_outdated(listed, known))
}

/// Adds to a listing those of `known` that it [`lacks`]. Returns whether there were any.
pub(crate) fn add_lacking(found: &mut Vec<Registration>, known: impl IntoIterator<Item = Registration>) -> bool {
    let mut has_lost = false;
    for known in known {
        if lacks(found, &known) {
            found.retain(|r| r.node_id != known.node_id);
            found.push(known);
            has_lost = true;
        }
    }
    found.sort_by(|one, other| one.node_id.cmp(&other.node_id));
    has_lost
}

/// Adds to a listing what it has lost. Returns whether there was anything.
///
/// A node that is not in use may have been removed and forgotten, so it is kept only if this node's own is gone too.
pub(crate) fn keep(registry: &Registry, peers: &PeerLinks, found: &mut Vec<Registration>) -> bool {
    if registry.store.known().is_none() {
        return false;
    }
    let is_listed = |node: &NodeId| found.iter().any(|r| r.node_id == *node);
    let is_kept = |known: &&Registration| {
        is_listed(&known.node_id)
            || !is_listed(&registry.me.node_id)
            || database_in_use(registry, peers, &known.node_id) == Some(known.incarnation)
    };
    let kept: Vec<_> = registry.registrations().iter().filter(is_kept).cloned().collect();
    add_lacking(found, kept)
}

/// Whether `known` is to replace `stored`. After a mismatch, the bucket's other differences are from the past too.
fn is_newer(known: &Registration, stored: Option<&Registration>, in_use: Option<Incarnation>, is_refill: bool) -> bool {
    match stored {
        _ if in_use.is_some_and(|database| database != known.incarnation) => false,
        None => is_refill || !known.is_removed(),
        Some(stored) if is_outdated(stored, known) => true,
        Some(stored) if stored.incarnation != known.incarnation => is_refill && in_use.is_some(),
        Some(stored) if stored.boot != known.boot => false,
        Some(stored) => is_refill && (stored.membership(), &stored.peer_urls) != (known.membership(), &known.peer_urls),
    }
}

/// Writes to `store` the registrations that it has lost: all of them, or `only` one node's.
pub(crate) async fn restore(
    registry: &Registry,
    peers: &PeerLinks,
    store: &ManifestStore,
    only: Option<&NodeId>,
    is_refill: bool,
) -> Result<(), StartError> {
    for known in registry.registrations().iter().filter(|r| only.is_none_or(|node| r.node_id == *node)) {
        let stored = store.registration(&known.node_id).await?;
        let in_use = database_in_use(registry, peers, &known.node_id);
        if is_newer(known, stored.as_ref().map(|(stored, _)| stored), in_use, is_refill) {
            // If the swap is lost, the node itself has written a current one.
            store.swap_registration(stored.as_ref().map(|(_, version)| version), known).await?;
            tracing::warn!(event = "registration_restored", node = %known.node_id, "a registration was lost; wrote it again");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_api::ids::Nonce;

    fn registration(incarnation: u128, boot: u64) -> Registration {
        Registration {
            schema_version: netsy_objects::manifest::SCHEMA_VERSION,
            cluster_id: "c".into(),
            node_id: NodeId::new("n").expect("valid"),
            incarnation: Incarnation(incarnation),
            boot,
            stopped: false,
            client_urls: vec![],
            peer_urls: vec![],
            version: String::new(),
            nonce: Nonce(1),
            extra: Default::default(),
        }
    }

    #[tokio::test]
    async fn a_start_that_no_listing_has_shown_outlives_its_registration() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = crate::test_nodes::alone(directory.path(), |_| ()).await;
        node.finish().await;
        let registry = &node.0.registry;
        registry.set_registrations(vec![registration(1, 5)]);
        for (started, known) in [((1, 4), (1, 5)), ((1, 6), (1, 6)), ((2, 1), (2, 1))] {
            registry.observe_start(registration(started.0, started.1));
            assert_eq!(*registry.registrations(), [registration(known.0, known.1)]);
        }
    }

    #[test]
    fn a_registration_outdates_the_last_sixteen_databases_and_no_later_one() {
        let mut all = vec![registration(0, 1)];
        for incarnation in 1..20 {
            let mut next = registration(incarnation, 1);
            next.set_replaced(all.last().expect("one"), &[]);
            all.push(next);
        }
        let outdated = all.iter().filter(|stored| is_newer(&all[18], Some(stored), None, false));
        assert_eq!(outdated.map(|stored| stored.incarnation.0).collect::<Vec<_>>(), (2..18).collect::<Vec<_>>());
        let mut retried = all[17].clone();
        retried.set_replaced(&all[18], &[]);
        assert!(!is_outdated(&retried, &all[18]), "both would keep running");
    }

    #[test]
    fn a_registration_carries_the_boot_counters_of_the_databases_that_it_replaced() {
        let (first, mut second, mut third) = (registration(1, 7), registration(2, 1), registration(3, 2));
        second.set_replaced(&first, &[]);
        third.set_replaced(&second, &[]);
        let counters = |of: &Registration| [1, 2, 3, 4].map(|database| of.boot_of(Incarnation(database)));
        assert_eq!(counters(&third), [Some(7), Some(1), Some(2), None]);
        let mut returned = Registration { extra: third.extra.clone(), ..registration(1, 8) };
        returned.set_replaced(&third, &[]);
        assert_eq!(counters(&returned), [Some(8), Some(1), Some(2), None]);
        // An older release names the database that it replaces, but keeps no counter for it.
        let mut older = Registration { extra: returned.extra.clone(), ..registration(4, 1) };
        older.extra.insert("replaced".to_owned(), serde_json::json!([Incarnation(1)]));
        assert_eq!(older.boot_of(Incarnation(1)), Some(u64::MAX));
    }

    #[test]
    fn a_registration_never_replaces_a_later_one() {
        let (known, running, other) = (registration(1, 5), Some(Incarnation(1)), Some(Incarnation(2)));
        for is_refill in [false, true] {
            assert!(is_newer(&known, None, None, is_refill));
            assert!(is_newer(&known, Some(&registration(1, 4)), running, is_refill));
            assert!(!is_newer(&known, Some(&registration(1, 5)), running, is_refill));
            assert!(!is_newer(&known, Some(&registration(1, 6)), running, is_refill));
            assert!(!is_newer(&known, None, other, is_refill), "the node has another database by now");
            assert!(!is_newer(&known, Some(&registration(2, 1)), None, is_refill), "nothing shows which is later");
            // Outside a refill, that is a replacement which has not connected yet.
            assert_eq!(is_newer(&known, Some(&registration(2, 1)), running, is_refill), is_refill);
        }
    }
}
