//! The live objects that a revert must not remove, because Kubernetes would delete a disk or an unselected object too.

use super::Skip;
use super::revert::Revert;
use crate::kubernetes::controllers::{FIXTURES, is_always_transient, is_derived};
use crate::kubernetes::object::Object;
use crate::kubernetes::{CLAIMS, PODS, VOLUMES, has_kubernetes_prefix};
use netsy_api::mvccpb::KeyValue;
use std::collections::{BTreeMap, HashMap};

/// [`observe`](Self::observe) the cluster's keys, then [`finish`](Self::finish).
pub(super) struct Kept<'a> {
    request: Revert<'a>,
    /// The objects to keep for their own sake.
    roots: Vec<(Box<[u8]>, Skip)>,
    keys_by_uid: HashMap<String, Box<[u8]>>,
    /// The UIDs of each object's owners.
    owners: HashMap<Box<[u8]>, Vec<String>>,
}

impl<'a> Kept<'a> {
    pub(super) fn new(request: Revert<'a>) -> Self {
        Self { request, roots: vec![], keys_by_uid: HashMap::new(), owners: HashMap::new() }
    }

    /// Notes whether a live object must stay for its own sake, as every claim and volume must, and records its owners.
    /// [`Self::finish`] exempts the keys that the operator has named.
    pub(super) fn observe(&mut self, current: &KeyValue) {
        let subject = self.request.subject;
        let key = &current.key[..];
        let Some(path) = subject.layout.path(key).filter(|path| !is_always_transient(path.resource)) else {
            return;
        };
        let object = Object::of(&current.value);
        if object.is_none() && !has_kubernetes_prefix(&current.value) {
            return;
        }

        let is_derived = is_derived(path, &current.value, object.as_ref());
        let has_controller = object.as_ref().is_some_and(|object| object.controller().is_some());
        let is_unlisted = !self.request.lists(key) && !FIXTURES.contains(&(path.resource, path.name));
        let must_stay = subject.selection.excludes(key) || is_unlisted;
        if [CLAIMS, VOLUMES].contains(&path.resource) {
            self.roots.push((key.into(), Skip::HoldsVolume));
        } else if must_stay && !is_derived && !has_controller {
            self.roots.push((key.into(), Skip::HoldsExcluded));
        }

        // A claim that a Pod owns is scratch space, which goes whenever a controller replaces that Pod.
        let is_replaceable_pod = path.resource == PODS && is_derived;
        if let Some(object) = object
            && !is_replaceable_pod
        {
            self.keys_by_uid.insert(object.uid, key.into());
            if !object.owners.is_empty() {
                self.owners.insert(key.into(), object.owners.into_iter().map(|owner| owner.uid).collect());
            }
        }
    }

    /// The roots that the operator has not named, with their containers and their chains of owners.
    pub(super) fn finish(self) -> BTreeMap<Box<[u8]>, Skip> {
        let subject = self.request.subject;
        let layout = &subject.layout;
        let mut pending = self.roots;
        pending.retain(|(key, _)| !subject.names(key));

        let mut kept = BTreeMap::new();
        while let Some((key, reason)) = pending.pop() {
            if kept.contains_key(&key) {
                continue;
            }

            let owner_uids = self.owners.get(&key).into_iter().flatten();
            let owners = owner_uids.filter_map(|uid| self.keys_by_uid.get(uid).cloned());
            let containers = layout.path(&key).into_iter().flat_map(|path| layout.containers(path));
            let needed = owners.chain(containers.map(Vec::into_boxed_slice));
            pending.extend(needed.map(|needed| (needed, reason.clone())));

            let reason = if subject.names(&key) { Skip::NamedHolder } else { reason };
            kept.insert(key, reason);
        }
        kept
    }
}
