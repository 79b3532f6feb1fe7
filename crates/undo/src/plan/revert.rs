//! Plans a revert: the writes that give the selected keys their earlier state. Of a Kubernetes object, that is only
//! what people have declared.

use super::claims::ClaimReview;
use super::cluster::{self, CurrentState, Planned};
use super::differing::{Differing, is_superseded};
use super::kept::Kept;
use super::planner::Planner;
use super::review::Review;
use super::value::Manner;
use super::{Skip, Step, UndoPlan};
use crate::deletions::secrets::may_have_hidden_owner;
use crate::history::earlier::ValueSource;
use crate::kubernetes::controllers::{ROLLOUT_HISTORY, is_always_transient};
use crate::kubernetes::helm::Release;
use crate::kubernetes::selection::{Scope, Selection};
use crate::kubernetes::subject::Subject;
use crate::kubernetes::volume::Volume;
use crate::kubernetes::workload::WORKLOADS;
use crate::kubernetes::{CLAIMS, KeyPath, PLAIN_DATA, PODS, VOLUMES};
use netsy_api::mvccpb::KeyValue;
use netsy_backup::{State, Values};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;

/// What to revert.
#[derive(Clone, Copy)]
pub struct Revert<'a> {
    pub subject: &'a Subject,
    /// If given, no other key is selected. What went with a selected object still returns with it.
    pub only: Option<&'a BTreeSet<Box<[u8]>>>,
}

impl Revert<'_> {
    pub(super) fn lists(self, key: &[u8]) -> bool {
        self.only.is_none_or(|only| only.contains(key))
    }

    fn selects(self, key: &[u8]) -> bool {
        self.subject.contains(key) && self.lists(key)
    }
}

/// `earlier` must have the keys below the subject's [`state_prefix`](Subject::state_prefix).
pub async fn plan_revert<C: CurrentState>(
    request: Revert<'_>,
    earlier: State,
    source: &impl ValueSource,
    cluster: &C,
) -> Result<Planned, C::Error> {
    let subject = request.subject;

    // Most reverts only update built-in objects, and so need to read only the selection.
    let mut draft = None;
    if !reads_all_objects(subject) && !subject.context().is_empty() {
        let selected = earlier.keys.iter().filter(|(key, _)| subject.covers(key));
        let keys = selected.map(|(key, version)| (key.clone(), *version)).collect();
        let narrow = State { at: earlier.at, keys, ..State::default() };
        draft = Some(Draft::read(request, narrow, false, source, cluster).await?).filter(Draft::is_self_contained);
    }

    let draft = match draft {
        Some(draft) => draft,
        None => Draft::read(request, earlier, !subject.context().is_empty(), source, cluster).await?,
    };
    let mut planned = draft.finish()?;
    cluster::avoid_hazards(cluster, &mut planned.plan, &planned.values, &mut planned.review).await?;
    Ok(planned)
}

/// Whether the selection's keys may be anywhere among Kubernetes' keys.
fn reads_all_objects(subject: &Subject) -> bool {
    !subject.releases.is_empty() || subject.outer_scopes().contains(subject.layout.root.as_bytes())
}

/// All that differs, before it is decided what to write.
struct Draft<'a> {
    request: Revert<'a>,
    /// Has only the steps of the keys that are not Kubernetes'.
    plan: UndoPlan,
    values: Values,
    review: Review,
    objects: Vec<(Step, Differing)>,
    kept: BTreeMap<Box<[u8]>, Skip>,
    claims: ClaimReview<'a>,
    /// The selected claims that exist, with their values.
    live_claims: Vec<(Box<[u8]>, Vec<u8>)>,
}

