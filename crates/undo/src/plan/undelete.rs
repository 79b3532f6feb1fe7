//! Plans an undelete: the writes of the keys that existed earlier, and are absent or marked now.

use super::claims::ClaimReview;
use super::cluster::{self, CurrentState, Planned};
use super::differing::is_superseded;
use super::planner::Planner;
use super::review::Review;
use super::value::Manner;
use super::{Action, Skip, Step, UndoPlan, aftermath};
use crate::deletions::Deletion;
use crate::deletions::facts::Facts;
use crate::deletions::loss::{End, Losses};
use crate::history::earlier::{LostKeys, ValueSource};
use crate::kubernetes::controllers::is_transient;
use crate::kubernetes::helm::Release;
use crate::kubernetes::object::Object;
use crate::kubernetes::selection::{Scope, Selection, common_prefix_length};
use crate::kubernetes::subject::Subject;
use crate::kubernetes::volume::{RETAIN, Volume};
use crate::kubernetes::workload::{WORKLOADS, may_be_running_job};
use crate::kubernetes::{CLAIMS, EVENTS, KeyPath, PODS, VOLUMES, has_kubernetes_prefix};
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use netsy_backup::{State, Values, Version};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;

/// What to undelete.
pub struct Undelete<'a> {
    pub subject: &'a Subject,
    /// The deletions to undo, with their keys. `None` for all keys that the earlier state has.
    pub deletions: Option<(&'a [Deletion], &'a LostKeys)>,
    /// The losses since the earlier state, if they could be read.
    pub losses: Option<&'a Losses>,
    /// The losses reach the cluster's present.
    pub is_current: bool,
    /// The containers that this command has revived. Their controller may have changed them since.
    pub revived: &'a BTreeSet<Box<[u8]>>,
    /// The keys that this command has written, each with the revision by which it did.
    pub written: &'a BTreeMap<Box<[u8]>, Revision>,
}

/// `earlier` must have the keys below the subject's [`state_prefix`](Subject::state_prefix).
pub async fn plan_undelete<C: CurrentState>(
    request: &Undelete<'_>,
    mut earlier: State,
    source: &impl ValueSource,
    cluster: &C,
) -> Result<Planned, C::Error> {
    let mut undeleter = Undeleter::new(request, &earlier);
    let scopes = undeleter.scopes_to_read(&earlier);
    earlier.keys.retain(|key, _| scopes.contains(key));

    let observe = |current: &KeyValue| {
        undeleter.observe(current);
        true
    };
    let older = request.deletions.map(|(_, lost)| lost.older_keys()).unwrap_or_default();
    let planner = Planner::new(earlier, &request.subject.layout)?.with_older(older);
    let mut plan = cluster::compare(cluster, &scopes, planner, observe).await?;
    // Keeps only the steps that create an absent key or revive a marked object. A key that was created again is not
    // overwritten, and a leased key is skipped unless the operator has named it.
    undeleter.narrow(&mut plan);

    let mut puts = plan.wanted_puts();
    puts.extend(undeleter.versions_to_review().map(|version| version.position));
    let until = request.deletions.map_or(plan.at.revision, |(_, lost)| lost.last_point());
    let values = source.values(&puts, until).await?;

    let has_objects = undeleter.selected.keys().any(|key| plan.layout.path(key).is_some());
    let (mut review, claims) = undeleter.finish(&mut plan, &values)?;
    // Skips each Service whose address or node port is taken.
    cluster::avoid_hazards(cluster, &mut plan, &values, &mut review).await?;
    claims.finish(&plan, request.losses, &mut review);

    if let Some(losses) = request.losses {
        match request.deletions {
            Some((deletions, _)) => review.remainders = losses.remainders(request.subject, deletions, &plan),
            None => aftermath::review_point(losses, request.subject, &plan, &values, source, &mut review).await?,
        }
    }

    let has_gap = |losses: &Losses| !losses.omitted.is_empty() && losses.range.first.revision > plan.at.revision;
    review.lacks_losses = has_objects && request.deletions.is_none() && request.losses.is_none_or(has_gap);
    Ok(Planned { plan, values, review })
}

