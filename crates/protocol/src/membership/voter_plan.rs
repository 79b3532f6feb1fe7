//! Plans changes of the voters (R10, R11): automatic ones, and those that an operator or a replica requests.

use crate::command::{BucketCall, Report};
use crate::config::{Millis, Settings};
use crate::delegation::Elections;
use crate::election::candidates::Candidates;
use crate::engine::Engine;
use crate::manifest::{Manifest, ProcessId, Recovered, default_member_id};
use crate::membership::change::ChangeHandler;
use crate::membership::rules;
use crate::message::Message;
use crate::outbox::{Outbox, Purpose};
use crate::quorum::{QuorumRule, Voter};
use crate::read::rules::has_released;
use crate::rejection::Rejection;
use crate::replication::primary::{Phase, Primary};
use crate::replication::streams::ReplicaProgress;
use netsy_api::ids::{LogIndex, NodeId};
use std::collections::BTreeMap;

/// The interval between two evaluations of the voter set.
const PLAN_INTERVAL: Millis = 100;
/// The least interval between two replacements of one node's incarnation in the voters. Two processes started with the
/// same node ID displace each other's stream until the older one notices and exits, which takes half a minute.
const REPLACE_INTERVAL: Millis = 2_000;
/// After an outage, unregistered voters get this long to register before a change revokes their witnesses (R11).
const REGISTRATION_WAIT: Millis = 10_000;
/// Beyond this many member IDs, the manifest drops those of forgotten nodes. It exceeds any `quorum` or `copies_min`, so the
/// number of IDs still shows whether the cluster's nodes could have committed on their disks (R32).
const MEMBER_IDS_KEPT: usize = 128;

/// The desired voters, and the nodes that still need a member ID.
struct Plan {
    voters: Vec<Voter>,
    members: Vec<NodeId>,
}

impl Plan {
    /// Writes the plan into `manifest`. Each new member whose default ID is taken gets its entry of `spare_ids`.
    fn apply(self, manifest: &mut Manifest, cluster_id: &str, spare_ids: Vec<u64>) {
        manifest.voters = self.voters;

        for (node, spare_id) in self.members.into_iter().zip(spare_ids) {
            let is_taken = |id: u64| manifest.members.values().any(|other| *other == id);
            let default_id = default_member_id(cluster_id, &node);
            let id = if is_taken(default_id) { spare_id } else { default_id };
            // If the spare ID is 0 (invalid) or also taken, the next plan tries again.
            if id != 0 && !is_taken(id) {
                manifest.members.insert(node, id);
            }
        }
    }
}

/// The nodes whose member IDs `manifest` can drop. A default ID follows from the name, so a node that returns gets it again.
fn surplus_member_ids(manifest: &Manifest, is_known: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
    let is_named = |node: &NodeId| {
        let mut voters = manifest.voters.iter().chain(&manifest.kept);
        let mut primaries = manifest.previous.iter().chain([&manifest.primary]);
        voters.any(|voter| voter.node_id == *node) || primaries.any(|primary| primary.node_id == *node)
    };
    let is_surplus = |(node, id): &(&NodeId, &u64)| {
        !is_known(node) && !is_named(node) && **id == default_member_id(&manifest.cluster_id, node)
    };

    let excess = manifest.members.len().saturating_sub(MEMBER_IDS_KEPT);
    manifest.members.iter().filter(is_surplus).take(excess).map(|(node, _)| node.clone()).collect()
}

impl Primary {
    /// The live replicas whose durable index reaches a recent end of the log, by node.
    fn caught_up(&self, now: Millis, silence: Millis) -> BTreeMap<&NodeId, &ReplicaProgress> {
        self.streams
            .values()
            .filter(|r| r.durable >= self.caught_up_index && now.saturating_sub(r.last_heard) <= silence)
            .map(|r| (&r.process.node_id, r))
            .collect()
    }

