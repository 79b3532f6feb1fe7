//! Who should vote: what a Primary changes by itself (R10, R11), and what it is asked to.

use crate::command::{Command, Report, StoreCall};
use crate::config::Millis;
use crate::engine::Engine;
use crate::manifest::{ProcessId, Recovered, usual_member_id};
use crate::message::Message;
use crate::outbox::Purpose;
use crate::primary::{Phase, Primary};
use crate::quorum::{QuorumRule, Voter};
use crate::streams::Replica;
use netsy_api::ids::{LogIndex, NodeId};
use std::collections::BTreeMap;

/// Pause between two looks at who should vote.
const PLAN_PAUSE: Millis = 100;
/// Pause between two databases of one node that get its vote. Two processes that were started under one name take the stream from
/// each other until the older one hears of it and ends, which takes half a minute.
const REPLACE_PAUSE: Millis = 2_000;
/// After an outage, unregistered voters get this long to register before a change revokes their witnesses (R11).
const REGISTRATION_WAIT: Millis = 10_000;

/// The set that should vote and the member ids that are missing; `None`: all is as it should be.
struct Plan {
    voters: Vec<Voter>,
    members: Vec<NodeId>,
}

impl Primary {
    /// Replicas that have caught up, by node: those that hold the log as it was a moment ago.
    fn caught_up(&self, now: Millis, silence: Millis) -> BTreeMap<&NodeId, &Replica> {
        self.streams
            .values()
            .filter(|r| r.held >= self.end_before && now.saturating_sub(r.last_heard) <= silence)
            .map(|r| (&r.process.node_id, r))
            .collect()
    }

    /// Time in which this node could hear nobody, as it slept or was taking over, is no silence of the voters.
    fn listen(&mut self, now: Millis, silence: Millis) {
        let deaf = now.saturating_sub(std::mem::replace(&mut self.listened, now));
        if deaf > silence {
            for heard in self.voter_heard.values_mut() {
                *heard = heard.saturating_add(deaf).min(now);
            }
        }
    }
}

impl Engine {
    /// The most voters there may be: with a static quorum of N at most 2N + 1, so that neither a commit nor an election
    /// needs more than N + 1 (flaw 20).
    fn voters_limit(&self, quorum: i32) -> usize {
        let unbounded = crate::mutant::mutant!(self, StaticQuorumUnbounded);
        let fixed = usize::try_from(quorum).ok().filter(|n| *n > 0 && !unbounded).map(|n| 2 * n + 1);
        self.config.settings.voters_max.max(1).min(fixed.unwrap_or(usize::MAX))
    }