struct Undeleter<'a> {
    request: &'a Undelete<'a>,
    /// The earlier versions of the keys to bring back.
    selected: BTreeMap<Box<[u8]>, Version>,
    /// The earlier versions of the lost volumes that are not selected, unless a claim names them.
    spare_volumes: BTreeMap<Box<[u8]>, Version>,
    recreated: BTreeSet<Box<[u8]>>,
    /// The steps that would overwrite the recreated objects. They are only compared.
    overwrites: Vec<Step>,
    /// The earlier versions of the subject's workloads that were lost, or whose namespace was.
    workloads: BTreeMap<Box<[u8]>, Version>,
    /// Those of `workloads` that the cluster has. They may lack their Pods, although the plan does not write them.
    live_workloads: Vec<Box<[u8]>>,
    /// The Jobs that are known to have been lost before they finished.
    interrupted_jobs: HashSet<&'a [u8]>,
    /// The earlier state's namespaces and definitions.
    earlier_containers: BTreeSet<Vec<u8>>,
    /// The UIDs of the cluster's objects.
    uids: BTreeSet<String>,
    /// The cluster's namespaces and definitions.
    containers: BTreeSet<Vec<u8>>,
    /// The cluster's objects that are marked.
    marked: BTreeSet<Box<[u8]>>,
    /// The objects whose mark the history shows, and which can therefore be revived.
    marked_in_history: BTreeSet<Box<[u8]>>,
    survivors: Vec<Box<[u8]>>,
    claims: ClaimReview<'a>,
}

impl<'a> Undeleter<'a> {
    /// Selects the keys to bring back. A container is a namespace or a CRD, and a mark is a `deletionTimestamp`.
    /// A loss begins at its mark, or else at its delete.
    fn new(request: &'a Undelete<'a>, earlier: &State) -> Self {
        let layout = &request.subject.layout;
        let all_losses = request.losses.iter().flat_map(|losses| &losses.all);
        let later_losses = all_losses.filter(|loss| loss.began.revision > earlier.at.revision);
        let lost_later: HashSet<&[u8]> = later_losses.clone().map(|loss| &loss.key[..]).collect();
        let container_keys = earlier.keys.keys().filter(|key| layout.is_container(key));

        let mut undeleter = Self {
            request,
            selected: BTreeMap::new(),
            spare_volumes: BTreeMap::new(),
            recreated: BTreeSet::new(),
            overwrites: vec![],
            workloads: BTreeMap::new(),
            live_workloads: vec![],
            interrupted_jobs: later_losses.filter(|loss| loss.facts.is_running_job).map(|loss| &loss.key[..]).collect(),
            earlier_containers: container_keys.map(|key| key.to_vec()).collect(),
            uids: BTreeSet::new(),
            containers: BTreeSet::new(),
            marked: BTreeSet::new(),
            marked_in_history: BTreeSet::new(),
            survivors: vec![],
            claims: ClaimReview::new(layout),
        };
        undeleter.select_keys(earlier, &lost_later);
        undeleter.find_marks_in_history();
        undeleter
    }

    /// Sorts the earlier keys into `selected`, `spare_volumes` and `workloads`.
    fn select_keys(&mut self, earlier: &State, lost_later: &HashSet<&[u8]>) {
        let request = self.request;
        let subject = request.subject;
        let layout = &subject.layout;
        let lost = request.deletions.map(|(_, lost)| lost);
        let dependents = match (lost, request.losses) {
            (None, Some(losses)) => losses.dependents(subject, earlier.at.revision),
            _ => HashSet::new(),
        };

        for (key, version) in &earlier.keys {
            let is_selected = match lost {
                Some(lost) => lost.keys.contains_key(key),
                None => subject.contains(key) || dependents.contains(&key[..]),
            };
            let is_spare_volume = lost.is_some_and(|lost| lost.volumes.contains_key(key));
            if is_selected {
                self.selected.insert(key.clone(), *version);
            } else if is_spare_volume && !subject.selection.excludes(key) {
                self.spare_volumes.insert(key.clone(), *version);
            }

            let Some(path) = layout.path(key).filter(|path| WORKLOADS.contains(&path.resource)) else { continue };
            let was_lost =
                lost_later.contains(&key[..]) || layout.containers(path).any(|key| lost_later.contains(&key[..]));
            if was_lost && (is_selected || subject.contains(key)) {
                self.workloads.insert(key.clone(), *version);
            }
        }
    }

    /// Finds the keys to bring back whose deletion the history shows as unfinished.
    fn find_marks_in_history(&mut self) {
        let current_losses = if self.request.is_current { self.request.losses } else { None };
        for loss in current_losses.iter().flat_map(|losses| &losses.all).filter(|loss| loss.end == End::Pending) {
            if self.earlier_version(&loss.key).is_none() {
                continue;
            }
            self.marked_in_history.insert(loss.key.clone());

            // `observe` cannot see the mark in an encrypted value.
            if loss.is_inferred {
                self.marked.insert(loss.key.clone());
            }
        }
    }

    fn earlier_version(&self, key: &[u8]) -> Option<&Version> {
        self.selected.get(key).or(self.spare_volumes.get(key))
    }

