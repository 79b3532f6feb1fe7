//! Commits changes to the member list, on the Primary (R26).

use crate::cluster::manifest::authority::Authority;
use crate::cluster::members::Members;
use crate::cluster::members::list::{Changes, MemberList, SeenByPrimary};
use crate::cluster::members::registrations::{Claim, publish};
use crate::cluster::peers::call::PeerCall;
use crate::error::StartError;
use crate::handle::Node;
use crate::read::budget::Reservation;
use crate::write::proposal::{Change, Proposal};
use bytes::Bytes;
use netsy_api::ids::{LogIndex, NodeId};
use netsy_bucket::control::manifest::Registration;
use netsy_bucket::control::member::Membership;
use netsy_mvcc::auth::Caller;
use netsy_runtime::hold;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::MutexGuard;

/// A member that was removed this recently learns so when it starts. An earlier one is refused as unknown.
const REMOVED_MEMBERS_KEPT: usize = 16;
/// Starts that are this close together share an entry.
const RECORD_DELAY: Duration = Duration::from_millis(250);
/// How long a response waits for the bucket's copy of a change, and for each peer to read it.
const COPY_TIMEOUT: Duration = Duration::from_secs(1);

/// One change of the list in the making. There is only one at a time.
pub(super) struct Draft<'a> {
    node: &'a Node,
    list: Arc<MemberList>,
    /// The members, with the starts that the list lacks. None of them is unlisted.
    pub(super) members: Members,
    /// The stored form of `members`.
    records: Vec<Registration>,
    starts: Changes,
    _turn: MutexGuard<'a, ()>,
}

impl Node {
    /// Begins a change. Until the list has members, they are read from the bucket.
    pub(super) async fn draft(&self) -> Result<Draft<'_>, StartError> {
        let node = &self.components;
        let turn = node.membership_change.lock().await;
        if !node.driver.adopt_member_list().has_members() {
            let began = tokio::time::Instant::now();
            node.driver.observe_registrations(began, node.registry.store.registrations().await?);
        }
        let list = node.driver.adopt_member_list();
        let mut records = node.registry.known_registrations().to_vec();
        let starts = self.unrecorded_starts(&list, &records);
        records.retain(|r| !list.omits(r) || r.is_removed() || starts.contains_key(&r.node_id));
        // A change must not commit the registration of a process that has not connected.
        for member in records.iter_mut().filter(|r| r.membership().is_some()) {
            if let Some(record) = starts.get(&member.node_id).and_then(Option::as_ref).or(list.get(&member.node_id)) {
                member.clone_from(record);
            }
        }