    pub(crate) fn plan_voters(&mut self) {
        let now = self.now;
        let bound = self.is_bound();
        let silence = self.config.silence();
        let Some(primary) = &mut self.primary else { return };
        if primary.phase == Phase::Ready {
            primary.listen(now, silence);
        }
        let early = crate::mutant::mutant!(self, ChangeBeforeReady) && primary.uploads();
        if primary.phase != Phase::Ready && !early || primary.change.is_some() || bound || now < primary.next_plan {
            return;
        }
        primary.next_plan = now + PLAN_PAUSE;
        if self.lifecycle.hand_over.is_some() || self.lifecycle.stop.as_ref().is_some_and(|stop| stop.paused) {
            return; // One thing at a time.
        }
        let Some(primary) = &self.primary else { return };
        let wanted = primary.wanted;
        let manifest = &primary.manifest;
        let quorum = wanted.quorum.unwrap_or(manifest.quorum);
        let copies = wanted.copies_min.unwrap_or(manifest.copies_min);
        let numbers = (quorum, copies) != (manifest.quorum, manifest.copies_min);
        // Leases of those before are over: from here on this node's setting counts.
        let read_lease = Some(self.config.settings.read_lease);
        let other_lease = manifest.read_lease != read_lease;
        if !numbers && let Some(primary) = &mut self.primary {
            primary.wanted = Default::default();
        }
        let plan = self.plan();
        // A hand-over that came to nothing, or an earlier term of this process, gave the read lease up: taken back
        // here, before there is one again (R9).
        let me = self.config.me.session;
        let lease_back = !self.lifecycle.is_stopping()
            && !crate::mutant::mutant!(self, ReleasedLeaseUsed)
            && self
                .primary
                .as_ref()
                .is_some_and(|p| p.manifest.released == Some(me) && p.manifest.rule().election == 0);
        let recovered = self.recovered_from();
        // R12: noted by any change.
        let safe = self.primary.as_ref().is_some_and(|p| p.manifest.kept.is_some());
        let rewrite = wanted.rewrite;
        if !numbers && !other_lease && plan.is_none() && !lease_back && recovered.is_none() && !safe && !rewrite {
            return self.answer_leavers();
        }
        // A swap that is sent into an outage leaves the change joint until the bucket is back, and then both sets of voters
        // are needed. A voter that restarts should not cause that, so the bucket must respond first.
        // A change also revokes witnesses, which may be irreplaceable if the bucket fails again.
        let has_witnessed = self.primary.as_ref().is_some_and(|primary| primary.stamped.any_counted());
        if self.store.calls_failing_since().is_some()
            || has_witnessed && self.store.recovered_within(now, REGISTRATION_WAIT)
        {
            return;
        }
        if let Some(primary) = self.primary.as_mut().filter(|primary| !primary.leaving.is_empty())
            && self.store.age(now).is_none_or(|age| age > PLAN_PAUSE)
        {
            primary.next_plan = now;
            return self.manifest.refresh(now, &mut self.outbox);
        }
        let spare: Vec<u64> = plan.iter().flat_map(|p| &p.members).map(|_| self.random.next() >> 1).collect();
        if let (Some(plan), Some(primary)) = (&plan, &mut self.primary) {
            let before = &primary.manifest.voters;
            for voter in &plan.voters {
                if before.iter().any(|old| old.node_id == voter.node_id && old != voter) {
                    primary.replaced.insert(voter.node_id.clone(), now);
                }
            }
        }
        let cluster_id = self.config.cluster_id.clone();
        let kept = crate::mutant::mutant!(self, ReleasedLeaseUsed);
        self.begin_change(|m| {
            (m.quorum, m.copies_min, m.read_lease) = (quorum, copies, read_lease);
            m.released = m.released.filter(|session| *session != me || kept);
            m.recovered = recovered.or(m.recovered);
            let Some(plan) = plan else { return };
            m.voters = plan.voters;
            for (node, spare) in plan.members.into_iter().zip(spare) {
                let usual = usual_member_id(&cluster_id, &node);
                let taken = |m: &crate::manifest::Manifest, id: u64| m.members.values().any(|other| *other == id);
                let id = if taken(m, usual) { spare } else { usual };
                // 0 is no member id, and one that is taken, too, waits for the next plan.
                if id != 0 && !taken(m, id) {
                    m.members.insert(node, id);
                }
            }
        });
    }

    /// R12: where this term began after voters were given up, if the manifest does not say so yet. Who elected knew the
    /// logs of the nodes; what the object log holds beyond them, or in place of their end, was found when this Primary took
    /// over (R4).
    fn recovered_from(&self) -> Option<Recovered> {
        let primary = self.primary.as_ref()?;
        let noted = primary.manifest.recovered.filter(|r| r.term == primary.term)?;
        let index = self.log.runs().before(primary.term);
        (index != noted.index).then_some(Recovered { index, ..noted })
    }

