//! Narrows a revert to the keys that existed at the earlier point and are absent or terminating now.

use super::deletions::Deletion;
use super::hazards::Warnings;
use super::kubernetes::{CLAIMS, EVENTS, IP_ADDRESSES, Object, Owner, PODS, is_encrypted};
use super::plan::{Action, Plan, Skip, Step};
use super::selection::{Scope, Selection};
use super::subject::Subject;
use crate::{State, Values};
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// What an operator must know besides the plan's steps.
#[derive(Debug, Default)]
pub struct Review {
    /// Keys that were created again since the earlier point. They are left.
    pub existing: Vec<Box<[u8]>>,
    /// Events, IPAddresses, and Pods that a controller replaces.
    pub transient: usize,
    /// Objects that already had a `deletionTimestamp`. Kubernetes would finish deleting them.
    pub being_deleted: BTreeSet<Box<[u8]>>,
    /// The last revision before their deletion began, if the history has it.
    pub before_deletion: Option<Revision>,
    /// Namespaces and definitions that Kubernetes is still emptying, and that the plan does not revive.
    pub terminating: BTreeSet<Vec<u8>>,
    /// Namespaces and definitions that objects of the plan need, and that neither the plan nor the cluster has.
    pub missing: BTreeSet<Vec<u8>>,
    /// Owners that are neither in the plan nor among the keys that were read from the cluster.
    pub unknown_owners: BTreeSet<Owner>,
    /// Keys of the plan that had a newer value when they were deleted.
    pub changed_later: BTreeSet<Box<[u8]>>,
    /// Selected keys that were created after the earlier point, and deleted too.
    pub created_later: BTreeSet<Box<[u8]>>,
    /// Deleted objects that are not selected, and that objects of the plan owned.
    pub owned_elsewhere: BTreeSet<Box<[u8]>>,
    /// The objects that a terminating namespace or definition still has. Its controller may be about to delete them.
    pub survivors: Vec<Box<[u8]>>,
    /// Of the plan's legible objects.
    pub uids: BTreeSet<String>,
    pub has_claims: bool,
    pub hazards: Warnings,
}

/// Accompanies a [`Planner`](super::Planner): [`observe`](Self::observe) each key that it compares, [`narrow`](Self::narrow)
/// its plan, fetch the values, then [`finish`](Self::finish).
pub struct Undeleter<'a> {
    subject: &'a Subject,
    /// The selected keys of the earlier state, with their create revisions.
    earlier: BTreeMap<Box<[u8]>, Revision>,
    existing: Vec<Box<[u8]>>,
    /// Of the cluster's objects.
    uids: BTreeSet<String>,
    /// The cluster's namespaces and definitions.
    containers: BTreeSet<Vec<u8>>,
    /// The cluster's objects that have a `deletionTimestamp`.
    terminating: BTreeSet<Box<[u8]>>,
    /// Those whose deletion the history shows, and which can therefore be taken back.
    expected: BTreeSet<Box<[u8]>>,
    survivors: Vec<Box<[u8]>>,
}

impl<'a> Undeleter<'a> {
    /// Also returns the keys to read from the cluster, and removes all others from `earlier`. With `only`, it selects just
    /// the keys of that deletion.
    pub fn new(subject: &'a Subject, earlier: &mut State, only: Option<&Deletion>) -> (Self, Selection) {
        let mut scopes: BTreeSet<Scope> = subject.named_scopes().into_iter().chain(subject.context()).collect();
        for (plural, group) in subject.crds.iter().filter_map(|name| name.split_once('.')) {
            scopes.insert(Scope::Prefix(subject.layout.key(&format!("{group}/{plural}"), "")));
        }
        let mut selected: BTreeMap<Box<[u8]>, Revision> = BTreeMap::new();
        for (key, version) in &earlier.keys {
            if let Some(path) = subject.path_in_namespaces(key) {
                scopes.insert(Scope::Prefix(key[..key.len() - path.name.len()].to_vec()));
            }
            if subject.contains(key) && only.is_none_or(|deletion| deletion.versions.contains_key(key)) {
                selected.insert(key.clone(), version.create_revision);
            }
        }
        let read = Selection { scopes: scopes.into_iter().collect(), excluded: vec![] };
        earlier.keys.retain(|key, _| read.contains(key));
        let (existing, uids, containers, terminating, expected, survivors) = Default::default();
        (Self { subject, earlier: selected, existing, uids, containers, terminating, expected, survivors }, read)
    }

    /// Lets the plan give the objects that are still terminating their earlier values. The deletion must have ceased.
    pub fn expect_terminating(&mut self, deletion: &Deletion) {
        self.expected.extend(deletion.terminating.iter().cloned());
        if deletion.is_inferred {
            self.terminating.extend(deletion.terminating.iter().cloned());
        }
    }

