//! Adds to a [`Review`] what only the history after the plan's point can tell.

use super::deletions::Deletion;
use super::difference::differences;
use super::index::{Index, Record};
use super::kubernetes::{EVENTS, Object, PODS};
use super::plan::Plan;
use super::subject::Subject;
use super::undelete::Review;
use crate::{Values, Version};
use std::collections::BTreeSet;
use std::io;

impl Index {
    /// Reviews a plan whose point in the history the operator chose. Finds the later changes that the plan leaves out,
    /// and whether the point lies within a deletion.
    pub fn review_point(&self, subject: &Subject, plan: &Plan, values: &Values, review: &mut Review) -> io::Result<()> {
        let point = plan.at.revision;
        for deletion in self.deletions(subject)? {
            for (key, last_put) in &deletion.versions {
                let restored = plan.step_for(key).and_then(|step| step.wanted);
                if let Some(restored) = &restored {
                    review.check_for_mark(subject, &deletion, key, last_put, restored);
                }

                // Keys that come and go in normal operation do not merit a warning.
                let is_routine = last_put.has_lease() || [EVENTS, PODS].contains(&subject.layout.resource(key));
                let was_written_after_point = last_put.revision > point;
                if is_routine || !was_written_after_point {
                    continue;
                }

                if let Some(restored) = restored {
                    if differs_materially(&values.get(&restored)?, &self.value(last_put)?) {
                        review.changed_later.insert(key.clone());
                    }
                } else if last_put.create_revision > point && !self.exists(key)? {
                    review.created_later.insert(key.clone());
                }
            }
        }
        Ok(())
    }

    /// Finds the objects outside the subject that the plan's objects owned, and that were deleted after the plan's
    /// point.
    pub fn review_dependents(&self, subject: &Subject, plan: &Plan, review: &mut Review) -> io::Result<()> {
        let has_changed = self.changed_after(plan.at.revision)?;
        let mut deleted: Vec<(&[u8], Object)> = vec![];
        for key in self.keys.iter().filter(|key| has_changed(key) && subject.may_own(&key.name)) {
            let newest = self.record(key.newest)?;
            let is_deleted = !newest.is_put();
            if let Some(last_put) = self.previous_put(&newest)?
                && is_deleted
                && let Some(object) = Object::of(&self.value(&last_put)?)
            {
                deleted.push((&key.name[..], object));
            }
        }

        // Kubernetes' deletes cascade, so the dependents that one round finds are the owners of the next round.
        let mut owner_uids: BTreeSet<String> = review.uids.clone();
        while !owner_uids.is_empty() {
            let is_owned = |object: &Object| object.owners.iter().any(|owner| owner_uids.contains(&owner.uid));
            let mut dependent_uids = BTreeSet::new();
            for (key, dependent) in deleted.extract_if(.., |(_, object)| is_owned(object)) {
                review.owned_elsewhere.insert(key.into());
                dependent_uids.insert(dependent.uid);
            }
            owner_uids = dependent_uids;
        }
        Ok(())
    }
}

/// Whether two values differ in more than the status and bookkeeping of a Kubernetes object.
fn differs_materially(old: &[u8], new: &[u8]) -> bool {
    if old == new {
        return false;
    }

    // Encrypted values yield no differences, so any change to them counts.
    let differences = differences(old, new, true);
    differences.is_empty() || differences.iter().any(|difference| !difference.is_minor)
}

impl Review {
    /// Records whether `deletion` had already marked the version of `key` that the plan restores, so that Kubernetes
    /// would delete the object again. `last_put` is the key's last put before the deletion began.
    fn check_for_mark(
        &mut self,
        subject: &Subject,
        deletion: &Deletion,
        key: &[u8],
        last_put: &Record,
        restored: &Version,
    ) {
        let is_same_object = restored.create_revision == last_put.create_revision;
        let was_written_after_deletion_began = restored.mod_revision > last_put.revision;
        if !is_same_object || !was_written_after_deletion_began {
            return;
        }

        // Encryption hides the `deletionTimestamp` of a namespace or CRD, so the inferred deletion is the only
        // evidence.
        let has_hidden_mark = deletion.is_inferred && subject.layout.is_container(key);
        let has_known_mark = self.being_deleted.contains(key);
        if has_hidden_mark || has_known_mark {
            self.being_deleted.insert(key.into());
            let before = deletion.before.revision;
            self.before_deletion = Some(self.before_deletion.map_or(before, |earliest| earliest.min(before)));
        }
    }
}

impl Subject {
    /// Whether the key is outside the subject, and may hold a dependent that [`Index::review_dependents`] should
    /// report.
    pub fn may_own(&self, key: &[u8]) -> bool {
        let resource = self.layout.resource(key);
        let is_kubernetes = !resource.is_empty();
        let is_short_lived = [EVENTS, PODS].contains(&resource);
        is_kubernetes && !is_short_lived && !self.covers(key)
    }
}