    /// Discounts time in which this process was paused or taking over, which must not count as silence of the voters.
    fn discount_pause(&mut self, now: Millis, silence: Millis) {
        let deaf = now.saturating_sub(std::mem::replace(&mut self.checked_at, now));
        if deaf > silence {
            for heard in self.voter_heard.values_mut() {
                *heard = heard.saturating_add(deaf).min(now);
            }
        }
    }

    /// Sends `Left` to the replicas that requested their removal and are no longer voters.
    pub(crate) fn confirm_leaves(&mut self, outbox: &mut Outbox) {
        let leavers: Vec<ProcessId> = self
            .streams
            .values()
            .filter(|r| self.leaving.contains(&r.process.voter()))
            .map(|r| r.process.clone())
            .collect();
        for process in leavers {
            self.confirm_leave(&process, outbox);
        }
    }

    fn confirm_leave(&mut self, process: &ProcessId, outbox: &mut Outbox) {
        let voter = process.voter();
        // During a joint change, the old rule still needs this voter. Elections also need a node whose log a recovery
        // kept, until the manifest clears that record (R12).
        if self.change.is_some() || self.manifest.election_participants().any(|needed| *needed == voter) {
            return;
        }
        self.leaving.retain(|v| *v != voter);
        outbox.send(&process.node_id.clone(), Message::Left { process: process.clone() });
    }
}

