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
use crate::history::earlier::ValueSource;
use crate::kubernetes::controllers::{ROLLOUT_HISTORY, is_always_transient};
use crate::kubernetes::helm::Release;
use crate::kubernetes::selection::{Scope, Selection};
use crate::kubernetes::subject::Subject;
use crate::kubernetes::volume::Volume;
use crate::kubernetes::{CLAIMS, PLAIN_DATA, PODS, VOLUMES};
use netsy_api::mvccpb::KeyValue;
use netsy_backup::{State, Values};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;

/// What to revert.
#[derive(Clone, Copy)]
pub struct Revert<'a> {
    pub subject: &'a Subject,
    /// If given, no other key is written.
    pub only: Option<&'a BTreeSet<Box<[u8]>>>,
}

/// `earlier` must have the keys below the subject's [`state_prefix`](Subject::state_prefix).
pub async fn plan_revert<C: CurrentState>(
    request: Revert<'_>,
    earlier: State,
    source: &impl ValueSource,
    cluster: &C,
) -> Result<Planned, C::Error> {
    let subject = request.subject;

    // Most reverts only update objects, and so need to read only the selection.
    let mut draft = None;
    if !reads_all_objects(subject) && !subject.context().is_empty() {
        let selected = earlier.keys.iter().filter(|(key, _)| subject.covers(key));
        let keys = selected.map(|(key, version)| (key.clone(), *version)).collect();
        let narrow = State { at: earlier.at, keys, ..State::default() };
        draft = Some(Draft::read(request, narrow, false, source, cluster).await?).filter(Draft::only_updates);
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
    subject: &'a Subject,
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
        Revert { subject, only }: Revert<'a>,
        mut earlier: State,
        is_wide: bool,
        source: &impl ValueSource,
        cluster: &C,
    ) -> Result<Self, C::Error> {
        let layout = &subject.layout;
        let may_be_owned = |key: &[u8]| {
            let is_lasting = |resource: &str| resource != PODS && !is_always_transient(resource);
            is_wide && layout.path(key).is_some_and(|path| is_lasting(path.resource))
        };

        let mut unmatched = subject.named_scopes();
        let mut unused_exclusions = subject.selection.excluded.clone();
        let mut is_compared = |key: &[u8]| {
            unmatched.retain(|scope| !scope.contains(key));
            unused_exclusions.retain(|prefix| !key.starts_with(prefix));

            let is_allowed = !subject.selection.excludes(key) && only.is_none_or(|only| only.contains(key));
            is_allowed && (subject.covers(key) || may_be_owned(key))
        };
        earlier.keys.retain(|key, _| is_compared(key));

        let mut scopes: Selection = subject.outer_scopes();
        scopes.scopes.extend(is_wide.then(|| Scope::Prefix(layout.root.as_bytes().to_vec())));
        let mut kept = Kept::new(subject);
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
            Self { subject, plan, values, review, objects: vec![], kept: kept.finish(), claims, live_claims };
        draft.separate_objects()?;
        Ok(draft)
    }

    /// Moves the steps of Kubernetes' objects to `objects`, and drops those of the objects that it keeps up to date.
    fn separate_objects(&mut self) -> io::Result<()> {
        let subject = self.subject;
        self.plan.skipped.retain(|(step, _)| subject.contains(&step.key));
        let is_transient =
            |step: &Step| is_always_transient(subject.layout.resource(&step.key)) && !subject.names(&step.key);
        self.review.transient += self.plan.skipped.extract_if(.., |(step, _)| is_transient(step)).count();

        for step in std::mem::take(&mut self.plan.steps) {
            let is_selected = subject.contains(&step.key);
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

    fn only_updates(&self) -> bool {
        self.objects.iter().all(|(_, differing)| !differing.returns() && !differing.removes())
    }

    fn finish(mut self) -> io::Result<Planned> {
        let selected = self.selected();
        let mut skips: Vec<Option<Skip>> = self.objects.iter().map(|(step, own)| self.forbids(step, own)).collect();
        let written = self.written(&selected, &skips)?;
        let returning_containers = self.returning_containers(&selected, &skips);
        self.review.missing = self.missing_containers(&written);

        for (index, (mut step, differing)) in std::mem::take(&mut self.objects).into_iter().enumerate() {
            match differing.manner {
                _ if !selected[index] && !written[index] => {}
                Some(manner) if written[index] => {
                    step.manner = manner;
                    if manner == Manner::Leave {
                        step.wanted = None;
                    }
                    self.expect(&step)?;
                    self.plan.steps.push(step);
                }
                Some(manner) => self.leave_out(step, manner, skips[index].take())?,
                None if differing.earlier.is_some_and(|earlier| earlier.is_being_deleted) => {}
                // Only its status differs. It may have lost its Pods, or an earlier command may have left it without.
                None => self.expect(&step)?,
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
        let subject = self.subject;
        let changed = self.objects.iter().filter(|(_, differing)| differing.manner.is_some());
        let records = changed.filter_map(|(step, _)| Release::of_record(subject.path_in_namespaces(&step.key)?));
        let releases: BTreeSet<Release> = records.chain(subject.releases.iter().cloned()).collect();

        let is_selected = |(step, differing): &(Step, Differing)| {
            let mut own_releases = differing.objects().filter_map(|object| object.release.as_ref());
            subject.contains(&step.key) || own_releases.any(|release| releases.contains(release))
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
        if self.subject.names(&step.key) {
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

    /// For each object, whether its step is written. Those are the selected objects that people declare, and whatever
    /// went with an object that returns.
    fn written(&self, selected: &[bool], skips: &[Option<Skip>]) -> io::Result<Vec<bool>> {
        let containers = self.returning_containers(selected, skips);
        let lost = self.objects.iter().filter(|(_, differing)| differing.returns());
        let lost_uids: HashSet<&str> = lost.filter_map(|(_, own)| Some(own.earlier.as_ref()?.uid.as_str())).collect();

        let mut pending = vec![];
        let mut dependents: HashMap<String, Vec<usize>> = HashMap::new();
        for (index, (step, differing)) in self.objects.iter().enumerate() {
            if differing.manner.is_none() || skips[index].is_some() {
                continue;
            }

            let parents = self.parents(step, differing)?;
            let has_lost_parent = parents.iter().any(|parent| lost_uids.contains(parent.as_str()));
            let went_with_container = differing.returns() && self.is_in(&containers, &step.key);
            let is_lost_data = differing.manner == Some(Manner::Restore) && self.holds_data(step);
            let returns_by_itself = !has_lost_parent && (went_with_container || (selected[index] && is_lost_data));

            let is_declared = !differing.has_controller() || self.subject.names(&step.key);
            if returns_by_itself || (selected[index] && is_declared) {
                pending.push(index);
            }
            for parent in parents {
                dependents.entry(parent).or_default().push(index);
            }
        }

        let mut written = vec![false; self.objects.len()];
        while let Some(index) = pending.pop() {
            written[index] = true;
            let (_, differing) = &self.objects[index];
            if let Some(object) = &differing.earlier
                && differing.returns()
            {
                pending.extend(dependents.remove(&object.uid).unwrap_or_default());
            }
        }
        Ok(written)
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
                self.review.superseded.insert(step.key.clone());
            }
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
