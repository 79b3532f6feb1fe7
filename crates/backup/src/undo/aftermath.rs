//! Adds to a [`Review`] what only the history after the plan's point can tell.

use super::difference::differences;
use super::index::Index;
use super::kubernetes::{EVENTS, Object, PODS};
use super::plan::Plan;
use super::subject::Subject;
use super::undelete::Review;
use crate::Values;
use std::collections::BTreeSet;
use std::io;

impl Index {
    /// For a point that the operator chose: finds the later changes that the plan leaves out, and whether the point lies
    /// within a deletion.
    pub fn review_point(&self, subject: &Subject, plan: &Plan, values: &Values, review: &mut Review) -> io::Result<()> {
        let at = plan.at.revision;
        for deletion in self.deletions(subject)? {
            for (key, put) in &deletion.versions {
                let step = plan.steps.binary_search_by(|step| step.key.cmp(key)).ok().map(|at| &plan.steps[at]);
                let wanted = step.and_then(|step| step.wanted);
                if let Some(wanted) = wanted.filter(|wanted| wanted.create_revision == put.create_revision) {
                    let is_hidden_mark = deletion.is_inferred && subject.layout.is_container(key);
                    if wanted.mod_revision > put.revision && (is_hidden_mark || review.being_deleted.contains(key)) {
                        review.being_deleted.insert(key.clone());
                        let before = deletion.before.revision;
                        review.before_deletion = Some(review.before_deletion.map_or(before, |own| own.min(before)));
                    }
                }
                if put.revision <= at || put.lease.0 != 0 || [EVENTS, PODS].contains(&subject.layout.resource(key)) {
                    continue;
                }
                if let Some(wanted) = wanted {
                    let old = values.get(&wanted)?;
                    let new = self.value(put)?;
                    let found = differences(&old, &new, true);
                    if old != new && (found.is_empty() || found.iter().any(|found| !found.is_minor)) {
                        review.changed_later.insert(key.clone());
                    }
                } else if put.create_revision > at && !self.exists(key)? {
                    review.created_later.insert(key.clone());
                }
            }
        }
        Ok(())
    }

    /// Finds the objects outside the subject that the plan's objects owned, and that were deleted after its point.
    pub fn review_dependents(&self, subject: &Subject, plan: &Plan, review: &mut Review) -> io::Result<()> {
        let has_changed = self.changed_after(plan.at.revision)?;
        let mut deleted: Vec<(&[u8], Object)> = vec![];
        for key in self.keys.iter().filter(|key| has_changed(key) && subject.may_own(&key.name)) {
            let newest = self.record(key.newest)?;
            if let Some(put) = self.previous_put(&newest)?.filter(|_| !newest.is_put()) {
                deleted.extend(Object::of(&self.value(&put)?).map(|object| (&key.name[..], object)));
            }
        }
        let mut owners: BTreeSet<String> = review.uids.clone();
        while !owners.is_empty() {
            let is_owned =
                |(_, object): &mut (&[u8], Object)| object.owners.iter().any(|own| owners.contains(&own.uid));
            let owned: Vec<(&[u8], Object)> = deleted.extract_if(.., is_owned).collect();
            review.owned_elsewhere.extend(owned.iter().map(|(key, _)| Box::from(*key)));
            owners = owned.into_iter().map(|(_, object)| object.uid).collect();
        }
        Ok(())
    }
}

impl Subject {
    /// Whether [`Index::review_dependents`] needs the key.
    pub fn may_own(&self, key: &[u8]) -> bool {
        !["", EVENTS, PODS].contains(&self.layout.resource(key)) && !self.covers(key)
    }
}
