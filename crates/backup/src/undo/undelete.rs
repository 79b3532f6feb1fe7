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
    /// The UIDs of the plan's unencrypted objects.
    pub uids: BTreeSet<String>,
    /// The claims of the plan, and the selected claims that are terminating. Each is checked after the plan is written.
    pub claims: BTreeSet<Box<[u8]>>,
    /// A claim of the plan is encrypted, which hides its volume.
    pub has_encrypted_claims: bool,
    pub hazards: Warnings,
}

/// Accompanies a [`Planner`](super::Planner): [`observe`](Self::observe) each key that it compares,
/// [`narrow`](Self::narrow) its plan, fetch the values, then [`finish`](Self::finish).
pub struct Undeleter<'a> {
    subject: &'a Subject,
    /// The selected keys of the earlier state, with their create revisions.
    earlier: BTreeMap<Box<[u8]>, Revision>,
    recreated: Vec<Box<[u8]>>,
    /// The UIDs of the cluster's objects.
    uids: BTreeSet<String>,
    /// The cluster's namespaces and definitions.
    containers: BTreeSet<Vec<u8>>,
    /// The cluster's objects that have a `deletionTimestamp`.
    terminating: BTreeSet<Box<[u8]>>,
    /// The terminating objects whose deletion the history shows, and which can therefore be revived.
    terminating_in_history: BTreeSet<Box<[u8]>>,
    survivors: Vec<Box<[u8]>>,
}

impl<'a> Undeleter<'a> {
    /// Also returns the keys to read from the cluster, and removes all other keys from `earlier`. With `only`, just the
    /// subject's keys that this deletion removed are undeleted.
    pub fn new(subject: &'a Subject, earlier: &mut State, only: Option<&Deletion>) -> (Self, Selection) {
        let mut scopes: BTreeSet<Scope> = subject.named_scopes().into_iter().collect();
        scopes.extend(subject.context());
        for (plural, group) in subject.crds.iter().filter_map(|name| name.split_once('.')) {
            scopes.insert(Scope::Prefix(subject.layout.key(&format!("{group}/{plural}"), "")));
        }

        let mut selected: BTreeMap<Box<[u8]>, Revision> = BTreeMap::new();
        for (key, version) in &earlier.keys {
            // A selected namespace has no single prefix, so read `RESOURCE/NAMESPACE/` for each resource that it had.
            if let Some(path) = subject.path_in_namespaces(key) {
                scopes.insert(Scope::Prefix(key[..key.len() - path.name.len()].to_vec()));
            }

            let is_selected = subject.contains(key) && only.is_none_or(|deletion| deletion.versions.contains_key(key));
            if is_selected {
                selected.insert(key.clone(), version.create_revision);
            }
        }

        let read = Selection { scopes: scopes.into_iter().collect(), excluded: vec![] };
        earlier.keys.retain(|key, _| read.contains(key));

        let undeleter = Self {
            subject,
            earlier: selected,
            recreated: vec![],
            uids: BTreeSet::new(),
            containers: BTreeSet::new(),
            terminating: BTreeSet::new(),
            terminating_in_history: BTreeSet::new(),
            survivors: vec![],
        };
        (undeleter, read)
    }

    /// Lets the plan give the objects that are still terminating their earlier values. The deletion must have ceased.
    pub fn expect_terminating(&mut self, deletion: &Deletion) {
        self.terminating_in_history.extend(deletion.terminating.iter().cloned());

        // An inferred deletion has encrypted values, in which `observe` cannot see the `deletionTimestamp`.
        if deletion.is_inferred {
            self.terminating.extend(deletion.terminating.iter().cloned());
        }
    }

    /// Takes note of one of the cluster's live keys.
    pub fn observe(&mut self, current: &KeyValue) {
        let layout = &self.subject.layout;
        let key = &current.key[..];
        let was_recreated = self.earlier.get(key).is_some_and(|created| created.0 != current.create_revision);
        if was_recreated {
            self.recreated.push(key.into());
        }

        // The rest concerns only Kubernetes' keys. A container is a namespace or CRD.
        let Some(path) = layout.path(key) else { return };
        if layout.is_container(key) {
            self.containers.insert(key.to_vec());
        }

        // A survivor is a selected object that the deletion of its container has not reached yet, but still may.
        let is_short_lived = [EVENTS, PODS].contains(&path.resource);
        let is_terminating = |key: &[u8]| self.terminating_in_history.contains(key);
        let is_at_risk = !is_short_lived && layout.containers(path).any(|container| is_terminating(&container));
        if is_at_risk && self.subject.contains(key) && !is_terminating(key) {
            self.survivors.push(key.into());
        }

        // An encrypted value does not decode.
        let Some(object) = Object::of(&current.value) else { return };
        if object.is_being_deleted {
            self.terminating.insert(key.into());
        }
        self.uids.insert(object.uid);
    }

