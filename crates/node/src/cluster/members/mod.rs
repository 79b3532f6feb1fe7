//! The members of the cluster, as the rest of the node reads them (R26).
//!
//! A [`Registration`] is the stored format of an announcement, a committed record, a reservation and a tombstone alike.
//! A [`Member`] separates what the cluster has decided about a node from what the node's process has announced.

pub(crate) mod list;
pub(crate) mod merge;
pub(crate) mod registrations;

use crate::cluster::members::list::MemberList;
use netsy_api::ids::{Incarnation, NodeId};
use netsy_bucket::control::manifest::Registration;
use netsy_bucket::control::member::UNSTARTED;
use netsy_protocol::quorum::Voter;

/// Every node that has a record in the member list or a registration.
#[derive(Debug, Default)]
pub(crate) struct Members(Vec<Member>);

#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) id: NodeId,
    pub(crate) decided: Decided,
    pub(crate) announced: Announced,
}

/// What the member's record in the list decides. For a node without a record, its registration stands in.
#[derive(Debug)]
pub(crate) struct Decided {
    pub(crate) standing: Standing,
    pub(crate) role: MemberRole,
    /// The URLs from MemberAdd or MemberUpdate, or else those that the process advertises.
    pub(crate) peer_urls: Vec<String>,
    /// MemberUpdate has set `peer_urls`.
    pub(crate) has_updated_urls: bool,
}

/// What the member's last process has published. Until the member starts, these are the placeholders of its reservation.
#[derive(Debug)]
pub(crate) struct Announced {
    /// etcd's `--name`, which is empty until an added member starts. A node that joins by itself is named by its id.
    pub(crate) name: String,
    pub(crate) incarnation: Incarnation,
    /// The database's boot counter (R11).
    pub(crate) boot: u64,
    /// The process has stopped gracefully or was marked as stopped, or none has started.
    pub(crate) is_stopped: bool,
    pub(crate) client_urls: Vec<String>,
    pub(crate) version: String,
}

/// Whether a node belongs to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// The member is listed, and has not started yet.
    Reserved,
    /// The member has started. An etcd-mode member keeps this standing while it is stopped.
    Joined,
    /// The node joins by itself, and has stopped. It may still hold a vote.
    Left,
    /// The node claims an etcd-mode membership that the member list does not give it.
    Unlisted,
    /// A recovery has declared the etcd-mode member lost, and the member has not run since (R12).
    Lost,
    /// MemberRemove has removed the member. Nothing undoes that.
    Removed,
}

/// Whether a node may get a vote. The role is independent of the standing: a reserved or lost learner stays a learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberRole {
    /// The node is not in etcd mode: it joins and leaves by itself, and the engine alone decides about its vote.
    Automatic,
    /// An etcd-mode member that gets no vote until it is promoted.
    Learner,
    /// An etcd-mode member that gets a vote once it has caught up.
    Full,
}

impl Members {
    /// Builds the members from the applied `list` and the `registrations` that this list has corrected.
    pub(crate) fn new(list: &MemberList, registrations: &[Registration]) -> Self {
        Self(registrations.iter().map(|registration| Member::new(list, registration)).collect())
    }

    /// Looks up a node, whatever its standing.
    pub(crate) fn get(&self, node: &NodeId) -> Option<&Member> {
        self.known().find(|member| member.id == *node)
    }

