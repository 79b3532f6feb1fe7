//! Merges a listing of the bucket, or a new member list, into the registry (R26, R27).

use crate::cluster::Registry;
use crate::cluster::members::Members;
use crate::cluster::members::list::MemberList;
use crate::cluster::members::registrations::{add_lost, keeps_name};
use crate::cluster::peers::PeerLinks;
use netsy_api::ids::NodeId;
use netsy_bucket::control::manifest::Registration;
use netsy_mutants::{Mutant, is_mutant};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What this node has just learned about the members.
pub(crate) enum Update<'a> {
    /// The registrations that the bucket has.
    Listing(&'a [Registration]),
    /// The registry's member list has replaced `previous`.
    MemberList { previous: &'a MemberList },
}

/// The members on either side of a merge.
pub(crate) struct Merged {
    pub(crate) before: Arc<Members>,
    pub(crate) after: Arc<Members>,
}

/// Merges `update` with the known registrations, and lets the member list correct the result. The caller must not run two
/// merges at once.
pub(crate) fn merge(registry: &Registry, peers: &PeerLinks, update: &Update<'_>) -> Merged {
    let registrations = match update {
        Update::Listing(listing) => {
            let mut registrations = listing.to_vec();
            add_lost(registry, peers, &mut registrations);
            registrations
        }
        Update::MemberList { previous } => after_departures(registry, peers, previous),
    };
    let is_listing = matches!(update, Update::Listing(_));

    let before = registry.members();
    registry.set_registrations(registrations, is_listing);
    Merged { before, after: registry.members() }
}

/// The known registrations, updated for each node that does not run and whose record the list has dropped since `previous`.
/// Such a node's tombstone is forgotten, and any other registration of it is marked as stopped.
fn after_departures(registry: &Registry, peers: &PeerLinks, previous: &MemberList) -> Vec<Registration> {
    let list = registry.member_list();
    let mut known = registry.known_registrations().to_vec();
    let has_left = |registration: &Registration| {
        let node = &registration.node_id;
        let runs = registry.is_own(registration) || peers.connected_for(node).is_some();
        previous.get(node).is_some() && list.get(node).is_none() && !runs
    };

    known.retain(|registration| !has_left(registration) || !registration.is_removed());
    for registration in &mut known {
        registration.stopped |= has_left(registration);
    }
    known
}

/// Acts on what the merge of `listing` has overridden: registrations that the bucket lacks, and this node's tombstone.
pub(crate) fn check_listing(
    registry: &Registry,
    peers: &PeerLinks,
    primary: Option<&NodeId>,
    listing: &[Registration],
) {
    let by_node: BTreeMap<_, _> = listing.iter().map(|listed| (&listed.node_id, listed)).collect();
    let bucket_differs = registry.known_registrations().iter().any(|known| by_node.get(&known.node_id) != Some(&known));
    if bucket_differs {
        registry.store.guard.suspected.notify_one();
    }

    // R26: the Primary admits no member that was removed in its absence, so the member never applies its tombstone.
    let me = &registry.me;
    let has_tombstone = listing.iter().any(|listed| listed.node_id == me.node_id && listed.is_removed());
    let votes = || registry.store.newest().is_some_and(|newest| keeps_name(&newest, &me.node_id, me.incarnation));
    if has_tombstone && !may_get_log(peers, primary) && !votes() {
        registry.set_removed();
    }
}

/// R26: whether this node may still get the log from its `primary`, or from a peer that becomes that.
fn may_get_log(peers: &PeerLinks, primary: Option<&NodeId>) -> bool {
    match primary {
        Some(primary) if !is_mutant(Mutant::ReplicasKeepRemovedMember) => peers.connected_for(primary).is_some(),
        _ => peers.any_connected(),
    }
}
