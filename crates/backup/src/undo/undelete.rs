//! Narrows a revert to the keys that existed at the earlier point and are absent now.

use super::kubernetes::{CRDS, IP_ADDRESSES, KeyPath, Layout, NAMESPACES, Object, Owner, PODS, SERVICES};
use super::plan::{Action, Plan, Step};
use super::selection::{Scope, Selection};
use crate::history::{Cause, scan_changes};
use crate::{Point, Result, State, Timeline, Values};
use netsy_api::ids::Revision;
use netsy_api::log::{Mutation, Row};
use netsy_api::mvccpb::KeyValue;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// What to bring back: the selection, and the namespaces and definitions with their objects.
#[derive(Clone, Debug)]
pub struct Undelete {
    pub selection: Selection,
    pub namespaces: Vec<String>,
    /// Each is `PLURAL.GROUP`.
    pub crds: Vec<String>,
    pub layout: Layout,
}

impl Undelete {
    /// The parts of a key that lies in one of the selected namespaces.
    pub(super) fn path_in_namespaces<'a>(&self, key: &'a [u8]) -> Option<KeyPath<'a>> {
        self.layout.path(key).filter(|path| self.namespaces.iter().any(|name| Some(name.as_str()) == path.namespace))
    }

    /// The scopes that were named. One without a key at the earlier point is a mistake.
    pub fn named_scopes(&self) -> Vec<Scope> {
        let namespaces = self.namespaces.iter().map(|name| Scope::Key(self.layout.key(NAMESPACES, name)));
        let crds = self.crds.iter().map(|name| Scope::Key(self.layout.key(CRDS, name)));
        self.selection.scopes.iter().cloned().chain(namespaces).chain(crds).collect()
    }

    /// The prefix of the earlier state that [`Undeleter::new`] needs.
    pub fn state_prefix(&self) -> Vec<u8> {
        let mut scopes = self.named_scopes();
        scopes.extend(self.context());
        if !self.namespaces.is_empty() || !self.crds.is_empty() {
            scopes.push(Scope::Prefix(self.layout.root.as_bytes().to_vec()));
        }
        Selection { scopes, excluded: vec![] }.common_prefix().to_vec()
    }

    /// The keys that Kubernetes' objects depend on, if any of those may be selected.
    fn context(&self) -> Vec<Scope> {
        let root = self.layout.root.as_bytes();
        if !self.named_scopes().iter().any(|scope| scope.bytes().starts_with(root)) {
            return vec![];
        }
        Vec::from([NAMESPACES, CRDS, IP_ADDRESSES].map(|resource| Scope::Prefix(self.layout.key(resource, ""))))
    }
}

/// What an operator must know besides the plan's steps.
#[derive(Debug, Default)]
pub struct Review {
    /// Keys that were created again since the earlier point. They are left.
    pub existing: Vec<Box<[u8]>>,
    /// Events, and Pods that a controller replaces.
    pub transient: usize,
    /// Objects that already had a `deletionTimestamp`, with their create and mod revisions. Kubernetes would finish
    /// deleting them.
    pub being_deleted: BTreeMap<Box<[u8]>, (Revision, Revision)>,
    /// Namespaces and definitions that Kubernetes is still emptying.
    pub terminating: BTreeSet<Vec<u8>>,
    /// Namespaces and definitions that objects of the plan need, and that neither the plan nor the cluster has.
    pub missing: BTreeSet<Vec<u8>>,
    /// Owners that are neither in the plan nor among the keys that were read from the cluster.
    pub unknown_owners: BTreeSet<Owner>,
    pub has_claims: bool,
    pub has_services: bool,
}

impl Review {
    /// The last revision before the first of the objects in `being_deleted` got its `deletionTimestamp`.
    pub async fn before_deletions(&self, timeline: &Timeline) -> Result<Revision> {
        let oldest = self.being_deleted.values().map(|revisions| revisions.0).min().unwrap_or_default();
        let mut first = self.being_deleted.values().map(|revisions| revisions.1).min().unwrap_or_default();
        let on_change = |key: &[u8], row: &Row, _: Cause<'_>| -> io::Result<()> {
            if let Mutation::Put { value, create_revision, .. } = &row.mutation
                && self.being_deleted.get(key).is_some_and(|revisions| revisions.0 == *create_revision)
                && Object::of(value).is_some_and(|object| object.is_being_deleted)
            {
                first = first.min(row.revision);
            }
            Ok(())
        };
        scan_changes(timeline, Some(Point::Revision(oldest)), on_change).await?;
        Ok(Revision(first.0 - 1))
    }
}

/// Accompanies a [`Planner`](super::Planner): [`observe`](Self::observe) each key that it compares, call
/// [`keep_absent`](Self::keep_absent) on its plan, fetch the values, then [`finish`](Self::finish).
pub struct Undeleter {
    request: Undelete,
    /// The named scopes, and the resources of the definitions.
    direct: Selection,
    /// The selected keys of the earlier state, with their create revisions.
    earlier: BTreeMap<Box<[u8]>, Revision>,
    existing: Vec<Box<[u8]>>,
    /// Of the cluster's objects.
    uids: BTreeSet<String>,
    /// The cluster's namespaces and definitions, and whether each is terminating.
    containers: BTreeMap<Vec<u8>, bool>,
}

