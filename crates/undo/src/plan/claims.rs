//! Whether a PersistentVolumeClaim has its volume. An object can be brought back, but a deleted disk cannot.

use super::review::Review;
use super::value::Manner;
use super::{Action, Step, UndoPlan};
use crate::deletions::loss::Losses;
use crate::kubernetes::object::Object;
use crate::kubernetes::volume::{RETAIN, Volume};
use crate::kubernetes::{CLAIMS, Layout, NAMESPACES, VOLUMES, decode};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// A claim as it must be after an undo.
#[derive(Clone, Debug)]
pub struct ExpectedClaim {
    uid: String,
    /// The key of the volume that it was bound to; `None` if it was never bound.
    pub volume: Option<Vec<u8>>,
    /// The history shows that volume released under a policy other than `Retain`.
    pub was_released: bool,
}

/// Why a claim's data is lost or in danger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimFault {
    Missing,
    Terminating,
    /// A new claim has its name, but not its volume.
    Replaced,
    VolumeMissing,
    VolumeTerminating,
    VolumeTaken,
    /// Kubernetes has released the volume under the policy `Delete`, so its provisioner may have deleted the disk.
    VolumeReleased,
}

impl ExpectedClaim {
    /// `None` for a value that is encrypted, or no object.
    pub(crate) fn of(value: &[u8], layout: &Layout) -> Option<Self> {
        let uid = Object::of(value)?.uid;
        let document = decode(value)?;

        let volume_name = document["spec"]["volumeName"].as_str().filter(|name| !name.is_empty());
        Some(Self { uid, volume: volume_name.map(|name| layout.key(VOLUMES, name)), was_released: false })
    }

    /// Judges the current values of the claim and of its earlier volume. An encrypted value shows only that it exists.
    pub fn fault(&self, claim: Option<&[u8]>, volume: Option<&[u8]>, layout: &Layout) -> Option<ClaimFault> {
        if claim.and_then(Object::of).is_some_and(|claim| claim.is_being_deleted) {
            return Some(ClaimFault::Terminating);
        }

        // A claim that was never bound had no data.
        self.volume.as_ref()?;
        if self.was_released {
            return Some(ClaimFault::VolumeReleased);
        }
        let Some(claim) = claim else { return Some(ClaimFault::Missing) };
        let current = Self::of(claim, layout).unwrap_or_else(|| self.clone());
        if current.volume != self.volume {
            return Some(ClaimFault::Replaced);
        }

        let Some(volume) = volume else { return Some(ClaimFault::VolumeMissing) };
        let volume = Volume::of(volume)?;
        if volume.is_terminating {
            return Some(ClaimFault::VolumeTerminating);
        }
        if volume.belongs_to_other_than(&current.uid) {
            return Some(ClaimFault::VolumeTaken);
        }
        volume.is_released_for_deletion().then_some(ClaimFault::VolumeReleased)
    }
}

/// Collects the claims of a plan and the cluster's volumes, and finds the disks that are in danger.
pub(crate) struct ClaimReview<'a> {
    layout: &'a Layout,
    /// The claims that the plan brings back or saves.
    claims: BTreeMap<Box<[u8]>, ExpectedClaim>,
    /// The selected claims that are terminating, which the plan may leave as they are.
    marked_claims: BTreeMap<Box<[u8]>, ExpectedClaim>,
    has_encrypted_claims: bool,
    /// `None` for an encrypted volume.
    volumes: HashMap<Box<[u8]>, Option<Volume>>,
}

impl<'a> ClaimReview<'a> {
    pub(crate) fn new(layout: &'a Layout) -> Self {
        Self {
            layout,
            claims: BTreeMap::new(),
            marked_claims: BTreeMap::new(),
            has_encrypted_claims: false,
            volumes: HashMap::new(),
        }
    }

    pub(crate) fn add_claim(&mut self, key: &[u8], value: &[u8]) {
        self.has_encrypted_claims |= Object::of(value).is_none();
        self.claims.extend(ExpectedClaim::of(value, self.layout).map(|claim| (key.into(), claim)));
    }

    pub(crate) fn add_marked_claim(&mut self, key: &[u8], value: &[u8]) {
        self.marked_claims.extend(ExpectedClaim::of(value, self.layout).map(|claim| (key.into(), claim)));
    }

    /// Takes a volume's current value.
    pub(crate) fn add_volume(&mut self, key: &[u8], value: &[u8]) {
        self.volumes.insert(key.into(), Volume::of(value));
    }

    pub(crate) fn named_volumes(&self) -> BTreeSet<&[u8]> {
        self.claims.values().filter_map(|claim| claim.volume.as_deref()).collect()
    }

