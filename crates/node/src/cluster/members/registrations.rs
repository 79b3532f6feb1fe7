//! Orders the registrations of a node, and writes again those that the bucket has lost (R27).

use crate::cluster::Registry;
use crate::cluster::manifest::authority::Authority;
use crate::cluster::manifest::store::{ManifestStore, Swapped};
use crate::cluster::members::Member;
use crate::cluster::members::list::impose;
use crate::cluster::peers::PeerLinks;
use crate::error::StartError;
use crate::host::random::nonce;
use netsy_api::ids::{Incarnation, NodeId};
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_mutants::{Mutant, is_mutant};
use std::collections::{BTreeMap, BTreeSet};

/// Whether `stored` is an earlier registration of its node than `known`. An incarnation identifies a database, and `boot`
/// counts that database's starts.
pub(crate) fn is_outdated(stored: &Registration, known: &Registration) -> bool {
    let is_same_database = stored.incarnation == known.incarnation;
    if is_same_database {
        return stored.boot < known.boot;
    }

    // Two new databases that register at once can each name the other as replaced, and then `stored` wins.
    let was_replaced = known.has_replaced(stored) && !stored.has_replaced(known);

    // A replaced database that has started again since is the newer of the two.
    was_replaced && !has_returned(stored, known)
}

/// Whether the database of `stored` has started again since `known` replaced it and noted its boot counter. R27 counts only
/// the replaced starts as outdated. False if `known` has no counter for that database.
fn has_returned(stored: &Registration, known: &Registration) -> bool {
    known.boot_of(stored.incarnation).is_some_and(|boot_when_replaced| stored.boot > boot_when_replaced)
        && !is_mutant(Mutant::ReturnedDatabaseStaysReplaced)
}

/// Whether `database` holds the vote of `node`, or is the database whose log a recovery has `kept`. Elections need such a
/// database, so R24 lets no other registration take the node's name from it.
pub(crate) fn keeps_name(manifest: &ClusterManifest, node: &NodeId, database: Incarnation) -> bool {
    if is_mutant(Mutant::RegistrationUnseatsVoter) {
        return false;
    }

    let mut needed = manifest.voters.iter().chain(&manifest.kept);
    needed.any(|voter| voter.node_id == *node && voter.incarnation == database)
}

/// Adds each `known` registration for whose node `listing` has nothing, or only an earlier registration, which is dropped.
/// Returns whether any was added.
pub(crate) fn add_lacking(listing: &mut Vec<Registration>, known: impl IntoIterator<Item = Registration>) -> bool {
    let mut by_node: BTreeMap<_, _> = listing.drain(..).map(|listed| (listed.node_id.clone(), listed)).collect();
    let mut has_added = false;
    for known in known {
        let is_lacking = by_node.get(&known.node_id).is_none_or(|listed| is_outdated(listed, &known));
        if is_lacking {
            by_node.insert(known.node_id.clone(), known);
            has_added = true;
        }
    }

    listing.extend(by_node.into_values());
    has_added
}

/// Adds to `listing` the cached registrations that the bucket has lost, and that the member list may not have yet. This
/// applies only where the voters' disks are the authority. Otherwise the bucket's listing is final.
pub(crate) fn add_lost(registry: &Registry, peers: &PeerLinks, listing: &mut Vec<Registration>) {
    let authority = registry.store.authority();
    let Some(manifest) = registry.store.newest() else { return };
    if authority != Authority::Disks {
        return;
    }

    // A listing that lacks even this running node shows that the bucket has lost objects.
    let listed: BTreeSet<_> = listing.iter().map(|listed| &listed.node_id).collect();
    let has_lost_objects = !listed.contains(&registry.me.node_id);
    let is_voter = |database| manifest.voters.iter().any(|voter| voter.incarnation == database);
    let is_connected = |database| peers.connected().iter().any(|peer| peer.incarnation == database);

    // The oldest tombstones of removed members are deleted on purpose. So a missing registration returns only if its node
    // is still in use, or the bucket has lost objects.
    let may_be_pruned = |cached: &Registration| !listed.contains(&cached.node_id) && !has_lost_objects;
    let is_in_use = |cached: &Registration| is_voter(cached.incarnation) || is_connected(cached.incarnation);
    let known = registry.known_registrations();
    let kept: Vec<_> = known.iter().filter(|cached| !may_be_pruned(cached) || is_in_use(cached)).cloned().collect();

    // A listed registration is replaced only if the cached registration is newer.
    add_lacking(listing, kept);
}

/// On what grounds a known registration is written. Every claim replaces a stored registration that is
/// missing or [outdated](is_outdated).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The registration announces a start, or reserves a name.
    Start,
    /// The registration is a committed record, so a stored registration that stays gets the record's role and URLs.
    Record,
    /// R24: the registration is written only while its database holds the node's vote, and then it also replaces
    /// another database's registration.
    Vote,
}