    /// All nodes, whatever their standing.
    pub(crate) fn known(&self) -> std::slice::Iter<'_, Member> {
        self.0.iter()
    }

    /// The members that are reserved or have joined.
    pub(crate) fn current(&self) -> impl Iterator<Item = &Member> {
        self.known().filter(|member| matches!(member.decided.standing, Standing::Reserved | Standing::Joined))
    }

    /// The members that a recovery has declared lost.
    pub(crate) fn lost(&self) -> impl Iterator<Item = &Member> {
        self.known().filter(|member| member.decided.standing == Standing::Lost)
    }

    /// The nodes that joined by themselves, and have stopped.
    pub(crate) fn left(&self) -> impl Iterator<Item = &Member> {
        self.known().filter(|member| member.decided.standing == Standing::Left)
    }

    /// The members that MemberList reports on the node that runs the database `me`.
    pub(crate) fn listed(&self, me: &Voter, has_vote: impl Fn(&NodeId) -> bool) -> Vec<&Member> {
        let is_listed = |member: &&Member| match member.decided.standing {
            Standing::Reserved | Standing::Joined => true,
            Standing::Left => has_vote(&member.id),
            // A node lists itself even before it has applied its own record.
            Standing::Unlisted => member.id == me.node_id && member.announced.incarnation == me.incarnation,
            Standing::Lost | Standing::Removed => false,
        };
        self.known().filter(is_listed).collect()
    }

    /// Whether MemberRemove has removed `node`.
    pub(crate) fn is_removed(&self, node: &NodeId) -> bool {
        self.get(node).is_some_and(Member::is_removed)
    }

    /// The name that an operator knows `node` by: etcd's `--name`, or the node ID if that name is missing or ambiguous.
    pub(crate) fn name<'a>(&'a self, node: &'a NodeId) -> &'a str {
        let name = self.get(node).map_or("", |member| member.announced.name.as_str());
        let mut others = self.current().filter(|other| other.id != *node);
        let is_ambiguous = others.any(|other| other.announced.name == name || other.id.as_str() == name);
        if name.is_empty() || is_ambiguous { node.as_str() } else { name }
    }

    /// Whether `node` is known to run in etcd mode, whatever its standing.
    pub(crate) fn is_etcd_member(&self, node: &NodeId) -> bool {
        self.get(node).is_some_and(Member::is_etcd_member)
    }

    /// Whether `database` has announced a later start than `boot`, which shows that a disk with that counter is a backup.
    pub(crate) fn has_later_start(&self, database: Incarnation, boot: u64) -> bool {
        self.known().any(|member| member.announced.incarnation == database && member.announced.boot > boot)
    }
}

impl Member {
    fn new(list: &MemberList, registration: &Registration) -> Self {
        let membership = registration.membership();
        let role = match &membership {
            None => MemberRole::Automatic,
            Some(membership) if membership.learner => MemberRole::Learner,
            Some(_) => MemberRole::Full,
        };
        let decided = Decided {
            standing: standing(list, registration, role),
            role,
            peer_urls: registration.peer_urls.clone(),
            has_updated_urls: membership.as_ref().is_some_and(|membership| membership.peer_urls_updated),
        };

        let announced = Announced {
            name: membership.map_or_else(|| registration.node_id.to_string(), |membership| membership.name),
            incarnation: registration.incarnation,
            boot: registration.boot,
            is_stopped: registration.stopped,
            client_urls: registration.client_urls.clone(),
            version: registration.version.clone(),
        };
        Self { id: registration.node_id.clone(), decided, announced }
    }

    pub(crate) fn is_etcd_member(&self) -> bool {
        self.decided.role != MemberRole::Automatic
    }

    /// Whether the member is an etcd-mode learner.
    pub(crate) fn is_learner(&self) -> bool {
        self.decided.role == MemberRole::Learner
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.decided.standing == Standing::Removed
    }

    /// Whether the node has left by itself, or was removed.
    pub(crate) fn has_departed(&self) -> bool {
        matches!(self.decided.standing, Standing::Left | Standing::Removed)
    }
}

/// The first standing that applies to the corrected `registration`.
fn standing(list: &MemberList, registration: &Registration, role: MemberRole) -> Standing {
    // A recovery marks a lost node as stopped too, so a node that joins by itself has then simply left.
    let has_left = role == MemberRole::Automatic && registration.stopped;
    if has_left {
        Standing::Left
    } else if registration.is_removed() {
        Standing::Removed
    } else if registration.is_lost() {
        Standing::Lost
    } else if list.omits(registration) {
        Standing::Unlisted
    } else if registration.incarnation == UNSTARTED {
        Standing::Reserved
    } else {
        Standing::Joined
    }
}

#[cfg(test)]
mod tests {
    use super::MemberRole::{Automatic, Full, Learner};
    use super::Standing::{Joined, Left, Lost, Removed, Reserved, Unlisted};
    use super::*;
    use crate::test_nodes::registration;
    use netsy_bucket::control::member::Membership;

    fn id(name: &str) -> NodeId {
        NodeId::new(name).expect("valid")
    }

    fn named(name: &str, registration: Registration) -> Registration {
        Registration { node_id: id(name), ..registration }
    }

    fn automatic() -> Registration {
        registration(1, 5)
    }

    fn in_etcd_mode(mut registration: Registration, learner: bool) -> Registration {
        registration.set_membership(&Membership { learner, ..Membership::default() });
        registration
    }

    fn full() -> Registration {
        in_etcd_mode(automatic(), false)
    }

    fn learner() -> Registration {
        in_etcd_mode(automatic(), true)
    }

    fn reserved(registration: Registration) -> Registration {
        Registration { incarnation: UNSTARTED, boot: 1, stopped: true, ..registration }
    }