impl ChangeHandler<'_> {
    fn voters_limit(&self, quorum: i32) -> usize {
        self.config.settings.voters_max.max(1).min(rules::voters_max(quorum))
    }

    /// Like [`plan_voters`](Self::plan_voters), without waiting for the interval.
    pub(crate) fn plan_now(&mut self) {
        self.primary.next_plan = self.now;
        self.plan_voters();
    }

    /// Begins a change of the manifest (R10) if its voters, settings or records differ from what they should be.
    pub(crate) fn plan_voters(&mut self) {
        let now = self.now;
        if self.primary.phase == Phase::Ready {
            self.primary.discount_pause(now, self.config.heartbeat_timeout());
        }

        let may_change = rules::may_change(self.primary) && !self.primary.promised_later_term(self.log);
        if !may_change || self.primary.change.is_some() || now < self.primary.next_plan {
            return;
        }
        self.primary.next_plan = now + PLAN_INTERVAL;
        if self.lifecycle.transfer.is_some() || self.lifecycle.writes_paused() {
            return; // A transfer or shutdown has priority.
        }

        let wanted = self.primary.wanted;
        let manifest = &self.primary.manifest;
        let quorum = wanted.quorum.unwrap_or(manifest.quorum);
        let copies_min = wanted.copies_min.unwrap_or(manifest.copies_min);
        let elections = wanted.elections.unwrap_or(self.primary.delegating.elections);
        let settings_differ = (quorum, copies_min) != (manifest.quorum, manifest.copies_min)
            || elections != self.primary.delegating.elections;
        if !settings_differ {
            self.primary.wanted = Default::default();
        }

        // Earlier Primaries' leases have expired, so this node's setting can replace the manifest's.
        let read_lease = Some(self.config.settings.read_lease);
        // A failed transfer, or an earlier term of this process, released the read lease. That record must be removed
        // before a new lease is taken (R9).
        let released = has_released(&self.primary.manifest, self.config.me.session);
        let resumes_lease = !self.lifecycle.is_stopping() && released && manifest.rule().election == 0;
        let lease_differs = manifest.read_lease != read_lease || resumes_lease;

        // R12: the log that a recovery kept is uploaded by now, and any change clears `kept`.
        let recovered = self.recovered_from();
        let recovery_differs = recovered.is_some() || manifest.kept.is_some();

        let plan = self.plan();
        let needs_change = settings_differ || lease_differs || recovery_differs || plan.is_some() || wanted.rewrite;
        if !needs_change {
            // Replicas that requested their removal, and are no longer voters, are notified that they have left.
            return self.primary.confirm_leaves(self.outbox);
        }

        if self.is_postponed_by_outage() {
            return;
        }
        // A voter that only restarts must not cause a swap during an outage, so the bucket must respond first.
        let bucket_just_responded = self.bucket.age(now).is_some_and(|age| age <= PLAN_INTERVAL);
        if !self.primary.leaving.is_empty() && !bucket_just_responded {
            self.primary.next_plan = now;
            return self.manifest.refresh(now, self.outbox);
        }

        let new_members = plan.iter().flat_map(|plan| &plan.members);
        let spare_ids: Vec<u64> = new_members.map(|_| self.random.next() >> 1).collect();
        let cluster_id = self.config.cluster_id.clone();
        let surplus = surplus_member_ids(&self.primary.manifest, |node| self.nodes.get(node).is_some());
        // If the change needs the delegation revoked first (R16), this only requests that, and a later plan retries.
        self.begin_with(elections, |new| {
            for node in &surplus {
                new.members.remove(node);
            }
            new.quorum = quorum;
            new.copies_min = copies_min;
            new.read_lease = read_lease;
            if released {
                new.released = None;
            }
            new.recovered = recovered.or(new.recovered);
            if let Some(plan) = plan {
                plan.apply(new, &cluster_id, spare_ids);
            }
        });

        self.record_replaced_incarnations();
    }

    /// Whether a change must wait for the bucket, or for the voters that started without it to register.
    ///
    /// A swap that is sent into an outage leaves the change joint until the bucket is back, and then both sets of
    /// voters are needed. A change also revokes witnesses, which may be irreplaceable if the bucket fails again.
    fn is_postponed_by_outage(&self) -> bool {
        let has_witnessed = self.primary.stamped.any_counted();
        let awaits_registrations = has_witnessed && self.bucket.recovered_within(self.now, REGISTRATION_WAIT);
        self.bucket.calls_failing_since().is_some() || awaits_registrations
    }

    /// Starts the [`REPLACE_INTERVAL`] of each node whose vote the current change moves to a new incarnation.
    fn record_replaced_incarnations(&mut self) {
        let Primary { change: Some(change), manifest, replaced, .. } = &mut *self.primary else { return };
        for voter in &change.new.voters {
            if manifest.voters.iter().any(|old| old.node_id == voter.node_id && old != voter) {
                replaced.insert(voter.node_id.clone(), self.now);
            }
        }
    }

    /// The corrected recovery record, if a recovery started this term and the manifest's index is wrong (R12).
    ///
    /// The Elector knew only the nodes' logs. The takeover (R4) may have found entries in the object log that extend
    /// them or replace their tail.
    fn recovered_from(&self) -> Option<Recovered> {
        let noted = self.primary.manifest.recovered.filter(|r| r.term == self.primary.term)?;
        let index = self.log.runs().before(self.primary.term);
        (index != noted.index).then_some(Recovered { index, ..noted })
    }

    /// The voters and members that the manifest should have, or `None` if it needs no change.
    fn plan(&self) -> Option<Plan> {
        let primary = &*self.primary;
        let manifest = &primary.manifest;
        let heartbeat_timeout = self.config.heartbeat_timeout();
        let quorum = primary.wanted.quorum.unwrap_or(manifest.quorum);
        let copies_min = primary.wanted.copies_min.unwrap_or(manifest.copies_min);
        let limit = self.voters_limit(quorum);
        let me = self.config.me.voter();
        let caught_up = primary.caught_up(self.now, heartbeat_timeout);
        let mut voters = self.remaining_voters(&caught_up);

        // If the limit has fallen, the voters furthest behind become learners. This node never does.
        while voters.len() > limit {
            let durable = |v: &Voter| primary.tracker.as_ref().and_then(|t| t.durable_index_of(v)).unwrap_or_default();
            let furthest_behind = voters.iter().filter(|v| **v != me).min_by_key(|v| durable(v)).cloned()?;
            voters.retain(|v| *v != furthest_behind);
        }
        // R33: the Primary takes a vote, unless it is a learner that leads only because it had the best log.
        let candidates = Candidates { manifest, nodes: self.nodes };
        if !voters.contains(&me) && !candidates.leads_as_learner(&me) {
            if voters.len() >= limit {
                voters.pop();
            }
            voters.push(me.clone());
        }

        self.add_newcomers(&mut voters, &caught_up, limit);

        // While only uploads commit, no voter's copy is needed. Absent voters are dropped before copies start to count,
        // or writes and the next election would wait for them.
        // The exception is an operator's change of the settings: with copies_min 1, this node would then acknowledge
        // from its own disk alone, although the others may be away only briefly.
        let keeps_settings = (quorum, copies_min) == (manifest.quorum, manifest.copies_min);
        let copies_will_count = !QuorumRule::new(voters.len(), quorum, copies_min).only_object_log();
        if keeps_settings && copies_will_count && manifest.rule().only_object_log() {
            let is_live = |r: &ReplicaProgress| self.now.saturating_sub(r.last_heard) <= heartbeat_timeout;
            let follows = |v: &Voter| primary.streams.values().any(|r| r.process.voter() == *v && is_live(r));
            voters.retain(|v| *v == me || follows(v));
        }

        let streams = primary.streams.values().map(|r| &r.process.node_id);
        let members: Vec<NodeId> =
            streams.chain([&me.node_id]).filter(|node| !manifest.members.contains_key(*node)).cloned().collect();
        let mut old = manifest.voters.clone();
        let mut new = voters.clone();
        old.sort();
        new.sort();
        (old != new || !members.is_empty()).then_some(Plan { voters, members })
    }

    /// The manifest's voters without those that leave, are removed or are dead, each with its newest incarnation.
    fn remaining_voters(&self, caught_up: &BTreeMap<&NodeId, &ReplicaProgress>) -> Vec<Voter> {
        let me = self.config.me.voter();
        let timeout = self.removal_timeout();
        let is_dead = |voter: &Voter| timeout > 0 && self.silence_of(voter) >= timeout;
        let is_recent = |at: &Millis| self.now.saturating_sub(*at) < REPLACE_INTERVAL;
        let mut voters = vec![];
        for voter in &self.primary.manifest.voters {
            let is_being_removed = self.must_not_vote(&voter.node_id) && *voter != me;
            if self.primary.leaving.contains(voter) || is_being_removed {
                continue;
            }
            // A voter with a new incarnation is replaced in one change once that has caught up (R11). This does not
            // wait for its state to be built, because the old vote is lost anyway.
            let new_incarnation = caught_up.get(&voter.node_id).filter(|replica| replica.process.voter() != *voter);
            let was_just_replaced = self.primary.replaced.get(&voter.node_id).is_some_and(is_recent);
            match new_incarnation {
                _ if voter.node_id == me.node_id => voters.push(me.clone()),
                Some(replica) if replica.stopping => {}
                Some(replica) if !was_just_replaced => voters.push(replica.process.voter()),
                _ if is_dead(voter) => {}
                _ => voters.push(voter.clone()),
            }
        }
        voters
    }

    /// How long a voter may be silent before it loses its vote. 0 means never.
    fn removal_timeout(&self) -> Millis {
        let Settings { deregistration_timeout, leader_timeout, .. } = self.config.settings;
        let manifest = &self.primary.manifest;

        // Without the other of two voters, writes already commit through the bucket, and would after its removal too. Its
        // vote then protects nothing, and only makes the next election wait for one of the two disks.
        let has_second_copy = manifest.voters.len() == 2 && !manifest.rule().only_object_log();
        let needs_bucket_alone = QuorumRule::new(1, manifest.quorum, manifest.copies_min).only_object_log();
        if has_second_copy && needs_bucket_alone {
            return deregistration_timeout.min(leader_timeout);
        }
        deregistration_timeout
    }

    /// Gives a vote to the `caught_up` replicas that may have one: each in place of a silent voter, or else while there
    /// are fewer `voters` than the `limit`.
    fn add_newcomers(&self, voters: &mut Vec<Voter>, caught_up: &BTreeMap<&NodeId, &ReplicaProgress>, limit: usize) {
        let me = self.config.me.voter();
        let replaces_silent_voters = rules::replaces_silent_voters(self.config);
        let is_silent = |voter: &Voter| self.silence_of(voter) > self.config.heartbeat_timeout();

        // A voter that has just lost its stream either returns or falls silent within the heartbeat timeout.
        let has_stream = |voter: &Voter| self.primary.streams.values().any(|r| r.process.voter() == *voter);
        let is_in_doubt = |voter: &Voter| *voter != me && !has_stream(voter) && !is_silent(voter);
        if replaces_silent_voters && voters.iter().any(is_in_doubt) {
            return;
        }

        // A replica that is still building its state could be elected, and would keep writes waiting. So it is promoted
        // afterwards, unless no other voter is live.
        let (building, built): (Vec<&ReplicaProgress>, _) =
            caught_up.values().copied().partition(|replica| replica.building);
        for (replicas, are_building) in [(built, false), (building, true)] {
            let has_live_voter = voters.iter().any(|voter| *voter != me && !is_silent(voter));
            if are_building && has_live_voter {
                break;
            }

            for replica in replicas {
                let is_voter = voters.iter().any(|voter| voter.node_id == replica.process.node_id);
                if is_voter || !self.may_get_vote(replica) {
                    continue;
                }

                let longest_silent = voters.iter().filter(|voter| is_silent(voter)).max_by_key(|v| self.silence_of(v));
                if replaces_silent_voters && let Some(replaced) = longest_silent.cloned() {
                    voters.retain(|voter| *voter != replaced);
                }
                if voters.len() < limit {
                    voters.push(replica.process.voter());
                }
            }
        }
    }

    fn may_get_vote(&self, replica: &ReplicaProgress) -> bool {
        let node = &replica.process.node_id;
        let is_leaving = replica.stopping || self.primary.leaving.contains(&replica.process.voter());
        !is_leaving && !self.must_not_vote(node) && !self.nodes.is_held_learner(node)
    }

    /// Whether an operator has asked for the removal of `node`.
    fn must_not_vote(&self, node: &NodeId) -> bool {
        self.primary.removing.contains(node) || self.nodes.is_vote_withheld(node)
    }

    /// How long this Primary has not heard from `voter`. Zero for the Primary itself.
    fn silence_of(&self, voter: &Voter) -> Millis {
        if *voter == self.config.me.voter() {
            return 0;
        }

        let heard = self.primary.voter_heard.get(voter).copied().unwrap_or(self.primary.since);
        self.now.saturating_sub(heard)
    }

    fn remove_node(&mut self, node: NodeId) {
        let now = self.now;
        let running =
            node == self.config.me.node_id || self.primary.streams.values().any(|r| r.process.node_id == node);
        if running {
            return self.outbox.report(Report::Declined(Rejection::NodeRunning(node.clone())));
        }
        self.plan_removal(node);
        self.primary.next_plan = now;
        self.plan_voters();
    }

    /// The next change removes `node`.
    fn plan_removal(&mut self, node: NodeId) {
        if !self.primary.removing.contains(&node) {
            self.primary.removing.push(node.clone());
        }
        if let Some(known) = self.nodes.get(&node) {
            let incarnation = known.incarnation;
            self.outbox.call_bucket(Purpose::MarkOther, BucketCall::MarkStopped { node_id: node, incarnation });
        }
    }

    /// The next change removes the voters that stopped with their vote.
    pub(crate) fn remove_resting_voters(&mut self) {
        let Primary { manifest, streams, removing, .. } = &*self.primary;
        let runs = |node: &NodeId| streams.values().any(|r| r.process.node_id == *node && !r.stopping);
        let resting = manifest.voters.iter().map(|voter| &voter.node_id);
        let resting =
            resting.filter(|node| self.nodes.resting.contains(*node) && !runs(node) && !removing.contains(node));
        for node in resting.cloned().collect::<Vec<_>>() {
            self.plan_removal(node);
        }
    }

    fn leave(&mut self, process: &ProcessId) {
        let now = self.now;
        let voter = process.voter();
        for replica in self.primary.streams.values_mut().filter(|r| r.process == *process) {
            replica.stopping = true;
        }
        if !self.primary.leaving.contains(&voter) {
            self.primary.leaving.push(voter);
        }
        self.primary.next_plan = now;
        self.plan_voters();
        self.primary.confirm_leave(process, self.outbox);
    }
}

