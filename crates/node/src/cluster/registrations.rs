//! Orders the registrations of a node, and writes again those that the bucket has lost (R27).

use super::Registry;
use super::authority::Authority;
use super::manifest_store::{ManifestStore, Swapped};
use super::member_list::impose;
use super::peers::PeerLinks;
use crate::error::StartError;
use crate::host::random::nonce;
use netsy_api::ids::{Incarnation, NodeId};
use netsy_objects::manifest::{ClusterManifest, Registration};
use netsy_runtime::simulation::is_mutant;

/// Whether `stored` is from before `known`: an earlier start of its database, or a database that it replaced and that has not
/// started since. Two new databases that register at once can replace each other, and then the stored one wins.
pub(crate) fn is_outdated(stored: &Registration, known: &Registration) -> bool {
    stored.incarnation == known.incarnation && stored.boot < known.boot
        || known.has_replaced(stored) && !stored.has_replaced(known) && !has_returned(stored, known)
}

/// R27: whether the database of `stored` has started again since `known` replaced it.
fn has_returned(stored: &Registration, known: &Registration) -> bool {
    known.boot_of(stored.incarnation).is_some_and(|last| stored.boot > last)
        && !is_mutant("ReturnedDatabaseStaysReplaced")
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
    let (Authority::Disks, Some(manifest)) = (registry.store.authority(), registry.store.newest()) else { return };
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

/// On what grounds a known registration is written. Each replaces one that is missing or [outdated](is_outdated).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// It announces a start, or reserves a name.
    Start,
    /// The cluster has decided it, so any other registration gets its role and URLs.
    Record,
    /// R24: only while its database holds the node's vote, and then it also replaces another database's.
    Vote,
}

/// What to write over `stored`, if anything.
fn replacement(stored: Option<&Registration>, known: &Registration, claim: Claim) -> Option<Registration> {
    // A later start of the voter's database means that a copy of it has run (R11).
    let must_yield =
        |other: &Registration| other.incarnation != known.incarnation && !other.outdates(known.incarnation, known.boot);
    let mut wanted = known.clone();
    match stored {
        Some(stored) if claim == Claim::Vote && must_yield(stored) => wanted.set_replaced(stored, &[]),
        Some(stored) if !is_outdated(stored, known) => wanted.clone_from(stored),
        _ => {}
    }
    if claim == Claim::Record {
        impose(known, &mut wanted);
    } else if known.is_removed() || stored.is_some_and(Registration::is_removed) {
        return None;
    }
    (stored != Some(&wanted)).then_some(wanted)
}

/// Writes `known` to `store`, as far as the `claim` allows. Returns whether it wrote.
pub(crate) async fn publish(store: &ManifestStore, known: &Registration, claim: Claim) -> Result<bool, StartError> {
    let holds_vote = |manifest: ClusterManifest| keeps_name(&manifest, &known.node_id, known.incarnation);
    loop {
        let (stored, version) = store.registration(&known.node_id).await?.unzip();
        let Some(wanted) = replacement(stored.as_ref(), known, claim) else { return Ok(false) };
        // Read last, because the other database may have been given the vote meanwhile.
        if claim == Claim::Vote && !store.read().await?.is_some_and(holds_vote) {
            return Ok(false);
        }
        if let Swapped::Won(_) =
            store.swap_registration(version.as_ref(), &Registration { nonce: nonce()?, ..wanted }).await?
        {
            return Ok(true);
        }
    }
}

/// Like [`publish`], for a registration that the bucket should have already.
pub(crate) async fn restore(store: &ManifestStore, known: &Registration, claim: Claim) -> Result<(), StartError> {
    if restores_registrations() && publish(store, known, claim).await? {
        tracing::warn!(event = "registration_restored", node = %known.node_id, "a registration was lost; wrote it again");
    }
    Ok(())
}

/// R27.
fn restores_registrations() -> bool {
    !is_mutant("LostRegistrationStays")
}

/// Restores each known registration for which `select` returns a claim.
pub(crate) async fn repair(
    registry: &Registry,
    store: &ManifestStore,
    select: impl Fn(&Registration) -> Option<Claim>,
) -> Result<(), StartError> {
    for node in registry.registrations().iter().map(|r| &r.node_id) {
        // Looked up late, because the list may have changed during the previous write.
        if let Some(known) = registry.registration(node)
            && let Some(claim) = select(&known)
        {
            restore(store, &known, claim).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::registration;
    use netsy_objects::member::Membership;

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

    /// The bucket had lost the candidate's registration, so the returning database does not name it.
    #[test]
    fn a_candidate_outdates_only_the_starts_that_preceded_it() {
        let mut candidate = registration(2, 1);
        candidate.set_replaced(&registration(1, 5), &[]);
        for (boot, newest) in [(4, 2), (5, 2), (6, 1)] {
            let mut listing = vec![registration(1, boot)];
            add_lacking(&mut listing, [candidate.clone()]);
            assert_eq!(listing.iter().map(|r| r.incarnation).collect::<Vec<_>>(), [Incarnation(newest)], "boot {boot}");
        }
    }

    #[test]
    fn a_registration_carries_the_boot_counters_of_the_databases_that_it_replaced() {
        let first = registration(1, 7);
        let mut second = registration(2, 1);
        let mut third = registration(3, 2);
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
        assert_eq!(older.boot_of(Incarnation(1)), None);
        assert!(older.outdates(Incarnation(1), 1_000) && !older.outdates(Incarnation(9), 0));
        assert!(third.outdates(Incarnation(1), 6) && !third.outdates(Incarnation(1), 7));
    }

    #[test]
    fn a_vote_replaces_another_database_unless_that_is_removed_or_has_seen_a_later_start() {
        let after = |boot| {
            let mut other = registration(2, 1);
            other.set_replaced(&registration(1, boot), &[]);
            other
        };
        let mut removed = after(5);
        removed.remove(Default::default());
        let written = |stored: &Registration, claim| {
            replacement(Some(stored), &registration(1, 5), claim).map(|r| (r.incarnation.0, r.boot_of(Incarnation(2))))
        };
        assert_eq!(written(&after(5), Claim::Vote), Some((1, Some(1))));
        assert_eq!(written(&after(5), Claim::Start), None);
        for stored in [after(6), removed, registration(1, 6)] {
            assert_eq!(written(&stored, Claim::Vote), None, "{stored:?}");
        }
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
            let claim = if is_decided { Claim::Record } else { Claim::Start };
            publish(&store, &known, claim).await.expect("published");
            let (stored, _) = store.registration(&known.node_id).await.expect("read").expect("stored");
            assert_eq!((stored.incarnation.0, stored.boot), after);
            assert_eq!(stored.membership().map(|m| m.learner), Some(before == Some(after) && !is_decided));
            assert!(!publish(&store, &known, claim).await.expect("published"), "it is idempotent");
        }
    }
}
