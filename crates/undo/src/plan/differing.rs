//! What differs between a live Kubernetes object and its earlier version, and so what a revert must do about it.

use super::value::Manner;
use super::{Skip, Step, UndoPlan};
use crate::kubernetes::controllers::{FIXTURES, ROLLOUT_HISTORY, is_derived};
use crate::kubernetes::lifecycle::{declared, is_equivalent, updated};
use crate::kubernetes::object::Object;
use crate::kubernetes::volume::{RETAIN, Volume};
use crate::kubernetes::workload::may_be_running_job;
use crate::kubernetes::{CLAIMS, CRDS, KeyPath, NAMESPACES, PLAIN_DATA, VOLUMES, has_kubernetes_prefix};
use netsy_backup::Values;
use std::io;

/// Both versions of a Kubernetes object.
pub(super) struct Differing {
    /// `None` if it is absent or opaque.
    pub(super) earlier: Option<Object>,
    /// `None` if it is absent or opaque.
    pub(super) live: Option<Object>,
    /// `None` if nothing differs that people have declared.
    pub(super) manner: Option<Manner>,
    /// Kubernetes keeps the object up to date by itself.
    pub(super) is_derived: bool,
    /// The live object is opaque, and of a resource that may have finalizers.
    pub(super) hides_finalizers: bool,
    /// Why the earlier object must not return, unless it is named.
    pub(super) objection: Option<Skip>,
    /// The object must be updated, but its two values cannot be combined.
    pub(super) has_other_encoding: bool,
}

impl Differing {
    /// `None` unless the step's key and both its values are Kubernetes'.
    pub(super) fn of(plan: &UndoPlan, step: &Step, values: &Values) -> io::Result<Option<Self>> {
        let Some(path) = plan.layout.path(&step.key) else { return Ok(None) };
        let earlier_value = step.wanted.map(|wanted| values.get(&wanted)).transpose()?;
        let live_value = plan.live_value(step)?;
        let earlier = earlier_value.as_deref().map(Side::of);
        let live = live_value.as_deref().map(Side::of);

        let sides = || earlier.iter().chain(&live);
        if sides().any(|side| side.object.is_none() && !has_kubernetes_prefix(side.value)) {
            return Ok(None);
        }

        let is_derived = sides().any(|side| side.is_derived(path));
        let manner = manner(path, step, earlier.as_ref(), live.as_ref());
        let is_live_opaque = live.as_ref().is_some_and(|live| live.object.is_none());
        let returns = matches!(manner, Some(Manner::Restore | Manner::Replace));
        let returning_value = if returns { earlier_value.as_deref() } else { None };
        let objection = returning_value.and_then(|value| objection(path.resource, value, live.is_none()));
        let both_values = earlier_value.as_deref().zip(live_value.as_deref());
        let has_other_encoding = manner == Some(Manner::Update)
            && both_values.is_some_and(|(earlier, live)| updated(path.resource, earlier, live).is_none());
        Ok(Some(Self {
            objection,
            has_other_encoding,
            earlier: earlier.and_then(|side| side.object),
            live: live.and_then(|side| side.object),
            manner,
            is_derived,
            hides_finalizers: is_live_opaque && !PLAIN_DATA.contains(&path.resource),
        }))
    }

    pub(super) fn objects(&self) -> impl Iterator<Item = &Object> {
        self.earlier.iter().chain(&self.live)
    }

    pub(super) fn has_controller(&self) -> bool {
        self.objects().any(|object| object.controller().is_some())
    }

    /// Whether the earlier object is absent or terminating, and the step brings it back.
    pub(super) fn returns(&self) -> bool {
        matches!(self.manner, Some(Manner::Restore | Manner::Replace))
    }

    /// Whether the step makes the live object leave.
    pub(super) fn removes(&self) -> bool {
        matches!(self.manner, Some(Manner::Leave | Manner::Replace))
    }
}

fn objection(resource: &str, earlier: &[u8], is_absent: bool) -> Option<Skip> {
    if resource == VOLUMES && is_absent {
        return (Volume::of(earlier)?.policy != RETAIN).then_some(Skip::DiskDeleted);
    }
    may_be_running_job(resource, earlier).then_some(Skip::MayHaveRun)
}

struct Side<'a> {
    value: &'a [u8],
    /// `None` if the value is opaque.
    object: Option<Object>,
}

impl<'a> Side<'a> {
    fn of(value: &'a [u8]) -> Self {
        Self { value, object: Object::of(value) }
    }

    fn is_terminating(&self) -> bool {
        self.object.as_ref().is_some_and(|object| object.is_being_deleted)
    }

    fn is_derived(&self, path: KeyPath<'_>) -> bool {
        let is_opaque_history = self.object.is_none() && ROLLOUT_HISTORY.contains(&path.resource);
        is_opaque_history || is_derived(path, self.value, self.object.as_ref())
    }
}

/// How a revert must write the step. `None` if there is nothing to write: nothing that people declare differs, or an
/// object that was terminating is gone or still terminating.
fn manner(path: KeyPath<'_>, step: &Step, earlier: Option<&Side<'_>>, live: Option<&Side<'_>>) -> Option<Manner> {
    // An object that was terminating was meant to go.
    let Some(earlier) = earlier.filter(|earlier| !earlier.is_terminating()) else {
        let is_still_leaving = live?.is_terminating() && step.wanted.is_some();
        return (!is_still_leaving).then_some(Manner::Leave);
    };
    let Some(live) = live else { return Some(Manner::Restore) };

    let (Some(earlier_object), Some(live_object)) = (&earlier.object, &live.object) else {
        // An object's UID cannot change unless its key is created again.
        let is_same_object = step.wanted?.create_revision == step.live?.create_revision;
        return Some(if is_same_object { Manner::Verbatim } else { Manner::Replace });
    };

    let is_same_object = earlier_object.uid == live_object.uid;
    if live.is_terminating() {
        return Some(if is_same_object { Manner::Restore } else { Manner::Replace });
    }

    // A container would take all its objects with it, and Kubernetes would create a fixture again at once.
    let is_container = [NAMESPACES, CRDS].contains(&path.resource);
    let must_stay = is_container || FIXTURES.contains(&(path.resource, path.name));
    if !is_same_object && !must_stay {
        return Some(Manner::Replace);
    }
    (declared(earlier.value) != declared(live.value)).then_some(Manner::Update)
}

/// Whether the key of a step that is not written has a newer object, which cannot stand in for the earlier object.
pub(super) fn is_superseded(plan: &UndoPlan, step: &Step, values: &Values) -> io::Result<bool> {
    let Some(differing) = Differing::of(plan, step, values)? else { return Ok(false) };
    let (Some(path), Some(wanted), Some(live)) = (plan.layout.path(&step.key), step.wanted, plan.live_value(step)?)
    else {
        return Ok(false);
    };

    // A claim has a check of its own.
    let is_exempt = differing.is_derived || path.resource == CLAIMS || ROLLOUT_HISTORY.contains(&path.resource);
    let is_newer = match (&differing.earlier, &differing.live) {
        (Some(earlier), Some(live)) => earlier.uid != live.uid && !earlier.is_being_deleted,
        _ => differing.manner == Some(Manner::Replace) && !FIXTURES.contains(&(path.resource, path.name)),
    };
    if is_exempt || !is_newer {
        return Ok(false);
    }
    Ok(!is_equivalent(path.resource, &values.get(&wanted)?, &live))
}