    fn earlier_claims(&self) -> impl Iterator<Item = (&[u8], Version)> {
        let layout = &self.request.subject.layout;
        let claims = self.selected.iter().filter(|(key, _)| layout.resource(key) == CLAIMS);
        claims.map(|(key, version)| (&key[..], *version))
    }

    fn live_workloads(&self) -> impl Iterator<Item = (&[u8], Version)> {
        self.live_workloads.iter().map(|key| (&key[..], self.workloads[key]))
    }

    /// The versions whose values the review needs, although no step may write them.
    fn versions_to_review(&self) -> impl Iterator<Item = Version> {
        let expected = self.earlier_claims().chain(self.live_workloads()).map(|(_, version)| version);
        expected.chain(self.overwrites.iter().filter_map(|step| step.wanted))
    }

    /// The cluster's keys that decide the plan and its warnings. A deletion needs only those near its own keys.
    fn scopes_to_read(&self, earlier: &State) -> Selection {
        let subject = self.request.subject;
        let layout = &subject.layout;
        let undoes_deletions = self.request.deletions.is_some();
        let mut scopes: BTreeSet<Scope> = subject.context().into_iter().collect();
        let mut namespaces: BTreeSet<&str> = subject.namespaces.iter().map(String::as_str).collect();

        for scope in subject.named_scopes() {
            let is_narrowed = undoes_deletions && matches!(scope, Scope::Prefix(_));
            if is_narrowed {
                scopes.extend(self.prefix_of_other_keys(&scope));
            } else {
                scopes.insert(scope);
            }
        }

        for key in self.selected.keys().filter(|key| !subject.names(key)) {
            let Some(path) = layout.path(key) else { continue };
            if undoes_deletions {
                scopes.extend(layout.container_prefixes());
                namespaces.extend(layout.namespace(key));
            }
            if undoes_deletions || !subject.selection.contains(key) {
                scopes.insert(parent_prefix(key, path));
            }
        }

        // A namespace has no single prefix, so read `RESOURCE/NAMESPACE/` for each resource that it had.
        let mut has_claims = self.earlier_claims().next().is_some();
        for key in earlier.keys.keys() {
            let Some(path) = layout.path(key) else { continue };
            if path.namespace.is_some_and(|namespace| namespaces.contains(namespace)) {
                scopes.insert(parent_prefix(key, path));
                has_claims |= path.resource == CLAIMS;
            }
        }

        if has_claims {
            scopes.insert(Scope::Prefix(layout.key(VOLUMES, "")));
        }
        let prefix = subject.state_prefix();
        scopes.retain(|scope| scope.bytes().starts_with(&prefix));

        // The plan needs the header of at least one response.
        if scopes.is_empty() {
            scopes.extend(subject.named_scopes());
        }
        Selection { scopes: scopes.into_iter().collect(), excluded: vec![] }
    }

    /// The longest prefix of the scope's selected keys that are not Kubernetes'. `None` if there are none.
    fn prefix_of_other_keys(&self, scope: &Scope) -> Option<Scope> {
        let layout = &self.request.subject.layout;
        let mut keys = self.selected.keys().filter(|key| scope.contains(key) && layout.path(key).is_none());

        // The keys are sorted.
        let first = keys.next()?;
        let last = keys.next_back().unwrap_or(first);
        Some(Scope::Prefix(first[..common_prefix_length(first, last)].to_vec()))
    }

    /// Takes note of one of the cluster's live keys.
    fn observe(&mut self, current: &KeyValue) {
        let subject = self.request.subject;
        let layout = &subject.layout;
        let key = &current.key[..];
        let was_undeleted = self.request.written.get(key).is_some_and(|written| current.create_revision <= written.0);
        let is_newer =
            self.earlier_version(key).is_some_and(|earlier| earlier.create_revision.0 != current.create_revision);
        if is_newer && !was_undeleted {
            self.recreated.insert(key.into());
        }

        // The rest concerns only Kubernetes' keys.
        let Some(path) = layout.path(key) else { return };
        if layout.is_container(key) {
            self.containers.insert(key.to_vec());
        }
        if self.workloads.contains_key(key) {
            self.live_workloads.push(key.into());
        }
        let facts = Facts::of(Some(path), &current.value);
        if facts.is_marked() {
            self.marked.insert(key.into());
        }
        self.uids.extend(Object::of(&current.value).map(|object| object.uid));

        // A survivor is a selected object that the deletion of its container has not reached yet, but still may.
        let is_short_lived = [EVENTS, PODS].contains(&path.resource);
        let is_marked = |key: &[u8]| self.marked_in_history.contains(key);
        let is_at_risk = !is_short_lived && layout.containers(path).any(|container| is_marked(&container));
        let is_survivor = is_at_risk && subject.contains(key) && !is_marked(key);
        if is_survivor {
            self.survivors.push(key.into());
        }

        // A claim that a Pod uses is only marked by its deletion, and the plan may not revive it.
        let is_marked_selection = facts.is_terminating && subject.contains(key);
        match path.resource {
            CLAIMS if is_survivor => self.claims.add_claim(key, &current.value),
            CLAIMS if is_marked_selection => self.claims.add_marked_claim(key, &current.value),
            VOLUMES => self.claims.add_volume(key, &current.value),
            _ => {}
        }
    }

