//! Follows the links between the objects of a revert: to what a release has installed, and to what an owner has.

use super::{Draft, is_declared_workload};
use crate::deletions::secrets::may_have_hidden_owner;
use crate::kubernetes::helm::Release;
use crate::kubernetes::volume::Volume;
use crate::kubernetes::{CLAIMS, PLAIN_DATA, VOLUMES};
use crate::plan::differing::Differing;
use crate::plan::value::Manner;
use crate::plan::{Skip, Step};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;

impl Draft<'_> {
    /// For each object, whether it is in the subject or in a selected Helm release. A namespace selects the releases
    /// whose records it reverts.
    pub(super) fn selected(&self) -> Vec<bool> {
        let request = self.request;
        let subject = request.subject;
        let changed = self.objects.iter().filter(|(step, own)| own.manner.is_some() && request.lists(&step.key));
        let records = changed.filter_map(|(step, _)| Release::of_record(subject.path_in_namespaces(&step.key)?));
        let releases: BTreeSet<Release> = records.chain(subject.releases.iter().cloned()).collect();

        let is_selected = |(step, differing): &(Step, Differing)| {
            let mut own_releases = differing.objects().filter_map(|object| object.release.as_ref());
            let is_installed = own_releases.any(|release| releases.contains(release));
            // The given revisions vouch for an object whose release is hidden.
            let is_vouched_for = request.only.is_some() && self.may_be_installed(step, differing);
            request.lists(&step.key) && (subject.contains(&step.key) || is_installed || is_vouched_for)
        };
        self.objects.iter().map(is_selected).collect()
    }

    /// For each object, whether its step is written unless it has a skip. Those are the selected objects that people
    /// declare, and whatever went with an object that returns.
    pub(super) fn reached(&self, selected: &[bool], skips: &[Option<Skip>]) -> io::Result<Vec<bool>> {
        let containers = self.returning_containers(selected, skips);
        let lost = self.objects.iter().filter(|(_, differing)| differing.returns());
        let lost_uids: HashSet<&str> = lost.filter_map(|(_, lost)| Some(lost.earlier.as_ref()?.uid.as_str())).collect();

        let mut pending = vec![];
        let mut dependents: HashMap<String, Vec<usize>> = HashMap::new();
        for (index, (step, differing)) in self.objects.iter().enumerate() {
            if differing.manner.is_none() {
                continue;
            }

            let parents = self.parents(step, differing)?;
            let has_lost_parent = parents.iter().any(|parent| lost_uids.contains(parent.as_str()));
            let went_with_container = differing.returns() && self.is_in(&containers, &step.key);
            let is_lost_data = differing.manner == Some(Manner::Restore) && self.holds_data(step);
            let returns_by_itself = !has_lost_parent && (went_with_container || (selected[index] && is_lost_data));

            let is_declared = !differing.has_controller() || self.request.subject.names(&step.key);
            if returns_by_itself || (selected[index] && is_declared) {
                pending.push(index);
            }
            for parent in parents {
                dependents.entry(parent).or_default().push(index);
            }
        }

        // Each object that returns brings back the lost objects that it owned.
        let mut reached = vec![false; self.objects.len()];
        while let Some(index) = pending.pop() {
            reached[index] = true;
            let (_, differing) = &self.objects[index];
            if let Some(object) = &differing.earlier
                && differing.returns()
                && skips[index].is_none()
            {
                pending.extend(dependents.remove(&object.uid).unwrap_or_default());
            }
        }
        Ok(reached)
    }

    /// For each object, whether it is a workload that one of these owners controlled, directly or through others.
    pub(super) fn workloads_of(&self, is_owner: impl Fn(usize) -> bool) -> Vec<bool> {
        let mut pending = vec![];
        let mut dependents: HashMap<&str, Vec<(usize, &str)>> = HashMap::new();
        for (index, (_, differing)) in self.objects.iter().enumerate() {
            let Some(earlier) = differing.earlier.as_ref().filter(|earlier| !earlier.is_being_deleted) else {
                continue;
            };
            pending.extend(is_owner(index).then_some(earlier.uid.as_str()));
            if let Some(controller) = earlier.controller() {
                dependents.entry(&controller.uid).or_default().push((index, &earlier.uid));
            }
        }

        let mut workloads = vec![false; self.objects.len()];
        while let Some(owner) = pending.pop() {
            for (index, uid) in dependents.remove(owner).unwrap_or_default() {
                workloads[index] = is_declared_workload(self.plan.layout.resource(&self.objects[index].0.key));
                pending.push(uid);
            }
        }
        workloads
    }

    /// Whether the object's controller could create it again only empty.
    fn holds_data(&self, step: &Step) -> bool {
        let resource = self.plan.layout.resource(&step.key);
        resource == CLAIMS || PLAIN_DATA.contains(&resource)
    }

    /// The UIDs of the objects with which a lost object returns.
    fn parents(&self, step: &Step, differing: &Differing) -> io::Result<Vec<String>> {
        let (Some(wanted), Some(earlier), true) = (&step.wanted, &differing.earlier, differing.returns()) else {
            return Ok(vec![]);
        };
        let mut parents: Vec<String> = earlier.owners.iter().map(|owner| owner.uid.clone()).collect();

        if self.plan.layout.resource(&step.key) == VOLUMES {
            parents.extend(Volume::of(&self.values.get(wanted)?).map(|volume| volume.holder));
        }
        parents.retain(|parent| !parent.is_empty());
        Ok(parents)
    }

    /// For each object, whether encryption hides if it belongs to a selected release, or to a custom resource that
    /// returns with this plan or has returned with an earlier one.
    pub(super) fn with_hidden_owners(&self, selected: &[bool], written: &[bool]) -> Vec<bool> {
        let layout = &self.plan.layout;
        let mut namespaces = HashSet::new();
        for (index, (step, differing)) in self.objects.iter().enumerate() {
            let versions = step.wanted.zip(step.live);
            let was_lost = versions.is_some_and(|(wanted, live)| wanted.create_revision != live.create_revision);
            let is_back = (written[index] && differing.returns()) || (selected[index] && was_lost);
            if is_back && self.is_custom(step) {
                namespaces.insert(layout.namespace(&step.key));
            }
        }

        let is_doubtful = |(step, differing): &(Step, Differing)| {
            let is_beside_owner = namespaces.contains(&layout.namespace(&step.key)) || namespaces.contains(&None);
            let may_be_owned = is_beside_owner && differing.returns() && self.hides_owner(step, differing);
            may_be_owned || (self.request.lists(&step.key) && self.may_be_installed(step, differing))
        };
        self.objects.iter().map(is_doubtful).collect()
    }

    /// Whether encryption hides if a selected release has installed the object.
    fn may_be_installed(&self, step: &Step, differing: &Differing) -> bool {
        let namespace = self.plan.layout.namespace(&step.key);
        let mut releases = self.request.subject.releases.iter();
        releases.any(|release| Some(release.namespace.as_str()) == namespace) && self.hides_owner(step, differing)
    }

    fn hides_owner(&self, step: &Step, differing: &Differing) -> bool {
        let is_opaque = differing.objects().next().is_none();
        is_opaque && self.plan.layout.path(&step.key).is_some_and(may_have_hidden_owner)
    }
}
