//! Orders the registrations of a node, and writes again those that the bucket has lost (R27).

use super::Registry;
use super::manifest_store::{ManifestStore, Swapped};
use super::member_list::impose;
use super::peers::PeerLinks;
use crate::error::StartError;
use crate::host::random::nonce;
use netsy_api::ids::{Incarnation, NodeId};
use netsy_objects::manifest::{ClusterManifest, Registration};
use netsy_runtime::simulation::is_mutant;

/// Whether `stored` is from before `known`: an earlier start of its database, or a database that it replaced. Two new
/// databases that register at once can replace each other, and then the stored one wins.
pub(super) fn is_outdated(stored: &Registration, known: &Registration) -> bool {
    stored.incarnation == known.incarnation && stored.boot < known.boot
        || known.has_replaced(stored) && !stored.has_replaced(known)
}

/// R24: whether `database` holds the vote of `node`. No registration then takes that name from it.
pub(crate) fn keeps_name(manifest: &ClusterManifest, node: &NodeId, database: Incarnation) -> bool {
    manifest.voters.iter().chain(&manifest.kept).any(|voter| voter.node_id == *node && voter.incarnation == database)
        && !is_mutant("RegistrationUnseatsVoter")
}

/// Adds to a listing those of `known` of which it has nothing, or something earlier. Returns whether there were any.
pub(crate) fn add_lacking(found: &mut Vec<Registration>, known: impl IntoIterator<Item = Registration>) -> bool {
    let mut has_lost = false;
    for known in known {
        if found.iter().find(|r| r.node_id == known.node_id).is_none_or(|listed| is_outdated(listed, &known)) {
            found.retain(|r| r.node_id != known.node_id);
            found.push(known);
            has_lost = true;
        }
    }
    found.sort_by(|one, other| one.node_id.cmp(&other.node_id));
    has_lost
}

/// Where the voters elect, adds to a listing what it has lost and the member list may not have yet.
///
/// A node that is not in use may have been removed and forgotten, so it is kept only if this node's own is gone too.
pub(crate) fn keep(registry: &Registry, peers: &PeerLinks, found: &mut Vec<Registration>) {
    let Some(manifest) = registry.store.known().and(registry.store.newest()) else { return };
    let is_listed = |node: &NodeId| found.iter().any(|r| r.node_id == *node);
    let is_kept = |known: &&Registration| {
        is_listed(&known.node_id)
            || !is_listed(&registry.me.node_id)
            || manifest.voters.iter().any(|voter| voter.incarnation == known.incarnation)
            || peers.connected().iter().any(|remote| remote.incarnation == known.incarnation)
    };
    let kept: Vec<_> = registry.registrations().iter().filter(is_kept).cloned().collect();
    add_lacking(found, kept);
}

/// Writes `known` to `store` if that has nothing of the node, or something earlier. If `known` `is_decided` by the cluster,
/// any other registration gets its role and URLs. Returns whether it wrote.
pub(crate) async fn publish(store: &ManifestStore, known: &Registration, is_decided: bool) -> Result<bool, StartError> {
    loop {
        let (stored, version) = store.registration(&known.node_id).await?.unzip();
        let mut wanted = stored.as_ref().filter(|stored| !is_outdated(stored, known)).unwrap_or(known).clone();
        if is_decided {
            impose(known, &mut wanted);
        } else if known.is_removed() || stored.as_ref().is_some_and(Registration::is_removed) {
            return Ok(false);
        }
        if stored.as_ref() == Some(&wanted) {
            return Ok(false);
        }
        wanted.nonce = nonce()?;
        if let Swapped::Won(_) = store.swap_registration(version.as_ref(), &wanted).await? {
            return Ok(true);
        }
    }
}

/// Publishes the known registrations of the nodes for which `select` returns whether they are decided.
pub(crate) async fn repair(
    registry: &Registry,
    store: &ManifestStore,
    select: impl Fn(&Registration) -> Option<bool>,
) -> Result<(), StartError> {
    let nodes: Vec<_> = registry.registrations().iter().map(|r| r.node_id.clone()).collect();
    for node in nodes {
        // Looked up late, because the list may have changed during the previous write.
        let Some(known) = registry.registration(&node) else { continue };
        if let Some(is_decided) = select(&known)
            && publish(store, &known, is_decided).await?
        {
            tracing::warn!(event = "registration_restored", %node, "a registration was lost; wrote it again");
        }
    }
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use netsy_api::ids::Nonce;
    use netsy_objects::member::Membership;

    pub(in crate::cluster) fn registration(incarnation: u128, boot: u64) -> Registration {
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
        registry.set_registrations(vec![registration(1, 5)], true);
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
        let outdated = all.iter().filter(|stored| is_outdated(stored, &all[18]));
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

    #[tokio::test]
    async fn publishing_replaces_no_later_start_and_only_the_cluster_changes_a_role() {
        let directory = tempfile::tempdir().expect("a directory");
        let store = ManifestStore::new(crate::test_nodes::buckets(directory.path()).await.control);
        let with_role = |mut registration: Registration, learner| {
            registration.set_membership(&Membership { learner, ..Membership::default() });
            registration
        };
        let known = with_role(registration(1, 5), false);
        let cases = [
            (None, (1, 5)),
            (Some((1, 4)), (1, 5)),
            (Some((1, 5)), (1, 5)),
            (Some((1, 6)), (1, 6)),
            (Some((2, 1)), (2, 1)),
        ];
        for ((before, after), is_decided) in cases.into_iter().flat_map(|case| [(case, false), (case, true)]) {
            store.delete_registrations(std::slice::from_ref(&known.node_id)).await.expect("deleted");
            if let Some((incarnation, boot)) = before {
                store
                    .swap_registration(None, &with_role(registration(incarnation, boot), true))
                    .await
                    .expect("written");
            }
            publish(&store, &known, is_decided).await.expect("published");
            let (stored, _) = store.registration(&known.node_id).await.expect("read").expect("stored");
            assert_eq!((stored.incarnation.0, stored.boot), after);
            assert_eq!(stored.membership().map(|m| m.learner), Some(before == Some(after) && !is_decided));
            assert!(!publish(&store, &known, is_decided).await.expect("published"), "it is idempotent");
        }
    }
}
