//! The member list, which is state in the log (R26).
//!
//! A member's record is its registration as the Primary committed it. The list decides who is a member, with which role and,
//! after MemberUpdate, at which URLs. A registration in the bucket only announces a start that the list may not have yet, and
//! carries a copy of the record for a process with an empty disk.

use crate::cluster::founding::share_a_url;
use crate::cluster::members::registrations::add_lacking;
use netsy_api::ids::NodeId;
use netsy_api::log::{Mutation, Record};
use netsy_bucket::control::manifest::{Registration, Voter};
use netsy_bucket::control::member::Membership;
use netsy_mutants::{Mutant, is_mutant};
use netsy_mvcc::system_records::MemberRecords;
use std::collections::BTreeMap;
use std::sync::Arc;

/// New records by node. `None` deletes the node's record.
pub(crate) type Changes = BTreeMap<NodeId, Option<Registration>>;

#[derive(Default)]
pub(crate) struct MemberList {
    pub(crate) records: Arc<MemberRecords>,
    members: Vec<Registration>,
}

/// What the Primary knows when it compares the list with the registrations.
pub(crate) struct SeenByPrimary<'a> {
    pub(crate) voters: &'a [Voter],
    /// Whether the voters commit and elect without the bucket. Otherwise the bucket is the authority on nodes that join
    /// by themselves, and the list omits them.
    pub(crate) rests_on_disks: bool,
    /// Whether the registered process is the Primary or is connected with it.
    pub(crate) is_running: &'a dyn Fn(&Registration) -> bool,
}

impl SeenByPrimary<'_> {
    fn is_voter(&self, node: &NodeId) -> bool {
        self.voters.iter().any(|voter| voter.node_id == *node)
    }
}

impl MemberList {
    pub(crate) fn decode(records: Arc<MemberRecords>) -> Result<Self, serde_json::Error> {
        let members = records.values().map(|(_, value)| serde_json::from_slice(value)).collect::<Result<_, _>>()?;
        Ok(Self { records, members })
    }

    /// A list with these members, which no log has stored.
    #[cfg(test)]
    pub(crate) fn of(members: Vec<Registration>) -> Self {
        Self { records: Arc::default(), members }
    }

    /// Encodes each change as a system record. An empty value deletes the record.
    pub(crate) fn encode(changes: &Changes) -> Result<Vec<Mutation>, serde_json::Error> {
        let mut mutations = Vec::new();
        for (node, record) in changes {
            let name = format!("{}{node}", Record::MEMBER_PREFIX);
            let value = match record {
                Some(record) => serde_json::to_vec(record)?,
                None => Vec::new(),
            };
            mutations.push(Record { name: name.as_bytes(), value: &value }.into());
        }
        Ok(mutations)
    }

    pub(crate) fn get(&self, node: &NodeId) -> Option<&Registration> {
        self.members.iter().find(|record| record.node_id == *node)
    }

    /// Whether the list has members in etcd mode. Until it does, the registrations say who the members are.
    pub(crate) fn has_members(&self) -> bool {
        self.members.iter().any(|record| record.membership().is_some())
    }

    /// Whether `announced` claims an etcd-mode membership that the list does not give it. A list without members has not
    /// been written yet, so it omits nobody.
    pub(crate) fn omits(&self, announced: &Registration) -> bool {
        let claims_membership = announced.membership().is_some();
        let is_listed = self.get(&announced.node_id).is_some();
        claims_membership && !is_listed && self.has_members()
    }

    /// R26: the list overrides the registrations. Adds the members that `announced` lacks, and replaces whatever
    /// contradicts their records.
    pub(crate) fn correct(&self, announced: &mut Vec<Registration>) {
        if is_mutant(Mutant::RegistrationOverridesList) {
            return;
        }

        add_lacking(announced, self.members.iter().cloned());
        for registration in announced {
            if let Some(record) = self.get(&registration.node_id) {
                impose(record, registration);
            }
        }
    }

    /// The changes that bring the list up to date with the bucket's `registrations`, which [`Self::correct`] has
    /// corrected.
    pub(crate) fn changes(&self, registrations: &[Registration], primary: &SeenByPrimary<'_>) -> Changes {
        let mut changes = Changes::new();
        for announced in registrations {
            let node = announced.node_id.clone();
            match self.change_for(announced, primary) {
                Change::Keep => continue,
                Change::Delete => changes.insert(node, None),
                Change::Record(record) => changes.insert(node, Some(record)),
            };
        }
        changes
    }

