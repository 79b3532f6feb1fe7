//! What the order of the changes tells about a lost Secret, where its value does not. Nothing can generate the same
//! password again, so a Secret must not be left out by mistake.

use super::BURST_GAP_MS;
use super::loss::{End, Loss, root_of};
use crate::kubernetes::helm::Release;
use crate::kubernetes::{KeyPath, Layout, PLAIN_DATA};
use netsy_api::ids::UnixMillis;
use std::collections::{BTreeSet, HashMap, VecDeque};

/// A controller replaces a missing Secret within this time.
const REGENERATION_MS_MAX: i64 = 60_000;
/// Bounds the search for an owner. So many go at once only with their CRD or namespace, which selects them all.
const OWNERS_PER_NAMESPACE_MAX: usize = 256;

/// The lost Secrets whose controller was intact. They are routine, unless something shows that the controller did not
/// delete them.
#[derive(Default)]
pub(super) struct ControlledSecrets {
    indexes: Vec<usize>,
    /// The index of each key's last loss, until the key is created again.
    absent: HashMap<Box<[u8]>, usize>,
}

impl ControlledSecrets {
    pub(super) fn add_loss(&mut self, index: usize, loss: &Loss) {
        self.indexes.push(index);
        self.absent.insert(loss.key.clone(), index);
    }

    /// A controller that creates a Secret again did not want it deleted.
    pub(super) fn add_creation(&mut self, key: &[u8], time: UnixMillis, losses: &mut [Loss]) {
        let Some(index) = self.absent.remove(key) else { return };
        if time.0 - losses[index].last.time.0 <= REGENERATION_MS_MAX {
            losses[index].is_routine = false;
        }
    }

    /// Counts the Secrets that went in a burst of their namespace, as after `kubectl delete secrets --all`.
    pub(super) fn finish(self, layout: &Layout, losses: &mut [Loss]) {
        let roots = losses.iter().filter(|loss| !loss.is_routine && loss.cause.is_none());
        let bursts: BTreeSet<_> = roots.map(|root| (layout.namespace(&root.key), root.began.time.0)).collect();

        let is_in_burst = |index: &usize| {
            let namespace = layout.namespace(&losses[*index].key);
            let time = losses[*index].began.time.0;
            bursts.range((namespace, time - BURST_GAP_MS)..=(namespace, time + BURST_GAP_MS)).next().is_some()
        };
        let counted: Vec<usize> = self.indexes.into_iter().filter(is_in_burst).collect();
        for index in counted {
            losses[index].is_routine = false;
        }
    }
}

/// The losses that may take an encrypted Secret or ConfigMap with them: those of custom resources, and of Helm's objects.
#[derive(Default)]
pub(super) struct PossibleOwners {
    /// The indexes of the losses, oldest first. A cluster-scoped owner is under the empty name.
    by_namespace: HashMap<String, VecDeque<usize>>,
    /// For each root, when it last set off a loss.
    active_at: HashMap<usize, UnixMillis>,
}

impl PossibleOwners {
    /// Takes note of the last of the losses.
    pub(super) fn add_loss(&mut self, layout: &Layout, losses: &[Loss]) {
        let index = losses.len() - 1;
        let loss = &losses[index];
        if loss.cause.is_some() {
            self.active_at.insert(root_of(losses, index), loss.last.time);
        }

        let Some(path) = layout.path(&loss.key) else { return };
        let is_readable = loss.facts.uid.is_some();
        if is_readable && !loss.is_routine && (path.is_custom() || loss.facts.is_installed) {
            let owners = self.by_namespace.entry(path.namespace.unwrap_or_default().to_owned()).or_default();
            if owners.len() == OWNERS_PER_NAMESPACE_MAX {
                owners.pop_front();
            }
            owners.push_back(index);
        }
    }

    /// The loss that has set off that of an encrypted Secret or ConfigMap. Of several owners whose deletion is under
    /// way, it is the one after which the object is named, or else the latest.
    pub(super) fn cause_of(&mut self, loss: &Loss, layout: &Layout, losses: &[Loss]) -> Option<usize> {
        let path = layout.path(&loss.key).filter(|path| loss.facts.is_encrypted && may_have_hidden_owner(*path))?;
        let is_under_way = |index: &usize| {
            // The status of a terminating object may change for as long as its finalizer is stuck.
            let owner = &losses[*index];
            let own = if owner.end == End::Deleted { owner.last.time } else { owner.began.time };
            let of_tree = self.active_at.get(&root_of(losses, *index)).copied().unwrap_or(own);
            loss.began.time.0 - own.0.max(of_tree.0) <= BURST_GAP_MS
        };

        let mut candidates = vec![];
        for namespace in ["", path.namespace?] {
            let Some(owners) = self.by_namespace.get_mut(namespace) else { continue };
            owners.retain(|index| losses[*index].end == End::Pending || is_under_way(index));
            candidates.extend(owners.iter().copied().filter(is_under_way));
        }

        let shared_name_length = |index: usize| {
            let owner = layout.path(&losses[index].key);
            owner.filter(|owner| path.name.contains(owner.name)).map(|owner| owner.name.len())
        };
        candidates.into_iter().max_by_key(|index| (shared_name_length(*index), *index))
    }
}

/// Whether an encrypted object with this key may belong to an owner or a release, and no check would miss it.
pub(crate) fn may_have_hidden_owner(path: KeyPath<'_>) -> bool {
    PLAIN_DATA.contains(&path.resource) && Release::of_record(path).is_none()
}