impl Undeleter {
    /// Also returns the keys to read from the cluster, and removes all others from `earlier`.
    pub fn new(request: Undelete, earlier: &mut State) -> (Self, Selection) {
        let mut direct = Selection { scopes: request.named_scopes(), excluded: request.selection.excluded.clone() };
        for (plural, group) in request.crds.iter().filter_map(|name| name.split_once('.')) {
            direct.scopes.push(Scope::Prefix(request.layout.key(&format!("{group}/{plural}"), "")));
        }
        let mut scopes: BTreeSet<Scope> = direct.scopes.iter().cloned().chain(request.context()).collect();
        let mut selected: BTreeMap<Box<[u8]>, Revision> = BTreeMap::new();
        for (key, version) in &earlier.keys {
            let path = request.path_in_namespaces(key);
            if let Some(path) = path {
                scopes.insert(Scope::Prefix(key[..key.len() - path.name.len()].to_vec()));
            }
            if direct.contains(key) || (path.is_some() && !direct.excludes(key)) {
                selected.insert(key.clone(), version.create_revision);
            }
        }
        let read = Selection { scopes: scopes.into_iter().collect(), excluded: vec![] };
        earlier.keys.retain(|key, _| read.contains(key));
        let (uids, containers) = (BTreeSet::new(), BTreeMap::new());
        (Self { request, direct, earlier: selected, existing: vec![], uids, containers }, read)
    }

    pub fn observe(&mut self, current: &KeyValue) {
        let key = &current.key[..];
        if self.earlier.get(key).is_some_and(|created| created.0 != current.create_revision) {
            self.existing.push(key.into());
        }
        let Some(path) = self.request.layout.path(key) else { return };
        let object = Object::of(&current.value);
        if [NAMESPACES, CRDS].contains(&path.resource) {
            self.containers.insert(key.to_vec(), object.as_ref().is_some_and(|object| object.is_being_deleted));
        }
        self.uids.extend(object.map(|object| object.uid));
    }

    /// Keeps the absent IPAddresses too, until their values show whose they are.
    pub fn keep_absent(&self, plan: &mut Plan) {
        let is_address = |key: &[u8]| self.resource(key) == IP_ADDRESSES && !self.direct.excludes(key);
        let is_selected = |step: &Step| self.earlier.contains_key(&step.key);
        plan.steps.retain(|step| step.action() == Action::Create && (is_selected(step) || is_address(&step.key)));
        plan.skipped.retain(|step| {
            step.action() == Action::Create && is_selected(step) && self.resource(&step.key) != "events"
        });
    }

    fn resource<'a>(&self, key: &'a [u8]) -> &'a str {
        self.request.layout.path(key).map_or("", |path| path.resource)
    }

    /// Removes the steps that their values rule out.
    pub fn finish(self, plan: &mut Plan, values: &Values) -> io::Result<Review> {
        let planned: BTreeSet<Vec<u8>> = plan
            .steps
            .iter()
            .filter(|step| self.earlier.contains_key(&step.key))
            .map(|step| step.key.to_vec())
            .collect();
        let (mut review, mut uids) = (Review::default(), BTreeSet::new());
        let mut needed: BTreeSet<Vec<u8>> = BTreeSet::new();
        for step in std::mem::take(&mut plan.steps) {
            let Some(wanted) = step.wanted else { continue };
            let value = values.get(&wanted)?;
            let object = Object::of(&value);
            if !self.is_selected(&step.key, object.as_ref(), &planned) {
                continue;
            }
            let path = self.request.layout.path(&step.key).filter(|_| object.is_some() || super::is_encrypted(&value));
            let resource = path.map_or("", |path| path.resource);
            let is_replaced = resource == PODS && object.as_ref().is_some_and(|object| object.has_controller);
            let is_named = || self.request.selection.scopes.contains(&Scope::Key(step.key.to_vec()));
            if (resource == "events" || is_replaced) && !is_named() {
                review.transient += 1;
                continue;
            }
            review.has_claims |= resource == "persistentvolumeclaims";
            review.has_services |= resource == SERVICES;
            needed.extend(path.and_then(|path| path.namespace).map(|name| self.request.layout.key(NAMESPACES, name)));
            // The API server's own groups need no definition.
            if let Some((group, plural)) = resource.split_once('/')
                && !["services", "apiextensions.k8s.io", "apiregistration.k8s.io"].contains(&group)
            {
                needed.insert(self.request.layout.key(CRDS, &format!("{plural}.{group}")));
            }
            if let Some(object) = object {
                if object.is_being_deleted {
                    review.being_deleted.insert(step.key.clone(), (wanted.create_revision, wanted.mod_revision));
                }
                uids.insert(object.uid);
                review.unknown_owners.extend(object.owners);
            }
            plan.steps.push(step);
        }
        review.unknown_owners.retain(|owner| !uids.contains(&owner.uid) && !self.uids.contains(&owner.uid));
        for (key, is_terminating) in &self.containers {
            let is_named = || self.direct.scopes.contains(&Scope::Key(key.clone()));
            if *is_terminating && (needed.contains(key) || is_named()) {
                review.terminating.insert(key.clone());
            }
        }
        needed.retain(|key| !planned.contains(key) && !self.containers.contains_key(key));
        Ok(Review { existing: self.existing, missing: needed, ..review })
    }

    fn is_selected(&self, key: &[u8], object: Option<&Object>, planned: &BTreeSet<Vec<u8>>) -> bool {
        if self.direct.contains(key) {
            return true;
        }
        if self.resource(key) == IP_ADDRESSES {
            let service = object.and_then(|object| object.service.as_ref());
            return service.is_some_and(|service| planned.contains(&self.request.layout.key(SERVICES, service)));
        }
        // The key only suggests the namespace, but an encrypted value has nothing else.
        object.is_none_or(|object| self.request.namespaces.contains(&object.namespace))
    }
}