impl<'a> Draft<'a> {
    /// With `is_wide`, also compares the objects outside the selection, which selected objects may own.
    async fn read<C: CurrentState>(
        request: Revert<'a>,
        mut earlier: State,
        is_wide: bool,
        source: &impl ValueSource,
        cluster: &C,
    ) -> Result<Self, C::Error> {
        let subject = request.subject;
        let layout = &subject.layout;
        let may_be_owned = |key: &[u8]| {
            let is_lasting =
                |resource: &str| (resource != PODS || subject.covers(key)) && !is_always_transient(resource);
            is_wide && layout.path(key).is_some_and(|path| is_lasting(path.resource))
        };

        let mut unmatched = subject.named_scopes();
        let mut unused_exclusions = subject.selection.excluded.clone();
        let mut is_compared = |key: &[u8]| {
            unmatched.retain(|scope| !scope.contains(key));
            unused_exclusions.retain(|prefix| !key.starts_with(prefix));

            request.selects(key) || (may_be_owned(key) && !subject.selection.excludes(key))
        };
        earlier.keys.retain(|key, _| is_compared(key));

        let mut scopes: Selection = subject.outer_scopes();
        scopes.scopes.extend(is_wide.then(|| Scope::Prefix(layout.root.as_bytes().to_vec())));
        let mut kept = Kept::new(request);
        let mut claims = ClaimReview::new(layout);
        let mut live_claims = vec![];
        let observe = |current: &KeyValue| {
            let key = &current.key[..];
            match layout.resource(key) {
                CLAIMS if subject.contains(key) => live_claims.push((key.into(), current.value.to_vec())),
                VOLUMES => claims.add_volume(key, &current.value),
                _ => {}
            }
            kept.observe(current);
            is_compared(key)
        };
        let point = earlier.at.revision;
        let mut plan = cluster::compare(cluster, &scopes, Planner::new(earlier, layout)?, observe).await?;
        plan.skip_released_locks(&subject.selection);
        subject.excuse_unused_prefixes(&mut unmatched);

        let values = source.values(&plan.wanted_puts(), point).await?;
        let review = Review { unmatched, unused_exclusions, ..Review::default() };
        let mut draft =
            Self { request, plan, values, review, objects: vec![], kept: kept.finish(), claims, live_claims };
        draft.separate_objects()?;
        Ok(draft)
    }

    /// Moves the steps of Kubernetes' objects to `objects`, and drops those of the objects that it keeps up to date.
    fn separate_objects(&mut self) -> io::Result<()> {
        let request = self.request;
        let subject = request.subject;
        self.plan.skipped.retain(|(step, _)| request.selects(&step.key));
        let is_transient =
            |step: &Step| is_always_transient(subject.layout.resource(&step.key)) && !subject.names(&step.key);
        self.review.transient += self.plan.skipped.extract_if(.., |(step, _)| is_transient(step)).count();

        for step in std::mem::take(&mut self.plan.steps) {
            let is_selected = request.selects(&step.key);
            match Differing::of(&self.plan, &step, &self.values)? {
                Some(differing) if differing.is_derived && !subject.names(&step.key) => {
                    self.review.transient += usize::from(is_selected);
                }
                Some(differing) => self.objects.push((step, differing)),
                None if is_selected => self.plan.steps.push(step),
                None => {}
            }
        }
        Ok(())
    }

    /// Whether no object outside the selection can follow a step. An operator follows its custom resource.
    fn is_self_contained(&self) -> bool {
        let reaches_others = |(step, own): &(Step, Differing)| own.returns() || own.removes() || self.is_custom(step);
        !self.objects.iter().any(reaches_others)
    }

    fn is_custom(&self, step: &Step) -> bool {
        self.plan.layout.path(&step.key).is_some_and(KeyPath::is_custom)
    }