    /// Narrows a revert's plan to the steps that undelete a key. Skipped steps are not written, but are reported.
    fn narrow(&mut self, plan: &mut UndoPlan) {
        let is_overwrite = |step: &mut Step| {
            let is_recreated = self.recreated.contains(&step.key) && self.selected.contains_key(&step.key);
            is_recreated && plan.layout.path(&step.key).is_some()
        };
        self.overwrites = plan.steps.extract_if(.., is_overwrite).collect();

        // Kubernetes' Events all have leases, and are too many to report singly. `finish` drops the unnamed Events.
        let subject = self.request.subject;
        let is_event = |step: &Step| subject.layout.resource(&step.key) == EVENTS;
        plan.steps.retain(|step| self.undeletes(step));
        plan.skipped.retain(|(step, _)| self.undeletes(step) && !is_event(step));

        // A lease's holder would not know that it has the key again, so the operator must name the exact key.
        plan.skip(|step| {
            let is_leased = step.wanted.is_some_and(|wanted| wanted.lease.0 != 0);
            let must_be_named = is_leased && !is_event(step);
            (must_be_named && !subject.names(&step.key)).then_some(Skip::Leased)
        });
    }

    /// Whether the step brings back a key that is absent, or revives an object that is marked.
    fn undeletes(&self, step: &Step) -> bool {
        if self.earlier_version(&step.key).is_none() {
            return false;
        }

        match step.action() {
            Action::Create => true,
            Action::Update => self.can_revive(&step.key),
            Action::Delete => false,
        }
    }

    /// Whether the plan may overwrite an existing Kubernetes object with its value from before its mark.
    fn can_revive(&self, key: &[u8]) -> bool {
        let subject = self.request.subject;

        // A key that was deleted and created again holds another object than the earlier state's.
        if self.recreated.contains(key) {
            return false;
        }
        if self.request.revived.contains(key) {
            return true;
        }

        // Both the history and the live cluster must show the unfinished deletion.
        let is_marked = self.marked_in_history.contains(key) && self.marked.contains(key);
        // A point and a prefix say nothing about which marks were mistakes.
        let is_selected_by_prefix = subject.selection.contains(key) && !subject.names(key);
        let is_imprecise = self.request.deletions.is_none() && is_selected_by_prefix;
        // A kubelet does not resume a Pod that it has begun to stop.
        let is_pod = subject.layout.resource(key) == PODS;
        is_marked && !is_imprecise && !is_pod
    }