    /// Adds the expected claims to `review`, and fills `review.rescue`: the volumes to set to `Retain`, and the steps
    /// that revive terminating namespaces, claims and volumes. Changes no step of the plan.
    pub(crate) fn finish(mut self, plan: &UndoPlan, losses: Option<&Losses>, review: &mut Review) {
        let mut may_hide_danger = self.has_encrypted_claims;
        for (key, claim) in &mut self.claims {
            let Some(volume_key) = claim.volume.as_deref() else { continue };
            let released = losses.and_then(|losses| losses.releases.get(volume_key));
            claim.was_released = released.is_some_and(|released| *released > plan.at.revision);

            // Any other claim is back already.
            let is_in_danger = plan.step_for(key).is_some_and(may_bring_back) || review.survivors.contains(key);
            let is_replaced = review.existing.contains(key);
            if !is_in_danger && !is_replaced {
                continue;
            }

            let Some(decoded) = self.volumes.get(volume_key) else { continue };
            let Some(volume) = decoded else {
                may_hide_danger = true;
                review.unchecked.insert(volume_key.into());
                continue;
            };
            if volume.policy != RETAIN && !volume.belongs_to_other_than(&claim.uid) {
                review.rescue.volumes.insert(volume_key.into(), volume.policy.clone());
            }
        }

        if may_hide_danger || !review.rescue.volumes.is_empty() {
            for (index, step) in plan.steps.iter().enumerate() {
                let holds_disk = [NAMESPACES, CLAIMS, VOLUMES].contains(&self.layout.resource(&step.key));
                if holds_disk && step.action() == Action::Update && may_bring_back(step) {
                    review.rescue.revivals.push(index);
                }
            }
        }

        review.claims.append(&mut self.marked_claims);
        review.claims.append(&mut self.claims);
    }
}

/// Whether the step writes a lost or terminating object. An opaque object may be terminating.
fn may_bring_back(step: &Step) -> bool {
    !matches!(step.manner, Manner::Update | Manner::Leave)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn claim(uid: &str, volume: &str) -> Vec<u8> {
        let object =
            json!({ "apiVersion": "v1", "kind": "K", "metadata": { "uid": uid }, "spec": { "volumeName": volume } });
        object.to_string().into_bytes()
    }

    #[test]
    fn only_a_bound_claim_can_lose_data() {
        let layout = Layout::new("/registry");
        let bound = ExpectedClaim::of(&claim("own", "v"), &layout).unwrap();
        assert_eq!(bound.volume.as_deref(), Some(&b"/registry/persistentvolumes/v"[..]));
        assert_eq!(bound.fault(None, None, &layout), Some(ClaimFault::Missing));
        assert_eq!(bound.fault(Some(&claim("new", "")), None, &layout), Some(ClaimFault::Replaced));

        let unbound = ExpectedClaim::of(&claim("own", ""), &layout).unwrap();
        assert_eq!(unbound.fault(None, None, &layout), None);
    }

    #[test]
    fn a_volume_is_safe_only_if_kubernetes_keeps_it_for_this_claim() {
        use ClaimFault::{VolumeMissing, VolumeReleased, VolumeTaken, VolumeTerminating};
        let layout = Layout::new("/registry");
        let value = claim("own", "v");
        let expected_claim = ExpectedClaim::of(&value, &layout).unwrap();
        let fault = |volume: Option<&[u8]>| expected_claim.fault(Some(&value), volume, &layout);
        assert_eq!(fault(None), Some(VolumeMissing));
        assert_eq!(fault(Some(b"k8s:enc:aescbc:v1:key:x")), None);

        let cases = [
            ("Delete", "Bound", "own", false, None),
            ("Retain", "Released", "own", false, None),
            ("Retain", "Available", "", false, None),
            ("Delete", "Released", "own", false, Some(VolumeReleased)),
            ("Delete", "Failed", "own", false, Some(VolumeReleased)),
            ("Recycle", "Released", "own", false, Some(VolumeReleased)),
            ("Retain", "Bound", "another", false, Some(VolumeTaken)),
            ("Retain", "Bound", "own", true, Some(VolumeTerminating)),
        ];
        for (policy, phase, holder, is_marked, expected) in cases {
            let volume = json!({
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": { "deletionTimestamp": is_marked.then_some("2027-01-05T10:00:00Z") },
                "spec": { "persistentVolumeReclaimPolicy": policy, "claimRef": { "uid": holder } },
                "status": { "phase": phase },
            });
            assert_eq!(fault(Some(volume.to_string().as_bytes())), expected, "{volume}");
        }
    }
}