    /// What becomes of the record of the node that has `announced` this registration (R26).
    fn change_for(&self, announced: &Registration, primary: &SeenByPrimary<'_>) -> Change {
        let record = self.get(&announced.node_id);

        // A member in etcd mode keeps its record even after its removal. A node that joins by itself has a record only
        // where the voters elect without the bucket, and only while the node runs or votes.
        let is_etcd_member = announced.membership().is_some();
        let runs_or_votes = !announced.stopped || primary.is_voter(&announced.node_id);
        let may_have_record = is_etcd_member || (primary.rests_on_disks && runs_or_votes);
        if !may_have_record {
            return if record.is_some() { Change::Delete } else { Change::Keep };
        }

        if let Some(record) = record {
            return update_record(record, announced, primary);
        }

        // The first list takes every etcd-mode member from the registrations, whether it runs or not.
        let is_initial_member = is_etcd_member && !self.has_members();
        if is_initial_member || primary.is_voter(&announced.node_id) {
            return Change::Record(announced.clone());
        }

        // After that, a registration alone adds nobody: the Primary must see the process running.
        if !(primary.is_running)(announced) {
            return Change::Keep;
        }
        Change::Record(started(announced, None, primary.voters))
    }
}

/// What happens to one node's record.
#[allow(clippy::large_enum_variant, reason = "only a return value")]
enum Change {
    /// The record stays as it is, or stays absent.
    Keep,
    Delete,
    Record(Registration),
}

/// What becomes of a member's `record`, given the registration that its node has `announced`.
fn update_record(record: &Registration, announced: &Registration, primary: &SeenByPrimary<'_>) -> Change {
    // Nothing undoes a removal.
    if record.is_removed() {
        return Change::Keep;
    }

    // Any node may run a recovery from quorum loss, so the recovery marks lost members in the bucket, not in the log.
    // The Primary copies that mark to the list, unless the member turns out to be running.
    let is_lost = announced.is_lost() && !(primary.is_running)(announced);
    if is_lost {
        return if record.is_lost() { Change::Keep } else { Change::Record(announced.clone()) };
    }

    let is_up_to_date = is_same_start(record, announced) && !record.is_lost();
    if is_up_to_date {
        return Change::Keep;
    }

    // A new start, or the return of a lost member, counts only once the Primary sees the process running.
    if !(primary.is_running)(announced) {
        return Change::Keep;
    }
    Change::Record(started(announced, Some(record), primary.voters))
}

/// Whether both registrations are from the same start (boot counter) of the same database (incarnation).
pub(crate) fn is_same_start(left: &Registration, right: &Registration) -> bool {
    left.incarnation == right.incarnation && left.boot == right.boot
}

/// The new record of the running process that has `announced` itself. `record` is its node's previous record.
fn started(announced: &Registration, record: Option<&Registration>, voters: &[Voter]) -> Registration {
    let mut started = announced.clone();
    started.set_lost(false);

    // R11: a backup of a replaced database is recognized by its boot counter, so the new record must keep that counter.
    // A registration that already names the previous database as replaced needs no addition.
    if let Some(previous) = record
        && !announced.has_replaced(previous)
    {
        started.set_replaced(previous, voters);
    }
    started
}