impl Engine {
    pub(crate) fn on_set_cluster(&mut self, quorum: Option<i32>, copies_min: Option<usize>) {
        let bad = quorum.is_some_and(|q| q < -1) || copies_min == Some(0);
        let Some(mut handler) = self.change_handler().filter(|h| h.primary.phase == Phase::Ready && !bad) else {
            let why = if bad { Rejection::InvalidQuorum } else { Rejection::NotPrimary };
            return self.outbox.report(Report::Declined(why));
        };
        let wanted = &mut handler.primary.wanted;
        wanted.quorum = quorum.or(wanted.quorum);
        wanted.copies_min = copies_min.or(wanted.copies_min);
        handler.plan_now();
    }

    pub(crate) fn on_set_elections(&mut self, elections: Elections) {
        let Some(mut handler) = self.change_handler().filter(|h| h.primary.phase == Phase::Ready) else {
            return self.outbox.report(Report::Declined(Rejection::NotPrimary));
        };
        handler.primary.wanted.elections = Some(elections);
        handler.plan_now();
    }

    /// The durable index of `node`, voter or learner, if it follows this Primary.
    pub fn durable_index_of(&self, node: &NodeId) -> Option<LogIndex> {
        self.primary.as_ref()?.streams.values().filter(|r| r.process.node_id == *node).map(|r| r.durable).max()
    }