    pub fn observe(&mut self, current: &KeyValue) {
        let key = &current.key[..];
        if self.earlier.get(key).is_some_and(|created| created.0 != current.create_revision) {
            self.existing.push(key.into());
        }
        if self.subject.layout.is_container(key) {
            self.containers.insert(key.to_vec());
        }
        let layout = &self.subject.layout;
        if let Some(path) = layout.path(key).filter(|path| ![EVENTS, PODS].contains(&path.resource))
            && layout.containers(path).any(|container| self.expected.contains(&container[..]))
            && self.subject.contains(key)
            && !self.expected.contains(key)
        {
            self.survivors.push(key.into());
        }
        if let Some(object) = self.subject.layout.path(key).and_then(|_| Object::of(&current.value)) {
            self.terminating.extend(object.is_being_deleted.then(|| key.into()));
            self.uids.insert(object.uid);
        }
    }

    /// Keeps the selected keys that are absent or can be revived, and skips those with a lease unless they are named.
    pub fn narrow(&self, plan: &mut Plan) {
        let is_wanted = |step: &Step| match step.action() {
            _ if !self.earlier.contains_key(&step.key) => false,
            Action::Create => true,
            Action::Update => self.can_revive(&step.key),
            Action::Delete => false,
        };
        plan.steps.retain(is_wanted);
        plan.skipped.retain(|(step, _)| is_wanted(step) && self.subject.layout.resource(&step.key) != EVENTS);
        plan.skip(|step| {
            let is_leased = step.wanted.is_some_and(|wanted| wanted.lease.0 != 0);
            let is_event = self.subject.layout.resource(&step.key) == EVENTS;
            (is_leased && !is_event && !self.subject.names(&step.key)).then_some(Skip::Leased)
        });
    }

    /// A prefix alone changes no existing key, and a kubelet does not take back a Pod that it has begun to stop.
    fn can_revive(&self, key: &[u8]) -> bool {
        let by_prefix = self.subject.selection.contains(key) && !self.subject.names(key);
        self.expected.contains(key)
            && self.terminating.contains(key)
            && !by_prefix
            && self.subject.layout.resource(key) != PODS
            && self.existing.iter().all(|other| **other != *key)
    }

    /// Removes the steps that their values rule out.
    pub fn finish(self, plan: &mut Plan, values: &Values) -> io::Result<Review> {
        let subject = self.subject;
        let layout = &self.subject.layout;
        let mut review = Review::default();
        let mut needed = BTreeSet::<Vec<u8>>::new();
        for step in std::mem::take(&mut plan.steps) {
            let Some(wanted) = step.wanted else { continue };
            let value = values.get(&wanted)?;
            let object = Object::of(&value);
            // The key only suggests the namespace, but an encrypted value has nothing else.
            let is_in_namespaces = object.as_ref().is_none_or(|object| subject.namespaces.contains(&object.namespace));
            if !subject.covers_directly(&step.key) && !is_in_namespaces {
                continue;
            }
            let path = layout.path(&step.key).filter(|_| object.is_some() || is_encrypted(&value));
            let resource = path.map_or("", |path| path.resource);
            let is_replaced = resource == PODS && object.as_ref().is_some_and(|object| object.has_controller);
            if ([EVENTS, IP_ADDRESSES].contains(&resource) || is_replaced) && !subject.names(&step.key) {
                review.transient += 1;
                continue;
            }
            review.has_claims |= resource == CLAIMS;
            needed.extend(path.into_iter().flat_map(|path| layout.containers(path)));
            if let Some(object) = object {
                review.being_deleted.extend(object.is_being_deleted.then(|| step.key.clone()));
                review.uids.insert(object.uid);
                review.unknown_owners.extend(object.owners);
            }
            plan.steps.push(step);
        }
        review.unknown_owners.retain(|owner| !review.uids.contains(&owner.uid) && !self.uids.contains(&owner.uid));
        let is_planned = |key: &[u8]| plan.steps.binary_search_by(|step| step.key[..].cmp(key)).is_ok();
        let named = subject.named_scopes();
        for key in self.containers.iter().filter(|key| self.terminating.contains(&key[..]) && !is_planned(key)) {
            if needed.contains(key) || named.contains(&Scope::Key(key.clone())) {
                review.terminating.insert(key.clone());
            }
        }
        needed.retain(|key| !is_planned(key) && !self.containers.contains(key));
        Ok(Review { existing: self.existing, survivors: self.survivors, missing: needed, ..review })
    }
}