    /// Narrows a revert's plan to the steps that undelete a key. Skipped steps are not written, but are reported.
    pub fn narrow(&self, plan: &mut Plan) {
        // Kubernetes' Events all have leases, and are too many to report singly. `finish` drops the unnamed Events.
        let is_event = |step: &Step| self.subject.layout.resource(&step.key) == EVENTS;
        plan.steps.retain(|step| self.undeletes(step));
        plan.skipped.retain(|(step, _)| self.undeletes(step) && !is_event(step));

        // A lease's holder would not know that it has the key again, so the operator must name the exact key.
        plan.skip(|step| {
            let is_leased = step.wanted.is_some_and(|wanted| wanted.lease.0 != 0);
            let must_be_named = is_leased && !is_event(step);
            (must_be_named && !self.subject.names(&step.key)).then_some(Skip::Leased)
        });
    }

    /// Whether the step brings back a selected key that is absent, or revives a selected object that is terminating.
    fn undeletes(&self, step: &Step) -> bool {
        let is_selected = self.earlier.contains_key(&step.key);
        if !is_selected {
            return false;
        }

        match step.action() {
            Action::Create => true,
            Action::Update => self.can_revive(&step.key),
            Action::Delete => false,
        }
    }

    /// Whether the plan may overwrite an existing Kubernetes object with its value from before it began terminating.
    fn can_revive(&self, key: &[u8]) -> bool {
        // Both the history and the live cluster must show the unfinished deletion.
        let is_terminating = self.terminating_in_history.contains(key) && self.terminating.contains(key);
        if !is_terminating {
            return false;
        }

        // An undelete of a prefix never changes an existing key.
        let is_selected_by_prefix = self.subject.selection.contains(key) && !self.subject.names(key);
        // A kubelet does not resume a Pod that it has begun to stop.
        let is_pod = self.subject.layout.resource(key) == PODS;
        if is_selected_by_prefix || is_pod {
            return false;
        }

        // A key that was deleted and created again holds another object than the earlier state's.
        let was_recreated = self.recreated.iter().any(|recreated| **recreated == *key);
        !was_recreated
    }

    /// Removes the steps that their values rule out, and returns what the operator must know about the remaining plan.
    pub fn finish(self, plan: &mut Plan, values: &Values) -> io::Result<Review> {
        let subject = self.subject;
        let layout = &subject.layout;
        let mut review = Review::default();
        let mut needed_containers = BTreeSet::<Vec<u8>>::new();
        for step in std::mem::take(&mut plan.steps) {
            // A step without a wanted version is a delete, which an undelete never makes.
            let Some(wanted) = step.wanted else { continue };
            let value = values.get(&wanted)?;
            let object = Object::of(&value);

            // A key only suggests its namespace, so the value must confirm it, unless the value is encrypted or no
            // object.
            let is_selected_by_namespace = !subject.covers_directly(&step.key);
            let is_elsewhere = object.as_ref().is_some_and(|object| !subject.namespaces.contains(&object.namespace));
            if is_selected_by_namespace && is_elsewhere {
                continue;
            }

            let is_kubernetes_value = object.is_some() || is_encrypted(&value);
            let path = if is_kubernetes_value { layout.path(&step.key) } else { None };
            let resource = path.map_or("", |path| path.resource);

            // Kubernetes replaces or does not need transient objects, so they come back only if the operator names
            // them.
            let is_controlled_pod = resource == PODS && object.as_ref().is_some_and(|pod| pod.has_controller);
            let is_transient = is_controlled_pod || [EVENTS, IP_ADDRESSES].contains(&resource);
            if is_transient && !subject.names(&step.key) {
                review.transient += 1;
                continue;
            }

            if resource == CLAIMS {
                review.claims.insert(step.key.clone());
                review.has_encrypted_claims |= object.is_none();
            }
            if let Some(path) = path {
                needed_containers.extend(layout.containers(path));
            }
            if let Some(object) = object {
                if object.is_being_deleted {
                    review.being_deleted.insert(step.key.clone());
                }
                review.uids.insert(object.uid);
                review.unknown_owners.extend(object.owners);
            }
            plan.steps.push(step);
        }

        review.unknown_owners.retain(|owner| {
            let is_in_plan = review.uids.contains(&owner.uid);
            let is_in_cluster = self.uids.contains(&owner.uid);
            !is_in_plan && !is_in_cluster
        });

        // A claim that a Pod uses is only marked by its deletion, and the plan may not revive it.
        let is_selected_claim = |key: &[u8]| layout.resource(key) == CLAIMS && subject.contains(key);
        review.claims.extend(self.terminating.iter().filter(|key| is_selected_claim(key)).cloned());

        self.review_containers(plan, needed_containers, &mut review);
        Ok(Review { existing: self.recreated, survivors: self.survivors, ..review })
    }

    /// Reports the namespaces and CRDs that would still be terminating or absent after the plan. `needed` has the keys
    /// of those that the plan's objects belong to.
    fn review_containers(&self, plan: &Plan, needed: BTreeSet<Vec<u8>>, review: &mut Review) {
        let is_planned = |key: &[u8]| plan.step_for(key).is_some();
        let named = self.subject.named_scopes();
        for key in &self.containers {
            let stays_terminating = self.terminating.contains(&key[..]) && !is_planned(key);
            let is_needed_or_named = needed.contains(key) || named.contains(&Scope::Key(key.clone()));
            if stays_terminating && is_needed_or_named {
                review.terminating.insert(key.clone());
            }
        }

        for key in needed {
            let is_in_cluster = self.containers.contains(&key);
            if !is_in_cluster && !is_planned(&key) {
                review.missing.insert(key);
            }
        }
    }
}
