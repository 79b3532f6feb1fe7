//! The member list, which is state in the log from feature level 5 (R26).
//!
//! A member's record is its registration as the Primary committed it. The list decides who is a member, with which role and,
//! after MemberUpdate, at which URLs. A registration in the bucket only announces a start that the list may not have yet, and
//! carries a copy of the record for a process with an empty disk.

use super::founding::share_a_url;
use super::registrations::add_lacking;
use netsy_api::ids::NodeId;
use netsy_api::log::{Mutation, Record};
use netsy_mvcc::system_records::MemberRecords;
use netsy_objects::feature_level::FeatureLevel;
use netsy_objects::manifest::{Registration, VoterId};
use netsy_objects::member::Membership;
use netsy_runtime::simulation::is_mutant;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The lowest level at which the log may hold the list.
pub(crate) const LEVEL: FeatureLevel = FeatureLevel(5);

/// New records by node. `None` deletes one.
pub(crate) type Changes = BTreeMap<NodeId, Option<Registration>>;

#[derive(Default)]
pub(crate) struct MemberList {
    pub(crate) records: Arc<MemberRecords>,
    members: Vec<Registration>,
}

/// What the Primary knows when it compares the list with the registrations.
pub(crate) struct Witnessed<'a> {
    pub(crate) voters: &'a [VoterId],
    /// Otherwise the bucket is the authority on nodes that join by themselves, and the list omits them.
    pub(crate) rests_on_disks: bool,
    /// Whether the registered process is the Primary or is connected with it.
    pub(crate) is_running: &'a dyn Fn(&Registration) -> bool,
}

impl MemberList {
    pub(crate) fn decode(records: Arc<MemberRecords>) -> Result<Self, serde_json::Error> {
        let members = records.values().map(|(_, value)| serde_json::from_slice(value)).collect::<Result<_, _>>()?;
        Ok(Self { records, members })
    }

    pub(crate) fn encode(changes: &Changes) -> Result<Vec<Mutation>, serde_json::Error> {
        let encode = |(node, record): (&NodeId, &Option<Registration>)| {
            let name = format!("{}{node}", Record::MEMBER_PREFIX);
            let value = record.as_ref().map(serde_json::to_vec).transpose()?.unwrap_or_default();
            Ok(Record { name: name.as_bytes(), value: &value }.into())
        };
        changes.iter().map(encode).collect()
    }

    pub(crate) fn get(&self, node: &NodeId) -> Option<&Registration> {
        self.members.iter().find(|record| record.node_id == *node)
    }

    /// Whether it has members in etcd mode. Until then, the registrations say who they are.
    pub(crate) fn has_members(&self) -> bool {
        self.members.iter().any(|record| record.membership().is_some())
    }

    /// Whether `announced` claims a membership that the list does not give it.
    pub(crate) fn omits(&self, announced: &Registration) -> bool {
        announced.membership().is_some() && self.get(&announced.node_id).is_none() && self.has_members()
    }

    /// Adds the members that `announced` lacks, and replaces whatever it says against the list.
    pub(crate) fn correct(&self, announced: &mut Vec<Registration>) {
        if is_mutant("RegistrationOverridesList") {
            return;
        }
        add_lacking(announced, self.members.iter().cloned());
        for registration in announced {
            if let Some(record) = self.get(&registration.node_id) {
                impose(record, registration);
            }
        }
    }

    /// The records that bring the list up to date with the `known` registrations, which it has corrected.
    pub(crate) fn changes(&self, known: &[Registration], seen: &Witnessed<'_>) -> Changes {
        let is_first = !self.has_members();
        let change = |now: &Registration| {
            let record = self.get(&now.node_id);
            let is_member = now.membership().is_some();
            let votes = seen.voters.iter().any(|voter| voter.node_id == now.node_id);
            if !is_member && (!seen.rests_on_disks || now.stopped && !votes) {
                return record.map(|_| None);
            }
            let is_new = match record {
                Some(record) if record.is_removed() => false,
                // A recovery marks the registration, because any node may run it.
                Some(record) if now.is_lost() && !(seen.is_running)(now) => {
                    return (!record.is_lost()).then(|| Some(now.clone()));
                }
                Some(record) if is_same_start(record, now) && !record.is_lost() => false,
                None if votes || is_member && is_first => return Some(Some(now.clone())),
                _ => (seen.is_running)(now),
            };
            is_new.then(|| Some(started(now, record, seen.voters)))
        };
        known.iter().filter_map(|now| Some((now.node_id.clone(), change(now)?))).collect()
    }
}

pub(crate) fn is_same_start(one: &Registration, other: &Registration) -> bool {
    (one.incarnation, one.boot) == (other.incarnation, other.boot)
}

/// The record of a process that runs. It keeps the boot counter of the database that it replaces (R11).
fn started(now: &Registration, record: Option<&Registration>, voters: &[VoterId]) -> Registration {
    let mut started = now.clone();
    started.set_lost(false);
    if let Some(record) = record.filter(|record| !now.has_replaced(record)) {
        started.set_replaced(record, voters);
    }
    started
}

/// Gives `announced` what only the cluster decides about a member. Its name and its other addresses are its process's.
pub(crate) fn impose(record: &Registration, announced: &mut Registration) {
    announced.raise_boots(record);
    if record.is_lost() && is_same_start(record, announced) {
        announced.set_lost(true);
    }
    let Some(decided) = record.membership() else { return };
    // Only an empty disk at another address is a new machine, which brings its own URLs.
    let has_stayed =
        record.incarnation == announced.incarnation || share_a_url(&record.peer_urls, &announced.peer_urls);
    if decided.peer_urls_updated && has_stayed {
        announced.peer_urls.clone_from(&record.peer_urls);
    }
    let name = announced.membership().map(|member| member.name).filter(|name| !name.is_empty());
    announced.set_membership(&Membership { name: name.unwrap_or(decided.name), ..decided });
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
        let voters = [VoterId { node_id: known[4].node_id.clone(), incarnation: Incarnation(5) }];
        let changes = |list: &MemberList, runs: bool| {
            list.changes(&known, &Witnessed { voters: &voters, rests_on_disks: true, is_running: &|_| runs })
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
                Vec::from_iter(votes.then(|| VoterId { node_id: node.node_id.clone(), incarnation: node.incarnation }));
            let seen = Witnessed { voters: &voters, rests_on_disks, is_running: &|_| !stopped };
            let known = [node];
            let is_wanted = rests_on_disks && (votes || !stopped);
            let added: Vec<_> = list(&[]).changes(&known, &seen).into_values().map(|r| r.is_some()).collect();
            let deleted: Vec<_> = list(&known).changes(&known, &seen).into_values().map(|r| r.is_none()).collect();
            assert_eq!((added, deleted), if is_wanted { (vec![true], vec![]) } else { (vec![], vec![true]) });
        }
    }
}