    fn plan(&self) -> Option<Plan> {
        let primary = self.primary.as_ref()?;
        let manifest = &primary.manifest;
        let (now, silence) = (self.now, self.config.silence());
        let quorum = primary.wanted.quorum.unwrap_or(manifest.quorum);
        let copies_min = primary.wanted.copies_min.unwrap_or(manifest.copies_min);
        let limit = self.voters_limit(quorum);
        let me = self.config.me.voter();
        let caught_up = primary.caught_up(now, silence);
        let timeout = self.config.settings.deregistration_timeout;
        let heard = |v: &Voter| primary.voter_heard.get(v).copied().unwrap_or(primary.since);
        let dead = |v: &Voter| *v != me && timeout > 0 && now.saturating_sub(heard(v)) >= timeout;
        let lately =
            |node: &NodeId| primary.replaced.get(node).is_some_and(|at| now.saturating_sub(*at) < REPLACE_PAUSE);
        let mut voters: Vec<Voter> = vec![];
        for voter in &manifest.voters {
            let goes = primary.leaving.contains(voter) || primary.removing.contains(&voter.node_id) && *voter != me;
            if goes {
                continue;
            }
            // Registered with another database: replaced in one change, once the new one has caught up (R11). That does
            // not wait for its state to be built: the old one's vote is lost.
            if voter.node_id == me.node_id {
                voters.push(me.clone());
                continue;
            }
            match caught_up.get(&voter.node_id) {
                Some(replica) if replica.process.voter() != *voter && (replica.stopping || !lately(&voter.node_id)) => {
                    if !replica.stopping {
                        voters.push(replica.process.voter());
                    }
                }
                _ if dead(voter) => {}
                _ => voters.push(voter.clone()),
            }
        }
        // A static quorum that became smaller: those furthest behind become learners; never this node.
        while voters.len() > limit {
            let held = |v: &Voter| primary.tracker.as_ref().and_then(|t| t.held_by(v)).unwrap_or_default();
            let last = voters.iter().filter(|v| **v != me).min_by_key(|v| held(v)).cloned()?;
            voters.retain(|v| *v != last);
        }
        if !voters.contains(&me) {
            if voters.len() >= limit {
                voters.pop();
            }
            voters.push(me.clone());
        }
        // A replica whose state is still being built could be elected, and would keep writes waiting: it gets its vote
        // after that, or at once where no other voter is there.
        for building in [false, true] {
            let followed = voters.iter().any(|v| *v != me && now.saturating_sub(heard(v)) <= silence);
            if building && followed {
                break;
            }
            for (node, replica) in caught_up.iter().filter(|(_, r)| r.building == building) {
                let voter = replica.process.voter();
                let known = voters.iter().any(|v| v.node_id == **node);
                let leaving = primary.leaving.contains(&voter) || primary.removing.contains(*node);
                let held = self.nodes.is_held_learner(node);
                if !known && !replica.stopping && !leaving && !held && voters.len() < limit {
                    voters.push(voter);
                }
            }
        }
        // As long as the bucket alone commits, nobody's copy is needed. To begin to count with one that is not there would make
        // writes wait for it, and the next election. Not where an operator makes copies count: with copies_min 1 this node
        // would acknowledge from its own disk alone, though the others are away for a moment only.
        let same = (quorum, copies_min) == (manifest.quorum, manifest.copies_min);
        let counts = !QuorumRule::new(voters.len(), quorum, copies_min).only_object_log();
        if same && counts && manifest.rule().only_object_log() {
            let here = |r: &Replica| now.saturating_sub(r.last_heard) <= silence;
            let follows = |v: &Voter| primary.streams.values().any(|r| r.process.voter() == *v && here(r));
            voters.retain(|v| *v == me || follows(v));
        }
        let streams = primary.streams.values().map(|r| &r.process.node_id);
        let members: Vec<NodeId> =
            streams.chain([&me.node_id]).filter(|node| !manifest.members.contains_key(*node)).cloned().collect();
        let (mut old, mut new) = (manifest.voters.clone(), voters.clone());
        old.sort();
        new.sort();
        (old != new || !members.is_empty()).then_some(Plan { voters, members })
    }

    // ---- what it is asked to ----