    fn finish(mut self) -> io::Result<Planned> {
        let selected = self.selected();
        let mut skips: Vec<Option<Skip>> = self.objects.iter().map(|(step, own)| self.forbids(step, own)).collect();
        let reached = self.reached(&selected, &skips)?;
        let written: Vec<bool> = reached.iter().zip(&skips).map(|(reached, skip)| *reached && skip.is_none()).collect();
        let updated = |index: usize| written[index] && self.objects[index].1.manner == Some(Manner::Update);
        let followers = self.workloads_of(updated);
        let owned = self.workloads_of(|index| selected[index]);
        let doubtful = self.with_hidden_owners(&written);
        let returning_containers = self.returning_containers(&selected, &skips);
        self.review.missing = self.missing_containers(&written);

        for (index, (mut step, differing)) in std::mem::take(&mut self.objects).into_iter().enumerate() {
            let is_reported = selected[index] || reached[index];
            match differing.manner {
                Some(manner) if written[index] => {
                    step.manner = manner;
                    if manner == Manner::Leave {
                        step.wanted = None;
                    }
                    self.expect(&step)?;
                    self.plan.steps.push(step);
                }
                Some(_) if followers[index] => {
                    self.expect(&step)?;
                    self.plan.skipped.push((step, Skip::FollowsOwner));
                }
                Some(manner) if is_reported => self.leave_out(step, manner, skips[index].take())?,
                Some(_) if doubtful[index] => self.plan.skipped.push((step, Skip::HiddenOwner)),
                _ if differing.earlier.is_some_and(|earlier| earlier.is_being_deleted) => {}
                // It may have lost its Pods, or an earlier command may have left it without.
                _ if is_reported || owned[index] => self.expect(&step)?,
                _ => {}
            }
        }

        self.plan.steps.sort_by(|a, b| a.key.cmp(&b.key));
        self.add_surviving_claims(&returning_containers);
        self.claims.finish(&self.plan, None, &mut self.review);
        Ok(Planned { plan: self.plan, values: self.values, review: self.review })
    }

    /// For each object, whether it is in the subject or in a selected Helm release. A namespace selects the releases
    /// whose records it reverts.
    fn selected(&self) -> Vec<bool> {
        let request = self.request;
        let subject = request.subject;
        let changed = self.objects.iter().filter(|(step, own)| own.manner.is_some() && request.lists(&step.key));
        let records = changed.filter_map(|(step, _)| Release::of_record(subject.path_in_namespaces(&step.key)?));
        let releases: BTreeSet<Release> = records.chain(subject.releases.iter().cloned()).collect();

        let is_selected = |(step, differing): &(Step, Differing)| {
            let mut own_releases = differing.objects().filter_map(|object| object.release.as_ref());
            let is_installed = own_releases.any(|release| releases.contains(release));
            request.lists(&step.key) && (subject.contains(&step.key) || is_installed)
        };
        self.objects.iter().map(is_selected).collect()
    }

    /// Why the step must not be written, even if its object is selected.
    fn forbids(&self, step: &Step, differing: &Differing) -> Option<Skip> {
        // The earlier value of a claim or a volume may be unbound.
        let may_unbind = [CLAIMS, VOLUMES].contains(&self.plan.layout.resource(&step.key));
        let is_harmful = differing.removes() || (may_unbind && differing.manner != Some(Manner::Restore));
        if let Some(reason) = self.kept.get(&step.key)
            && is_harmful
        {
            return Some(reason.clone());
        }

        if differing.has_other_encoding {
            return Some(Skip::OtherEncoding);
        }
        if self.request.subject.names(&step.key) {
            return None;
        }
        let hides_finalizers = differing.removes() && differing.hides_finalizers;
        differing.objection.clone().or(hides_finalizers.then_some(Skip::HiddenFinalizers))
    }

    fn returning_containers(&self, selected: &[bool], skips: &[Option<Skip>]) -> HashSet<Vec<u8>> {
        let mut containers = HashSet::new();
        for (index, (step, differing)) in self.objects.iter().enumerate() {
            let returns = differing.returns() && selected[index] && skips[index].is_none();
            if returns && self.plan.layout.is_container(&step.key) {
                containers.insert(step.key.to_vec());
            }
        }
        containers
    }

    /// The lost containers that do not return, although some of their objects do.
    fn missing_containers(&self, written: &[bool]) -> BTreeSet<Vec<u8>> {
        let layout = &self.plan.layout;
        let mut needed = BTreeSet::new();
        let mut left = BTreeSet::new();
        for ((step, differing), is_written) in self.objects.iter().zip(written) {
            if *is_written && differing.returns() {
                needed.extend(layout.path(&step.key).into_iter().flat_map(|path| layout.containers(path)));
            } else if differing.manner == Some(Manner::Restore) {
                left.insert(step.key.to_vec());
            }
        }
        &needed & &left
    }