        // A node whose start this change records is a member already. An empty list omits nobody.
        let members = Members::new(&MemberList::default(), &records);
        Ok(Draft { node: self, list, members, records, starts, _turn: turn })
    }

    fn unrecorded_starts(&self, list: &MemberList, known: &[Registration]) -> Changes {
        let registry = &self.components.registry;
        let connected = self.components.peers.connected();
        let manifest = registry.store.newest();
        let is_running = |r: &Registration| {
            registry.is_own(r) || connected.iter().any(|to| r.names_process(to.incarnation, to.session))
        };
        let seen = SeenByPrimary {
            voters: manifest.as_ref().map_or(&[], |manifest| &manifest.voters),
            rests_on_disks: registry.store.authority() == Authority::Disks,
            is_running: &is_running,
        };
        list.changes(known, &seen)
    }

    /// Records the starts of members while this node is the Primary, and lets `copies_min` follow the list. A log without
    /// entries stays so, because it marks a cluster that has nothing to lose (R13).
    pub(crate) async fn record_starts(self) {
        let node = &self.components;
        while node.state.wait_applied(LogIndex(1)).await.is_ok() {
            node.registry.changed.notified().await;
            node.driver.role().wait_primary().await;
            tokio::time::sleep(RECORD_DELAY).await;
            if node.registry.is_etcd_mode() && !node.driver.adopt_member_list().has_members() {
                node.driver.recent_members(Duration::ZERO).await;
            }
            let _turn = node.membership_change.lock().await;
            let list = node.driver.adopt_member_list();
            let starts = self.unrecorded_starts(&list, &node.registry.known_registrations());
            if !starts.is_empty()
                && let Err(error) = self.propose_records(&list, &starts).await
            {
                tracing::debug!(%error, "could not record the starts of members; retrying");
                node.registry.changed.notify_one();
            }

            self.adjust_copies_min().await;
        }
    }

    /// Makes this node and all connected ones read the registrations again. The others do at their next periodic read.
    pub(super) async fn announce_membership(&self) {
        self.components.driver.refresh_registrations().await;
        let peers = &self.components.peers;
        let connected = self.components.peers.connected();
        let requests =
            connected.iter().map(|to| peers.call(&to.node_id, PeerCall::RefreshMembership, Bytes::new(), COPY_TIMEOUT));
        futures::future::join_all(requests).await;
    }

    async fn propose_records(&self, list: &MemberList, changes: &Changes) -> Result<(), StartError> {
        let records = MemberList::encode(changes).map_err(|error| StartError::Local(error.to_string()))?;
        let proposal = Proposal::new(Caller::Node, Change::Members(list.records.clone(), records));
        let written = self.components.proposer.propose(proposal, &mut Reservation::default()).await;
        self.components.driver.adopt_member_list();
        written.map(drop).map_err(|error| StartError::Local(error.to_string()))
    }
}

impl Draft<'_> {
    /// The record of an etcd-mode member that is current or lost, for the caller to change and commit.
    pub(super) fn record_of(&self, node: &NodeId) -> Option<(Registration, Membership)> {
        let record = self.records.iter().find(|record| record.node_id == *node)?;
        let membership = record.membership().filter(|membership| !membership.removed)?;
        Some((record.clone(), membership))
    }

    /// Commits the `changed` records, and copies them to the bucket.
    pub(super) async fn commit(mut self, changed: Vec<Registration>) -> Result<(), StartError> {
        let node = &self.node.components;
        let forgotten = self.oldest_tombstones(&changed);
        let store = &node.registry.store;
        let copy_to_bucket = async {
            for record in &changed {
                publish(store, record, Claim::Record).await?;
            }
            // After a failure, the next change does it.
            if !forgotten.is_empty()
                && let Err(error) = store.delete_registrations(&forgotten).await
            {
                tracing::debug!(%error, "could not delete the registrations of removed members");
            }
            Ok::<_, StartError>(())
        };

        // The same entry commits the starts that the list lacks. `None` deletes a record.
        self.starts.extend(changed.iter().map(|record| (record.node_id.clone(), Some(record.clone()))));
        self.starts.extend(forgotten.iter().map(|node| (node.clone(), None)));
        self.node.propose_records(&self.list, &self.starts).await?;

        let copy_timeout = hold::time_limit("member-copy-timeout", COPY_TIMEOUT);
        if !matches!(tokio::time::timeout(copy_timeout, copy_to_bucket).await, Ok(Ok(()))) {
            // The change is committed, and the refill task repairs the bucket's copy.
            store.guard.suspected.notify_one();
        }
        Ok(())
    }

    /// The removed members beyond those that are kept.
    fn oldest_tombstones(&self, changed: &[Registration]) -> Vec<NodeId> {
        let Some(manifest) = self.node.components.registry.manifest() else { return vec![] };
        let is_needed = |node: &NodeId| {
            manifest.election_participants().any(|voter| voter.node_id == *node) || self.node.is_connected(node)
        };
        let mut removed: Vec<_> = changed.iter().chain(&self.records).filter(|r| r.is_removed()).collect();
        removed.sort_by_key(|r| std::cmp::Reverse(r.removed_at()));
        removed
            .into_iter()
            .skip(REMOVED_MEMBERS_KEPT)
            .map(|r| r.node_id.clone())
            .filter(|node| !is_needed(node))
            .collect()
    }
}