    /// Removes the steps that their values rule out, and returns what the operator must know about the remaining plan.
    fn finish(mut self, plan: &mut UndoPlan, values: &Values) -> io::Result<(Review, ClaimReview<'a>)> {
        let subject = self.request.subject;
        let layout = &subject.layout;
        self.select_volumes(plan, values)?;

        let mut review = Review::default();
        let mut needed_containers = BTreeSet::<Vec<u8>>::new();
        for mut step in std::mem::take(&mut plan.steps) {
            // A step without a wanted version is a delete, which an undelete never makes.
            let Some(wanted) = step.wanted else { continue };
            let value = values.get(&wanted)?;
            let object = Object::of(&value);

            // A key only suggests its namespace, so the value must confirm it, unless the value is encrypted or no
            // object.
            let is_selected_by_namespace = subject.covers(&step.key) && !subject.covers_directly(&step.key);
            let is_elsewhere = object.as_ref().is_some_and(|object| !subject.namespaces.contains(&object.namespace));
            if is_selected_by_namespace && is_elsewhere {
                continue;
            }

            let is_kubernetes_value = object.is_some() || has_kubernetes_prefix(&value);
            let path = if is_kubernetes_value { layout.path(&step.key) } else { None };
            if path.is_some_and(|path| is_transient(path, &value, object.as_ref())) && !subject.names(&step.key) {
                review.transient += 1;
                continue;
            }

            // An opaque Job had little time to finish during its deletion, so it returns, and is reported as unchecked.
            let starts_job = step.action() == Action::Create && may_be_running_job(layout.resource(&step.key), &value);
            let is_opaque_in_deletion = object.is_none() && self.request.deletions.is_some();
            let resumes_job = is_opaque_in_deletion || self.interrupted_jobs.contains(&step.key[..]);
            if starts_job && !resumes_job && !subject.names(&step.key) {
                plan.skipped.push((step, Skip::MayHaveRun));
                continue;
            }

            review.expect(&step.key, layout.resource(&step.key), &value);
            if let Some(path) = path {
                needed_containers.extend(layout.containers(path));
                if object.is_none() && Release::of_record(path).is_some() {
                    review.encrypted_releases.insert(step.key.clone());
                }
            }
            if let Some(object) = object {
                if path.is_some() {
                    step.manner = Manner::Restore;
                }
                if object.is_being_deleted {
                    review.being_deleted.insert(step.key.clone());
                }
                self.uids.insert(object.uid);
                review.unknown_owners.extend(object.owners);
            }
            plan.steps.push(step);
        }

        for (key, version) in self.live_workloads() {
            review.expect(key, layout.resource(key), &values.get(&version)?);
        }
        for step in &self.overwrites {
            if is_superseded(plan, step, values)? {
                review.superseded.insert(step.key.clone(), plan.point_of(step));
            }
        }

        plan.retained = self.volumes_without_claims(plan, values)?;
        review.unknown_owners.retain(|owner| !self.uids.contains(&owner.uid));
        self.review_containers(plan, needed_containers, &mut review);

        let existing = self.recreated.into_iter().filter(|key| self.selected.contains_key(key)).collect();
        Ok((Review { existing, survivors: self.survivors, ..review }, self.claims))
    }

    /// The volumes that Kubernetes would destroy once they are written, because their claims are not known to exist.
    fn volumes_without_claims(&self, plan: &UndoPlan, values: &Values) -> io::Result<BTreeSet<Box<[u8]>>> {
        let mut keys = BTreeSet::new();
        for step in plan.steps.iter().filter(|step| self.request.subject.layout.resource(&step.key) == VOLUMES) {
            let Some(wanted) = &step.wanted else { continue };
            let Some(volume) = Volume::of(&values.get(wanted)?) else { continue };

            let lacks_claim = !volume.holder.is_empty() && !self.uids.contains(&volume.holder);
            if lacks_claim && volume.policy != RETAIN {
                keys.insert(step.key.clone());
            }
        }
        Ok(keys)
    }

    /// Finds the volume of each lost claim, and drops the steps of the volumes that no selected claim names.
    fn select_volumes(&mut self, plan: &mut UndoPlan, values: &Values) -> io::Result<()> {
        // Without a deletion, the selection also has the claims that were never lost.
        let was_lost = |key: &[u8]| {
            self.request.deletions.is_some() || plan.step_for(key).is_some() || self.recreated.contains(key)
        };
        let lost = self.earlier_claims().filter(|(key, _)| was_lost(key));
        let lost: Vec<(Box<[u8]>, Version)> = lost.map(|(key, version)| (key.into(), version)).collect();
        for (key, version) in lost {
            self.claims.add_claim(&key, &values.get(&version)?);
        }

        let named = self.claims.named_volumes();
        plan.steps.retain(|step| !self.spare_volumes.contains_key(&step.key) || named.contains(&step.key[..]));
        Ok(())
    }

    /// Reports the namespaces and CRDs that would still be terminating or absent after the plan. `needed` has the keys
    /// of those that the plan's objects belong to.
    fn review_containers(&self, plan: &UndoPlan, needed: BTreeSet<Vec<u8>>, review: &mut Review) {
        let is_planned = |key: &[u8]| plan.step_for(key).is_some();
        let named = self.request.subject.named_scopes();
        for key in &self.containers {
            let stays_terminating = self.marked.contains(&key[..]) && !is_planned(key);
            let is_needed_or_named = needed.contains(key) || named.contains(&Scope::Key(key.clone()));
            if stays_terminating && is_needed_or_named {
                review.terminating.insert(key.clone());
            }
        }

        let is_lost = |key: &Vec<u8>| self.earlier_containers.contains(key) && !self.containers.contains(key);
        review.missing = needed.into_iter().filter(|key| is_lost(key) && !is_planned(key)).collect();
    }
}

/// `RESOURCE/` or `RESOURCE/NAMESPACE/`.
fn parent_prefix(key: &[u8], path: KeyPath<'_>) -> Scope {
    Scope::Prefix(key[..key.len() - path.name.len()].to_vec())
}