    pub(crate) fn on_set_cluster(&mut self, quorum: Option<i32>, copies_min: Option<usize>) {
        let bad = quorum.is_some_and(|q| q < -1) || copies_min == Some(0);
        let Some(primary) = self.primary.as_mut().filter(|p| p.phase == Phase::Ready && !bad) else {
            let why = if bad {
                "quorum must be -1, 0 or a number of replicas, and copies_min at least 1"
            } else {
                "this node is not Primary"
            };
            return self.outbox.report(Report::Declined(why.into()));
        };
        primary.wanted.quorum = quorum.or(primary.wanted.quorum);
        primary.wanted.copies_min = copies_min.or(primary.wanted.copies_min);
        primary.next_plan = self.now;
        self.plan_voters();
    }

    /// Makes a Primary write the manifest again under R10, with the same voters and quorum, so that the driver can update
    /// fields that the engine does not know. Best effort: the caller repeats it until the write is visible.
    pub fn request_manifest_rewrite(&mut self) {
        if let Some(primary) = &mut self.primary {
            primary.wanted.rewrite = true;
        }
    }

    /// Sets whether `node` stays a learner after it has caught up. This only delays a promotion: a voter keeps its vote.
    pub fn hold_learner(&mut self, node: &NodeId, held: bool) {
        self.nodes.hold_learner(node, held);
    }

    /// How much of the log `node` holds durably, if it follows this Primary. Unlike the commit tracker, this covers learners.
    pub fn held_by_replica(&self, node: &NodeId) -> Option<LogIndex> {
        self.primary.as_ref()?.streams.values().filter(|r| r.process.node_id == *node).map(|r| r.held).max()
    }

    pub(crate) fn on_remove_node(&mut self, node: NodeId) {
        let now = self.now;
        let Some(primary) = self.primary.as_mut().filter(|p| p.phase == Phase::Ready) else {
            return self.outbox.report(Report::Declined("this node is not Primary".into()));
        };
        let running = node == self.config.me.node_id || primary.streams.values().any(|r| r.process.node_id == node);
        if running {
            return self
                .outbox
                .report(Report::Declined(format!("node {node} is running: stop it, it leaves by itself")));
        }
        if !primary.removing.contains(&node) {
            primary.removing.push(node.clone());
        }
        primary.next_plan = now;
        if let Some(known) = self.nodes.get(&node) {
            let incarnation = known.incarnation;
            self.outbox.store(Purpose::MarkOther, StoreCall::MarkStopped { node_id: node, incarnation });
        }
        self.plan_voters();
    }

    /// A replica stops gracefully.
    pub(crate) fn on_leave(&mut self, from: NodeId, process: ProcessId) {
        let now = self.now;
        let Some(primary) = self.primary.as_mut().filter(|p| p.phase == Phase::Ready) else { return };
        if process.node_id != from {
            return; // A node speaks for itself only.
        }
        let voter = process.voter();
        for replica in primary.streams.values_mut().filter(|r| r.process == process) {
            replica.stopping = true;
        }
        if !primary.leaving.contains(&voter) {
            primary.leaving.push(voter);
        }
        primary.next_plan = now;
        self.plan_voters();
        self.answer_leavers_of(&process);
        self.stop_may_go_on();
    }

    /// Tells those that asked to leave and are no voters any more.
    pub(crate) fn answer_leavers(&mut self) {
        let Some(primary) = &self.primary else { return };
        let leavers: Vec<ProcessId> = primary
            .streams
            .values()
            .filter(|r| primary.leaving.contains(&r.process.voter()))
            .map(|r| r.process.clone())
            .collect();
        for process in leavers {
            self.answer_leavers_of(&process);
        }
    }

    fn answer_leavers_of(&mut self, process: &ProcessId) {
        let Some(primary) = &mut self.primary else { return };
        let voter = process.voter();
        // While a change is under way, the old rule still needs it. So do elections where a recovery kept its log, until the
        // manifest says so no more (R12).
        if primary.change.is_some() || primary.manifest.waited_for().any(|needed| *needed == voter) {
            return;
        }
        primary.leaving.retain(|v| *v != voter);
        self.outbox.send(&process.node_id.clone(), Message::Left { process: process.clone() });
    }

    pub(crate) fn flush_all(&mut self) {
        let end = self.log.end().last_index;
        self.outbox.push(Command::Flush(end));
    }
}
