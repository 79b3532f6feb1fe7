//! Whether a PersistentVolumeClaim has its volume. An object can be brought back, but a deleted disk cannot.

use super::kubernetes::{Layout, Object, VOLUMES, decode, is_object};
use serde_json::Value;

/// A claim's part in its binding.
#[derive(Debug)]
pub struct Claim {
    uid: String,
    pub is_terminating: bool,
    /// The key of the volume that it is bound to; `None` if it was never bound.
    pub volume: Option<Vec<u8>>,
}

/// Why a claim's volume is lost or in danger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeFault {
    Missing,
    Terminating,
    BoundToAnother,
    /// Kubernetes has released the volume under the policy `Delete`, so its provisioner may have deleted the disk.
    Released,
}

impl Claim {
    /// `None` for a value that is encrypted, or no object.
    pub fn of(value: &[u8], layout: &Layout) -> Option<Self> {
        let object = Object::of(value)?;
        let document = decode(value)?;

        let volume_name = document["spec"]["volumeName"].as_str().filter(|name| !name.is_empty());
        let volume = volume_name.map(|name| layout.key(VOLUMES, name));
        Some(Self { uid: object.uid, is_terminating: object.is_being_deleted, volume })
    }

    /// Judges the current value of the claim's volume. An encrypted volume shows only that it exists.
    pub fn fault_of(&self, volume: Option<&[u8]>) -> Option<VolumeFault> {
        let Some(volume) = volume else { return Some(VolumeFault::Missing) };
        let volume: Value = decode(volume).filter(is_object)?;

        if !volume["metadata"]["deletionTimestamp"].is_null() {
            return Some(VolumeFault::Terminating);
        }

        // A reference without a UID reserves the volume for a claim's name, and Kubernetes then binds the two.
        let holder = volume["spec"]["claimRef"]["uid"].as_str().unwrap_or_default();
        if !holder.is_empty() && holder != self.uid {
            return Some(VolumeFault::BoundToAnother);
        }

        // Under `Retain`, Kubernetes binds a released volume again once its claim is back.
        let was_released = volume["status"]["phase"] == "Released" || volume["status"]["phase"] == "Failed";
        let is_retained = volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain";
        (was_released && !is_retained).then_some(VolumeFault::Released)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn claim(spec: &Value) -> Claim {
        let object = json!({ "apiVersion": "v1", "kind": "K", "metadata": { "uid": "own" }, "spec": spec });
        Claim::of(object.to_string().as_bytes(), &Layout::new("/registry")).expect("an object")
    }

    #[test]
    fn only_a_bound_claim_names_a_volume() {
        assert_eq!(claim(&json!({ "volumeName": "v" })).volume.unwrap(), b"/registry/persistentvolumes/v");
        assert_eq!(claim(&json!({ "volumeName": "" })).volume, None);
        assert_eq!(claim(&json!({})).volume, None);
    }

    #[test]
    fn a_volume_is_safe_only_if_kubernetes_keeps_it_for_this_claim() {
        use VolumeFault::{BoundToAnother, Missing, Released, Terminating};
        let claim = claim(&json!({ "volumeName": "v" }));
        assert_eq!(claim.fault_of(None), Some(Missing));
        assert_eq!(claim.fault_of(Some(b"k8s:enc:aescbc:v1:key:x")), None);

        let cases = [
            ("Delete", "Bound", "own", false, None),
            ("Retain", "Released", "own", false, None),
            ("Retain", "Available", "", false, None),
            ("Delete", "Released", "own", false, Some(Released)),
            ("Delete", "Failed", "own", false, Some(Released)),
            ("Recycle", "Released", "own", false, Some(Released)),
            ("Retain", "Bound", "another", false, Some(BoundToAnother)),
            ("Retain", "Bound", "own", true, Some(Terminating)),
        ];
        for (policy, phase, holder, is_marked, expected) in cases {
            let volume = json!({
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": { "deletionTimestamp": is_marked.then_some("2027-01-05T10:00:00Z") },
                "spec": { "persistentVolumeReclaimPolicy": policy, "claimRef": { "uid": holder } },
                "status": { "phase": phase },
            });
            assert_eq!(claim.fault_of(Some(volume.to_string().as_bytes())), expected, "{volume}");
        }
    }
}
