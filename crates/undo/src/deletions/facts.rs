//! What a value says about the life of its Kubernetes object, in a few bytes.

use crate::kubernetes::controllers::is_transient;
use crate::kubernetes::helm::Release;
use crate::kubernetes::object::Object;
use crate::kubernetes::volume::Volume;
use crate::kubernetes::workload::{has_time_to_live, is_finished};
use crate::kubernetes::{JOBS, KeyPath, VOLUMES, decode, has_kubernetes_prefix};
use serde_json::Value;
use std::num::NonZeroU64;

/// The hash of an object's UID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Uid(NonZeroU64);

impl Uid {
    /// `None` for an empty UID.
    pub(crate) fn of(uid: &str) -> Option<Self> {
        if uid.is_empty() {
            return None;
        }
        NonZeroU64::new(xxhash_rust::xxh3::xxh3_64(uid.as_bytes())).map(Self)
    }

    /// A release's name stands in for the UID of its current record.
    pub(super) fn of_release(release: &Release) -> Option<Self> {
        Self::of(&format!("{}/{}", release.namespace, release.name))
    }
}

/// The default describes a key that is not Kubernetes'.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Facts {
    /// Both the key and the value have Kubernetes' form.
    pub(crate) is_kubernetes: bool,
    /// Or opaque for another reason.
    pub(crate) is_encrypted: bool,
    /// The object has a `deletionTimestamp`.
    pub(crate) is_terminating: bool,
    /// The object is a Helm release that `helm uninstall` has begun to remove.
    pub(crate) is_uninstalled: bool,
    pub(crate) uid: Option<Uid>,
    /// What the object is deleted with: its controller or else its first owner, a volume's claim, or else the current
    /// record of its Helm release.
    pub(crate) parent: Option<Uid>,
    /// The parent is the object's controller.
    pub(crate) has_controller: bool,
    /// The parent is the Helm release that installed the object.
    pub(crate) is_installed: bool,
    /// See [`is_transient`].
    pub(crate) is_transient: bool,
    pub(crate) is_owned_by_pod: bool,
    /// The object is a Job that has not finished.
    pub(crate) is_running_job: bool,
    /// The object is a finished Job that something deletes without being asked.
    pub(crate) is_spent_job: bool,
    /// See [`Volume::is_released_for_deletion`].
    pub(crate) is_released_volume: bool,
}

impl Facts {
    pub(crate) fn of(path: Option<KeyPath<'_>>, value: &[u8]) -> Self {
        let Some(path) = path else { return Self::default() };
        let Some(object) = Object::of(value) else {
            let is_opaque = has_kubernetes_prefix(value);
            let is_transient = is_opaque && is_transient(path, value, None);
            return Self { is_kubernetes: is_opaque, is_encrypted: is_opaque, is_transient, ..Self::default() };
        };

        let parent = object.controller().or(object.owners.first());
        let mut facts = Self {
            is_kubernetes: true,
            is_terminating: object.is_being_deleted,
            uid: Uid::of(&object.uid),
            parent: parent.and_then(|parent| Uid::of(&parent.uid)),
            has_controller: object.controller().is_some(),
            is_transient: is_transient(path, value, Some(&object)),
            is_owned_by_pod: object.owners.iter().any(|owner| owner.kind == "Pod"),
            ..Self::default()
        };

        match path.resource {
            JOBS => facts.add_job(value, &object),
            VOLUMES => facts.add_volume(value),
            _ => {}
        }

        if let Some(release) = Release::of_record(path) {
            facts.add_record(&release, value);
        } else if let (None, Some(release)) = (facts.parent, &object.release) {
            facts.parent = Uid::of_release(release);
            facts.is_installed = true;
        }
        facts
    }

    /// Whether the write of this value has begun the object's deletion, or has followed that beginning.
    pub(crate) fn is_marked(self) -> bool {
        self.is_terminating || self.is_uninstalled
    }

    fn add_job(&mut self, value: &[u8], object: &Object) {
        let Some(job) = decode(value) else { return };
        self.is_running_job = !is_finished(&job);
        self.is_spent_job = is_cleaned_up(&job, object);
    }

    fn add_volume(&mut self, value: &[u8]) {
        let Some(volume) = Volume::of(value) else { return };
        self.is_released_volume = volume.is_released_for_deletion();
        self.parent = Uid::of(&volume.holder).or(self.parent);
    }

    /// The older records of a release go with its current record.
    fn add_record(&mut self, release: &Release, value: &[u8]) {
        let document = decode(value).unwrap_or_default();
        let status = document["metadata"]["labels"]["status"].as_str();
        self.is_uninstalled = matches!(status, Some("uninstalling" | "uninstalled"));

        let release = Uid::of_release(release);
        if status == Some("superseded") {
            self.parent = release;
        } else {
            self.uid = release;
        }
    }
}

/// Only people delete any other finished Job, whose presence may be what keeps it from being run again.
fn is_cleaned_up(job: &Value, object: &Object) -> bool {
    let is_helm_hook = job["metadata"]["annotations"]["helm.sh/hook"].is_string();
    is_finished(job) && (has_time_to_live(job) || is_helm_hook || !object.owners.is_empty())
}
