//! What a value says about the life of its Kubernetes object, in a few bytes.

use crate::kubernetes::object::Object;
use crate::kubernetes::volume::Volume;
use crate::kubernetes::{JOBS, KeyPath, SECRETS, VOLUMES, decode, is_encrypted, list};
use std::num::NonZeroU64;

/// Helm keeps each version of a release in a Secret whose name starts with this.
const RELEASE_PREFIX: &str = "sh.helm.release.v1.";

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
}

/// The default describes a key that is not Kubernetes'.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Facts {
    /// Both the key and the value have Kubernetes' form.
    pub(crate) is_kubernetes: bool,
    pub(crate) is_encrypted: bool,
    /// The object has a `deletionTimestamp`.
    pub(crate) is_terminating: bool,
    /// The object is a Helm release that `helm uninstall` has begun to remove.
    pub(crate) is_uninstalled: bool,
    pub(crate) uid: Option<Uid>,
    /// What the object is deleted with: its controller or else its first owner, a volume's claim, or the current
    /// version of a Helm release.
    pub(crate) parent: Option<Uid>,
    /// The parent is the object's controller.
    pub(crate) has_controller: bool,
    pub(crate) is_owned_by_pod: bool,
    pub(crate) is_finished_job: bool,
    /// See [`Volume::is_released_for_deletion`].
    pub(crate) is_released_volume: bool,
}

impl Facts {
    pub(crate) fn of(path: Option<KeyPath<'_>>, value: &[u8]) -> Self {
        let Some(path) = path else { return Self::default() };
        if is_encrypted(value) {
            return Self { is_kubernetes: true, is_encrypted: true, ..Self::default() };
        }
        let Some(object) = Object::of(value) else { return Self::default() };

        let parent = object.controller().or(object.owners.first());
        let mut facts = Self {
            is_kubernetes: true,
            is_terminating: object.is_being_deleted,
            uid: Uid::of(&object.uid),
            parent: parent.and_then(|parent| Uid::of(&parent.uid)),
            has_controller: object.controller().is_some(),
            is_owned_by_pod: object.owners.iter().any(|owner| owner.kind == "Pod"),
            ..Self::default()
        };

        match path.resource {
            JOBS => facts.is_finished_job = is_finished(value),
            VOLUMES => facts.add_volume(value),
            _ if is_helm_release(path) => facts.add_release(path, value),
            _ => {}
        }
        facts
    }

    /// Whether the write of this value has begun the object's deletion, or has followed that beginning.
    pub(crate) fn is_marked(self) -> bool {
        self.is_terminating || self.is_uninstalled
    }

    fn add_volume(&mut self, value: &[u8]) {
        let Some(volume) = Volume::of(value) else { return };
        self.is_released_volume = volume.is_released_for_deletion();
        self.parent = Uid::of(&volume.holder).or(self.parent);
    }

    /// The release's name stands in for the UID of its current version, so that the older versions go with that one.
    fn add_release(&mut self, path: KeyPath<'_>, value: &[u8]) {
        let document = decode(value).unwrap_or_default();
        let status = document["metadata"]["labels"]["status"].as_str();
        self.is_uninstalled = matches!(status, Some("uninstalling" | "uninstalled"));

        let without_version = path.name.rsplit_once('.').map_or(path.name, |(start, _)| start);
        let release = Uid::of(&format!("{}/{without_version}", path.namespace.unwrap_or_default()));
        if status == Some("superseded") {
            self.parent = release;
        } else {
            self.uid = release;
        }
    }
}

pub(crate) fn is_helm_release(path: KeyPath<'_>) -> bool {
    path.resource == SECRETS && path.name.starts_with(RELEASE_PREFIX)
}

fn is_finished(job: &[u8]) -> bool {
    let document = decode(job).unwrap_or_default();
    let holding = list(&document["status"]["conditions"]).iter().filter(|condition| condition["status"] == "True");
    holding.map(|condition| condition["type"].as_str()).any(|kind| matches!(kind, Some("Complete" | "Failed")))
}
