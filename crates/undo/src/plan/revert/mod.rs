//! Plans a revert: the writes that give the selected keys their earlier state. Of a Kubernetes object, that is only
//! what people have declared.

mod links;

use crate::history::earlier::ValueSource;
use crate::kubernetes::controllers::{ROLLOUT_HISTORY, is_always_transient};
use crate::kubernetes::selection::{Scope, Selection};
use crate::kubernetes::subject::Subject;
use crate::kubernetes::workload::WORKLOADS;
use crate::kubernetes::{CLAIMS, KeyPath, PODS, VOLUMES};
use crate::plan::claims::ClaimReview;
use crate::plan::cluster::{self, CurrentState, Planned};
use crate::plan::differing::{Differing, is_superseded};
use crate::plan::kept::Kept;
use crate::plan::planner::Planner;
use crate::plan::review::Review;
use crate::plan::value::Manner;
use crate::plan::{Skip, Step, UndoPlan};
use netsy_api::mvccpb::KeyValue;
use netsy_backup::{State, Values};
use std::collections::{BTreeMap, BTreeSet, HashSet};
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
    let has_context = !subject.context().is_empty();
    let mut draft = None;
    if has_context && !reads_all_objects(subject) {
        let selected = earlier.keys.iter().filter(|(key, _)| subject.covers(key));
        let keys = selected.map(|(key, version)| (key.clone(), *version)).collect();
        let narrow = State { at: earlier.at, keys, ..State::default() };
        let is_wide = false;
        draft = Some(Draft::read(request, narrow, is_wide, source, cluster).await?).filter(Draft::is_self_contained);
    }

    let draft = match draft {
        Some(draft) => draft,
        None => Draft::read(request, earlier, has_context, source, cluster).await?,
    };
    let mut planned = draft.finish()?;
    // Skips each Service whose address or node port is taken. Encryption keys that may be retired only add warnings.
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

    /// Decides for each object whether its step is written, skipped with a reason, or dropped. The vectors are parallel to
    /// `objects`.
    fn finish(mut self) -> io::Result<Planned> {
        let selected = self.selected();
        let mut skips: Vec<Option<Skip>> = self.objects.iter().map(|(step, sides)| self.forbids(step, sides)).collect();
        // `reached` has the selected objects that people declare, and whatever went with an object that returns.
        let reached = self.reached(&selected, &skips)?;
        let written: Vec<bool> = reached.iter().zip(&skips).map(|(reached, skip)| *reached && skip.is_none()).collect();
        let is_updated = |index: usize| written[index] && self.objects[index].1.manner == Some(Manner::Update);
        let follows_updated_owner = self.workloads_of(is_updated);
        let has_selected_owner = self.workloads_of(|index| selected[index]);
        let may_have_hidden_owner = self.with_hidden_owners(&selected, &written);
        let returning_containers = self.returning_containers(&selected, &skips);
        self.review.missing = self.missing_containers(&written);

        // `expect` adds no step. It notes the workloads and claims to check after the plan is written.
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
                Some(_) if follows_updated_owner[index] => {
                    self.expect(&step)?;
                    self.plan.skipped.push((step, Skip::FollowsOwner));
                }
                Some(manner) if is_reported => self.leave_out(step, manner, skips[index].take())?,
                Some(_) if may_have_hidden_owner[index] => {
                    self.review.hidden_owners.insert(step.key.clone(), self.plan.at.revision);
                    self.plan.skipped.push((step, Skip::HiddenOwner));
                }
                _ if differing.earlier.is_some_and(|earlier| earlier.is_being_deleted) => {}
                // It may have lost its Pods, or an earlier command may have left it without.
                _ if is_reported || has_selected_owner[index] => self.expect(&step)?,
                _ => {}
            }
        }

        self.plan.steps.sort_by(|a, b| a.key.cmp(&b.key));
        self.add_surviving_claims(&returning_containers);
        self.claims.finish(&self.plan, None, &mut self.review);
        Ok(Planned { plan: self.plan, values: self.values, review: self.review })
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