    fn restarted(registration: Registration) -> Registration {
        Registration { boot: registration.boot + 1, ..registration }
    }

    fn stopped(registration: Registration) -> Registration {
        Registration { stopped: true, ..registration }
    }

    fn lost(mut registration: Registration) -> Registration {
        registration.set_lost(true);
        registration
    }

    fn removed(mut registration: Registration) -> Registration {
        registration.remove(Default::default());
        registration
    }

    fn members(records: Vec<Registration>, mut registrations: Vec<Registration>) -> Members {
        let list = MemberList::of(records);
        list.correct(&mut registrations);
        Members::new(&list, &registrations)
    }

    #[test]
    fn the_record_and_the_registration_determine_the_standing_and_the_role() {
        let cases = [
            (None, Some(automatic()), Joined, Automatic),
            (None, Some(stopped(automatic())), Left, Automatic),
            (None, Some(lost(automatic())), Left, Automatic),
            (None, Some(full()), Unlisted, Full),
            (None, Some(reserved(learner())), Unlisted, Learner),
            (None, Some(lost(full())), Lost, Full),
            (None, Some(removed(full())), Removed, Full),
            (Some(automatic()), None, Joined, Automatic),
            (Some(reserved(learner())), None, Reserved, Learner),
            (Some(reserved(learner())), Some(full()), Joined, Learner),
            (Some(full()), None, Joined, Full),
            (Some(full()), Some(automatic()), Joined, Full),
            (Some(full()), Some(learner()), Joined, Full),
            (Some(full()), Some(stopped(full())), Joined, Full),
            (Some(full()), Some(removed(full())), Joined, Full),
            (Some(full()), Some(lost(full())), Lost, Full),
            (Some(lost(learner())), Some(learner()), Lost, Learner),
            (Some(lost(full())), Some(restarted(full())), Joined, Full),
            (Some(removed(full())), Some(restarted(full())), Removed, Full),
            (Some(removed(lost(full()))), None, Removed, Full),
            (Some(removed(reserved(full()))), None, Removed, Full),
        ];
        for (record, announced, standing, role) in cases {
            let case = format!("{record:?}, {announced:?}");
            let mut records = vec![named("other", full())];
            records.extend(record);

            let members = members(records, Vec::from_iter(announced));
            let decided = &members.get(&id("n")).expect("known").decided;
            assert_eq!((decided.standing, decided.role), (standing, role), "{case}");
        }
    }

    #[test]
    fn the_registrations_decide_until_the_list_has_members() {
        for (announced, standing) in [(full(), Joined), (reserved(full()), Reserved), (removed(full()), Removed)] {
            let members = members(vec![named("other", automatic())], vec![announced]);
            assert_eq!(members.get(&id("n")).expect("known").decided.standing, standing);
        }
    }

    #[test]
    fn a_member_goes_by_its_name_unless_another_member_shares_that() {
        let called = |node: &str, name: &str| {
            let mut registration = named(node, automatic());
            registration.set_membership(&Membership { name: name.to_owned(), ..Membership::default() });
            registration
        };
        let records = vec![
            called("a", "One"),
            removed(called("b", "One")),
            called("c", "two"),
            called("d", "two"),
            called("e", ""),
        ];
        let members = members(records, vec![]);

        let names = ["a", "c", "e", "unknown"].map(|node| members.name(&id(node)).to_owned());
        assert_eq!(names, ["One", "c", "e", "unknown"]);
    }

    #[test]
    fn a_listing_has_the_current_members_the_voters_and_this_database() {
        let records = vec![
            named("joined", full()),
            named("lost", lost(full())),
            named("removed", removed(full())),
            named("reserved", reserved(full())),
        ];
        let registrations = vec![
            named("left", stopped(automatic())),
            named("me", full()),
            named("stray", full()),
            named("voter", stopped(automatic())),
        ];
        let members = members(records, registrations);

        let listed = |database: u128| {
            let me = Voter { node_id: id("me"), incarnation: Incarnation(database) };
            let listed = members.listed(&me, |node| node.as_str() != "left");
            listed.iter().map(|member| member.id.to_string()).collect::<Vec<_>>()
        };
        assert_eq!(listed(1), ["joined", "me", "reserved", "voter"]);
        assert_eq!(listed(2), ["joined", "reserved", "voter"]);
        assert_eq!(members.current().map(|member| member.id.as_str()).collect::<Vec<_>>(), ["joined", "reserved"]);
        assert_eq!(members.lost().map(|member| member.id.as_str()).collect::<Vec<_>>(), ["lost"]);
    }
}