/// What to write over the `stored` registration in order to publish `known`. `None` if nothing may or need be written.
fn replacement(stored: Option<&Registration>, known: &Registration, claim: Claim) -> Option<Registration> {
    let mut wanted = known.clone();
    if let Some(stored) = stored {
        // R24: a voter takes its name back from another database. The exception is a voter that runs on a backup, which
        // `stored` reveals by recording a later start of the voter's database (R11).
        let is_other_database = stored.incarnation != known.incarnation;
        let is_backup = stored.outdates(known.incarnation, known.boot);
        let takes_name_back = claim == Claim::Vote && is_other_database && !is_backup;
        if takes_name_back {
            wanted.set_replaced(stored, &[]);
        } else if !is_outdated(stored, known) {
            // The stored start is no older than `known`, so it stays.
            wanted.clone_from(stored);
        }
    }

    // Only a record that the cluster has committed may set a role, or write or overwrite a removed member's tombstone.
    let is_removed = known.is_removed() || stored.is_some_and(Registration::is_removed);
    if claim == Claim::Record {
        impose(known, &mut wanted);
    } else if is_removed {
        return None;
    }

    let is_change = stored != Some(&wanted);
    is_change.then_some(wanted)
}

/// Writes `known` to `store`, as far as the `claim` allows, and retries a lost compare-and-swap. Returns whether it wrote.
pub(crate) async fn publish(store: &ManifestStore, known: &Registration, claim: Claim) -> Result<bool, StartError> {
    let holds_vote = |manifest: ClusterManifest| keeps_name(&manifest, &known.node_id, known.incarnation);
    loop {
        let (stored, version) = store.registration(&known.node_id).await?.unzip();
        let Some(wanted) = replacement(stored.as_ref(), known, claim) else { return Ok(false) };

        // A voter's claim holds only while the manifest gives its database the vote. The manifest is read after the
        // registration, because the database of `stored` may have been given the vote meanwhile.
        if claim == Claim::Vote && !store.read().await?.is_some_and(holds_vote) {
            return Ok(false);
        }

        let wanted = Registration { nonce: nonce()?, ..wanted };
        if let Swapped::Won(_) = store.swap_registration(version.as_ref(), &wanted).await? {
            return Ok(true);
        }
    }
}

/// Like [`publish`], for a registration that the bucket should have already. Warns if a write was needed.
pub(crate) async fn restore(store: &ManifestStore, known: &Registration, claim: Claim) -> Result<(), StartError> {
    if !restores_registrations() {
        return Ok(());
    }

    let was_written = publish(store, known, claim).await?;
    if was_written {
        tracing::warn!(event = "registration_restored", node = %known.node_id, "a registration was lost; wrote it again");
    }
    Ok(())
}

/// Marks the registration of `member` as lost (R12), unless the bucket has another start of that node.
pub(crate) async fn mark_lost(store: &ManifestStore, member: &Member) -> Result<(), StartError> {
    let mark = |stored: &mut Registration| {
        let is_same_start = stored.incarnation == member.announced.incarnation && stored.boot == member.announced.boot;
        if is_same_start {
            stored.set_lost(true);
        }
    };
    store.amend(&member.id, mark).await
}

/// R27: a registration that the bucket has lost is written again.
fn restores_registrations() -> bool {
    !is_mutant(Mutant::LostRegistrationStays)
}

/// Restores each known registration for which `select` returns a claim.
pub(crate) async fn repair(
    registry: &Registry,
    store: &ManifestStore,
    select: impl Fn(&Registration) -> Option<Claim>,
) -> Result<(), StartError> {
    for node in registry.known_registrations().iter().map(|known| &known.node_id) {
        // The registration is looked up again, because the member list may have changed during the previous write.
        if let Some(known) = registry.known_registration(node)
            && let Some(claim) = select(&known)
        {
            restore(store, &known, claim).await?;
        }
    }
    Ok(())
}

/// Writes every known registration to the destination of a move (R31).
pub(crate) async fn copy_all(registry: &Registry, destination: &ManifestStore) -> Result<(), StartError> {
    for node in registry.known_registrations().iter().map(|known| &known.node_id) {
        // The member list may have changed during the previous write.
        if let Some(known) = registry.known_registration(node) {
            publish(destination, &known, Claim::Record).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::registration;
    use netsy_bucket::control::member::Membership;

    #[tokio::test]
    async fn a_start_that_no_listing_has_shown_outlives_its_registration() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = crate::test_nodes::alone(directory.path(), |_| ()).await;
        node.finish().await;
        let registry = &node.components.registry;
        registry.set_registrations(vec![registration(1, 5)], true);
        for (started, known) in [((1, 4), (1, 5)), ((1, 6), (1, 6)), ((2, 1), (2, 1))] {
            registry.observe_start(registration(started.0, started.1));
            assert_eq!(*registry.known_registrations(), [registration(known.0, known.1)]);

            let members = registry.members();
            let announced = &members.known().next().expect("a member").announced;
            assert_eq!((announced.incarnation.0, announced.boot), known);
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
