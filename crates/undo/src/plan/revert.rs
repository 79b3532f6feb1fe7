//! Plans a revert: the writes that give the selected keys their earlier state.

use super::cluster::{self, CurrentState, Planned};
use super::planner::Planner;
use super::review::Review;
use super::undelete::is_transient;
use super::{Skip, Step, UndoPlan};
use crate::history::earlier::ValueSource;
use crate::kubernetes::object::Object;
use crate::kubernetes::selection::{Scope, Selection};
use crate::kubernetes::subject::Subject;
use crate::kubernetes::{CLAIMS, EVENTS, VOLUMES, is_encrypted};
use netsy_api::ids::Revision;
use netsy_api::mvccpb::KeyValue;
use netsy_backup::{State, Values};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::ControlFlow;

/// A Kubernetes object that was written after the earlier point.
struct Changed {
    create_revision: Revision,
    /// `None` if it is encrypted.
    object: Option<Object>,
}

impl Changed {
    fn of(current: &KeyValue, point: Revision, subject: &Subject) -> Option<(Box<[u8]>, Self)> {
        if current.mod_revision <= point.0 || subject.layout.path(&current.key).is_none() {
            return None;
        }

        let object = Object::of(&current.value);
        let is_kubernetes_value = object.is_some() || is_encrypted(&current.value);
        let changed = Self { create_revision: Revision(current.create_revision), object };
        is_kubernetes_value.then(|| (current.key[..].into(), changed))
    }
}

/// `earlier` must have the keys in the subject's [`outer_scopes`](Subject::outer_scopes).
pub async fn plan_revert<C: CurrentState>(
    subject: &Subject,
    mut earlier: State,
    source: &impl ValueSource,
    cluster: &C,
) -> Result<Planned, C::Error> {
    let mut unmatched = subject.named_scopes();
    let mut unused_exclusions = subject.selection.excluded.clone();
    let mut note_key = |key: &[u8]| {
        unmatched.retain(|scope| !scope.contains(key));
        unused_exclusions.retain(|prefix| !key.starts_with(prefix));
        subject.contains(key)
    };
    earlier.keys.retain(|key, _| note_key(key));

    let point = earlier.at.revision;
    let mut changed: BTreeMap<Box<[u8]>, Changed> = BTreeMap::new();
    let observe = |current: &KeyValue| {
        let is_selected = note_key(&current.key);
        if is_selected {
            changed.extend(Changed::of(current, point, subject));
        }
        is_selected
    };
    let mut plan = cluster::compare(cluster, &subject.outer_scopes(), Planner::new(earlier), observe).await?;
    plan.skip_released_locks(&subject.selection);

    let values = source.values(&plan.wanted_puts(), point).await?;
    let transient = drop_transient(&mut plan, subject, &changed, &values)?;

    // An object that the plan removes may own a claim or volume outside the selection.
    if plan.steps.iter().any(|step| removes_object(step, &changed)) {
        let scopes = [CLAIMS, VOLUMES].map(|resource| Scope::Prefix(subject.layout.key(resource, "")));
        let observe = |current: &KeyValue| {
            changed.extend(Changed::of(current, point, subject));
            ControlFlow::Continue(())
        };
        cluster.each_key(&Selection { scopes: scopes.into(), excluded: vec![] }, observe).await?;
    }
    keep_volumes(&mut plan, subject, &changed);

    let hazards = cluster::avoid_hazards(cluster, &mut plan, &values, &subject.layout).await?;
    let review = Review { transient, unmatched, unused_exclusions, hazards, ..Review::default() };
    Ok(Planned { plan, values, review })
}

/// Drops the steps of the transient objects that the operator did not name, and returns their number.
fn drop_transient(
    plan: &mut UndoPlan,
    subject: &Subject,
    changed: &BTreeMap<Box<[u8]>, Changed>,
    values: &Values,
) -> io::Result<usize> {
    let count_before = plan.steps.len() + plan.skipped.len();
    plan.skipped.retain(|(step, _)| subject.layout.resource(&step.key) != EVENTS || subject.names(&step.key));

    for step in std::mem::take(&mut plan.steps) {
        if subject.names(&step.key) || !is_transient_step(&step, subject, changed, values)? {
            plan.steps.push(step);
        }
    }
    Ok(count_before - plan.steps.len() - plan.skipped.len())
}

fn is_transient_step(
    step: &Step,
    subject: &Subject,
    changed: &BTreeMap<Box<[u8]>, Changed>,
    values: &Values,
) -> io::Result<bool> {
    let Some(path) = subject.layout.path(&step.key) else { return Ok(false) };
    if let Some(current) = changed.get(&step.key) {
        return Ok(is_transient(path, current.object.as_ref()));
    }

    let Some(wanted) = &step.wanted else { return Ok(false) };
    let value = values.get(wanted)?;
    let object = Object::of(&value);
    let is_kubernetes_value = object.is_some() || is_encrypted(&value);
    Ok(is_kubernetes_value && is_transient(path, object.as_ref()))
}

/// Whether the step deletes a Kubernetes object, or replaces it with another of the same name.
fn removes_object(step: &Step, changed: &BTreeMap<Box<[u8]>, Changed>) -> bool {
    let current = changed.get(&step.key).map(|current| current.create_revision);
    current.is_some() && step.wanted.map(|wanted| wanted.create_revision) != current
}

/// Skips the steps that would delete or unbind a claim or volume that the operator did not name, or remove what it needs.
fn keep_volumes(plan: &mut UndoPlan, subject: &Subject, changed: &BTreeMap<Box<[u8]>, Changed>) {
    let layout = &subject.layout;
    let removes_object = |step: &Step| removes_object(step, changed);

    let mut pending: Vec<Box<[u8]>> = vec![];
    for (key, current) in changed.iter().filter(|(key, _)| [CLAIMS, VOLUMES].contains(&layout.resource(key))) {
        let is_terminating = current.object.as_ref().is_some_and(|object| object.is_being_deleted);
        let is_revived = is_terminating && plan.step_for(key).is_some_and(|step| !removes_object(step));
        if !is_revived {
            pending.push(key.clone());
        }
    }

    let mut keys_by_uid: HashMap<&str, &[u8]> = HashMap::new();
    for (key, current) in changed {
        keys_by_uid.extend(current.object.as_ref().map(|object| (object.uid.as_str(), &key[..])));
    }

    // Without its owner or its container, Kubernetes would delete a kept object.
    let mut kept: BTreeSet<Box<[u8]>> = BTreeSet::new();
    while let Some(key) = pending.pop() {
        if subject.names(&key) || !kept.insert(key.clone()) {
            continue;
        }

        let owners = changed.get(&key).and_then(|current| current.object.as_ref()).map_or(&[][..], |own| &own.owners);
        let owner_keys = owners.iter().filter_map(|owner| keys_by_uid.get(owner.uid.as_str())).map(|key| key.to_vec());
        let container_keys = layout.path(&key).into_iter().flat_map(|path| layout.containers(path));
        let needed = owner_keys.chain(container_keys).filter(|key| plan.step_for(key).is_some_and(removes_object));
        pending.extend(needed.map(Vec::into_boxed_slice));
    }

    plan.skip(|step| kept.contains(&step.key).then_some(Skip::HoldsVolume));
}
