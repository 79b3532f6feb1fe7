//! What a PersistentVolume says of its claim and its disk.

use super::{decode, is_object};
use serde_json::Value;

/// The reclaim policy under which Kubernetes never touches a disk.
pub const RETAIN: &str = "Retain";

/// A volume's part in its binding.
#[derive(Debug)]
pub(crate) struct Volume {
    /// The UID of its claim. Empty if it is free, or only reserved for a claim's name.
    pub(crate) holder: String,
    pub policy: String,
    pub(crate) phase: String,
    pub(crate) is_terminating: bool,
}

impl Volume {
    /// `None` for a value that is encrypted, or no object.
    pub(crate) fn of(value: &[u8]) -> Option<Self> {
        let document: Value = decode(value).filter(is_object)?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Some(Self {
            holder: text(&document["spec"]["claimRef"]["uid"]),
            // A volume that was created by hand defaults to `Retain`.
            policy: document["spec"]["persistentVolumeReclaimPolicy"].as_str().unwrap_or(RETAIN).to_owned(),
            phase: text(&document["status"]["phase"]),
            is_terminating: !document["metadata"]["deletionTimestamp"].is_null(),
        })
    }

    pub(crate) fn is_bound(&self) -> bool {
        self.phase == "Bound"
    }

    /// Whether its provisioner may delete the disk at any moment. Under `Retain`, Kubernetes binds a released volume
    /// again once its claim is back.
    pub(crate) fn is_released_for_deletion(&self) -> bool {
        ["Released", "Failed"].contains(&self.phase.as_str()) && self.policy != RETAIN
    }

    pub(crate) fn belongs_to_other_than(&self, claim_uid: &str) -> bool {
        !self.holder.is_empty() && self.holder != claim_uid
    }
}