/// Copies what only the cluster decides about a member from its committed `record` to the registration that its process
/// has `announced`. The process keeps its name, and the addresses that no MemberUpdate has set.
pub(crate) fn impose(record: &Registration, announced: &mut Registration) {
    announced.raise_boots(record);

    // A recovery declares one start lost. Another start shows that the node has returned.
    if record.is_lost() && is_same_start(record, announced) {
        announced.set_lost(true);
    }

    // Only a member in etcd mode has a role.
    let Some(decided) = record.membership() else { return };

    // URLs from a MemberUpdate override the announced URLs, except on a new machine: an empty disk at another address.
    let is_same_database = record.incarnation == announced.incarnation;
    let is_same_machine = is_same_database || share_a_url(&record.peer_urls, &announced.peer_urls);
    if decided.peer_urls_updated && is_same_machine {
        announced.peer_urls.clone_from(&record.peer_urls);
    }

    // The announced name is empty until an added member starts.
    let name = match announced.membership() {
        Some(claimed) if !claimed.name.is_empty() => claimed.name,
        _ => decided.name,
    };
    announced.set_membership(&Membership { name, ..decided });
    if decided.removed {
        announced.remove(record.removed_at());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::registration;
    use netsy_api::ids::{Incarnation, Position};
    use netsy_mvcc::system_records::SystemRecords;

    fn member(name: &str, incarnation: u128, boot: u64, role: Membership) -> Registration {
        let node_id = NodeId::new(name).expect("valid");
        let peer_urls = vec![format!("http://{name}-{boot}:1")];
        let mut member = Registration { node_id, peer_urls, ..registration(incarnation, boot) };
        member.set_membership(&Membership { name: name.to_owned(), ..role });
        member
    }

    fn list(members: &[Registration]) -> MemberList {
        let changes = members.iter().map(|member| (member.node_id.clone(), Some(member.clone()))).collect();
        let mut all = SystemRecords::default();
        for mutation in MemberList::encode(&changes).expect("JSON") {
            all.apply(mutation.as_record().expect("a record"), Position(1)).expect("applied");
        }
        MemberList::decode(all.members).expect("decoded")
    }

    fn roles() -> impl Iterator<Item = Membership> + Clone {
        (0..8).map(|bits| Membership {
            name: String::new(),
            learner: bits & 1 != 0,
            removed: bits & 2 != 0,
            peer_urls_updated: bits & 4 != 0,
        })
    }

    #[test]
    fn no_registration_changes_a_role_or_lowers_a_boot_counter() {
        for (decided, claimed) in roles().flat_map(|decided| roles().map(move |claimed| (decided.clone(), claimed))) {
            let record = member("a", 1, 5, decided.clone());
            for boot in [None, Some(4), Some(5), Some(6)] {
                let mut known = Vec::from_iter(boot.map(|boot| member("a", 1, boot, claimed.clone())));
                list(std::slice::from_ref(&record)).correct(&mut known);
                let case = format!("{decided:?}, {claimed:?}, {boot:?}");
                assert_eq!((known.len(), known[0].membership()), (1, record.membership()), "{case}");
                assert_eq!(known[0].boot, boot.unwrap_or(5).max(5), "{case}");
                let has_moved = boot == Some(6) && !decided.peer_urls_updated;
                assert_eq!(known[0].peer_urls != record.peer_urls, has_moved, "{case}");
            }
        }
    }

    #[test]
    fn a_database_that_replaced_an_old_registration_carries_the_lists_boot_counter() {
        let mut known = vec![registration(2, 1)];
        known[0].set_replaced(&registration(1, 2), &[]);
        list(&[registration(1, 5)]).correct(&mut known);
        assert_eq!((known[0].incarnation, known[0].boot_of(Incarnation(1))), (Incarnation(2), Some(5)));
    }

    #[test]
    fn only_a_running_process_or_a_voter_enters_a_list_that_has_members() {
        let plain = |name, incarnation, boot| member(name, incarnation, boot, Membership::default());
        let removed = |boot| member("removed", 3, boot, Membership { removed: true, ..Membership::default() });
        let known = [plain("a", 1, 2), plain("b", 9, 1), removed(2), plain("stray", 4, 1), plain("voter", 5, 1)];
        let voters = [Voter { node_id: known[4].node_id.clone(), incarnation: Incarnation(5) }];
        let changes = |list: &MemberList, runs: bool| {
            list.changes(&known, &SeenByPrimary { voters: &voters, rests_on_disks: true, is_running: &|_| runs })
        };
        let names = |changes: &Changes| changes.keys().map(NodeId::to_string).collect::<Vec<_>>();
        assert_eq!(changes(&list(&[]), false).len(), known.len(), "the first list has everyone");
        let earlier = list(&[plain("a", 1, 1), plain("b", 2, 7), removed(1)]);
        assert_eq!(names(&changes(&earlier, false)), ["voter"]);
        let recorded = changes(&earlier, true);
        assert_eq!(names(&recorded), ["a", "b", "stray", "voter"]);
        assert_eq!(recorded[&known[1].node_id].as_ref().and_then(|b| b.boot_of(Incarnation(2))), Some(7));
        assert!(changes(&list(&known), true).is_empty());
    }

    #[test]
    fn a_node_that_joins_by_itself_is_listed_only_while_the_voters_need_it() {
        for (rests_on_disks, stopped, votes) in (0..8).map(|bits| (bits & 1 != 0, bits & 2 != 0, bits & 4 != 0)) {
            let node = Registration { stopped, ..registration(1, 1) };
            let voters =
                Vec::from_iter(votes.then(|| Voter { node_id: node.node_id.clone(), incarnation: node.incarnation }));
            let seen = SeenByPrimary { voters: &voters, rests_on_disks, is_running: &|_| !stopped };
            let known = [node];
            let is_wanted = rests_on_disks && (votes || !stopped);
            let added: Vec<_> = list(&[]).changes(&known, &seen).into_values().map(|r| r.is_some()).collect();
            let deleted: Vec<_> = list(&known).changes(&known, &seen).into_values().map(|r| r.is_none()).collect();
            assert_eq!((added, deleted), if is_wanted { (vec![true], vec![]) } else { (vec![], vec![true]) });
        }
    }
}