    /// The controller of a terminating namespace may still delete the claims that it has not reached.
    fn add_surviving_claims(&mut self, returning_containers: &HashSet<Vec<u8>>) {
        for (key, value) in std::mem::take(&mut self.live_claims) {
            let is_known = self.plan.step_for(&key).is_some() || self.review.existing.contains(&key);
            if !is_known && self.is_in(returning_containers, &key) {
                self.claims.add_claim(&key, &value);
                self.review.survivors.push(key);
            }
        }
    }

    fn is_in(&self, containers: &HashSet<Vec<u8>>, key: &[u8]) -> bool {
        let layout = &self.plan.layout;
        layout.path(key).is_some_and(|path| layout.containers(path).any(|key| containers.contains(&key)))
    }

    /// For each object, whether its step is written unless it has a skip. Those are the selected objects that people
    /// declare, and whatever went with an object that returns.
    fn reached(&self, selected: &[bool], skips: &[Option<Skip>]) -> io::Result<Vec<bool>> {
        let containers = self.returning_containers(selected, skips);
        let lost = self.objects.iter().filter(|(_, differing)| differing.returns());
        let lost_uids: HashSet<&str> = lost.filter_map(|(_, own)| Some(own.earlier.as_ref()?.uid.as_str())).collect();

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
    fn workloads_of(&self, is_owner: impl Fn(usize) -> bool) -> Vec<bool> {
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

    /// For each object, whether encryption hides if it belongs to a selected release, or to a custom resource that
    /// returns.
    fn with_hidden_owners(&self, written: &[bool]) -> Vec<bool> {
        let layout = &self.plan.layout;
        let mut namespaces_of_owners = HashSet::new();
        for ((step, differing), is_written) in self.objects.iter().zip(written) {
            if *is_written && differing.returns() && self.is_custom(step) {
                namespaces_of_owners.insert(layout.namespace(&step.key));
            }
        }

        let is_doubtful = |(step, differing): &(Step, Differing)| {
            let Some(path) = layout.path(&step.key).filter(|path| may_have_hidden_owner(*path)) else { return false };
            let mut releases = self.request.subject.releases.iter();
            let is_beside_release = releases.any(|release| Some(release.namespace.as_str()) == path.namespace);
            let is_beside_owner =
                namespaces_of_owners.contains(&path.namespace) || namespaces_of_owners.contains(&None);

            let may_be_installed = is_beside_release && self.request.lists(&step.key);
            let may_be_owned = is_beside_owner && differing.returns();
            differing.objects().next().is_none() && (may_be_installed || may_be_owned)
        };
        self.objects.iter().map(is_doubtful).collect()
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

    /// Reports a selected object whose step is not written.
    fn leave_out(&mut self, step: Step, manner: Manner, skip: Option<Skip>) -> io::Result<()> {
        let resource = self.plan.layout.resource(&step.key);
        if manner == Manner::Replace {
            if resource == CLAIMS {
                self.expect(&step)?;
                self.review.existing.push(step.key.clone());
            }
            if skip != Some(Skip::HiddenFinalizers) && is_superseded(&self.plan, &step, &self.values)? {
                self.review.superseded.insert(step.key.clone(), self.plan.point_of(&step));
            }
        }

        if skip.is_none() && manner != Manner::Leave && is_declared_workload(resource) {
            self.expect(&step)?;
        }

        // The garbage collector deletes what a leaving object controls.
        let is_routine = manner == Manner::Leave || ROLLOUT_HISTORY.contains(&resource);
        match skip {
            None if is_routine => self.review.transient += 1,
            _ => self.plan.skipped.push((step, skip.unwrap_or(Skip::Controlled))),
        }
        Ok(())
    }

    /// Notes what must hold for the step's object in the end.
    fn expect(&mut self, step: &Step) -> io::Result<()> {
        let Some(wanted) = &step.wanted else { return Ok(()) };
        let earlier = self.values.get(wanted)?;
        let resource = self.plan.layout.resource(&step.key);

        self.review.expect(&step.key, resource, &earlier);
        if resource == CLAIMS {
            self.claims.add_claim(&step.key, &earlier);
        }
        Ok(())
    }
}

/// Whether people or operators declare objects of the resource to keep Pods running.
fn is_declared_workload(resource: &str) -> bool {
    WORKLOADS.contains(&resource) && !ROLLOUT_HISTORY.contains(&resource)
}