    pub(crate) fn on_remove_node(&mut self, node: NodeId) {
        match self.change_handler().filter(|h| h.primary.phase == Phase::Ready) {
            Some(mut handler) => handler.remove_node(node),
            None => self.outbox.report(Report::Declined(Rejection::NotPrimary)),
        }
    }

    /// Handles a replica's request to leave the voters before it shuts down.
    pub(crate) fn on_leave(&mut self, from: NodeId, process: ProcessId) {
        if process.node_id != from {
            return; // A node may remove only itself.
        }
        if let Some(mut handler) = self.change_handler().filter(|h| h.primary.phase == Phase::Ready) {
            handler.leave(&process);
            self.revoke_if_wanted();
            self.advance_shutdown();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::manifest;

    #[test]
    fn only_the_default_ids_of_forgotten_nodes_are_dropped_and_only_beyond_the_bound() {
        let id = |name: &str| NodeId::new(name).expect("a name");
        let mut manifest = manifest(&["a"], -1);
        let cluster = manifest.cluster_id.clone();
        let member = |node: NodeId| (node.clone(), default_member_id(&cluster, &node));

        manifest.members = (0..MEMBER_IDS_KEPT - 3).map(|number| member(id(&format!("n{number:03}")))).collect();
        manifest.members.extend([member(id("a")), member(id("b-known")), (id("c-imported"), 7)]);
        let surplus = |manifest: &Manifest| surplus_member_ids(manifest, |node| node.as_str() == "b-known");
        assert!(surplus(&manifest).is_empty());

        manifest.members.extend([member(id("x")), member(id("y"))]);
        assert_eq!(surplus(&manifest), [id("n000"), id("n001")]);
    }
}
