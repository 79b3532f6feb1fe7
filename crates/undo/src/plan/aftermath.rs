//! What the losses after a plan's point add to its [`Review`].

use super::UndoPlan;
use super::review::{Remainder, Review};
use crate::deletions::Deletion;
use crate::deletions::loss::{End, Loss, Losses};
use crate::history::difference::differences;
use crate::history::earlier::ValueSource;
use crate::kubernetes::selection::Scope;
use crate::kubernetes::subject::Subject;
use netsy_api::ids::{Position, Revision};
use netsy_backup::{Result, Values, Version};
use std::collections::{BTreeSet, HashSet};

/// Reviews a plan whose point the operator chose. Finds the later changes that the plan leaves out, and whether the
/// point lies within a deletion.
pub(crate) async fn review_point(
    losses: &Losses,
    subject: &Subject,
    plan: &UndoPlan,
    values: &Values,
    source: &impl ValueSource,
    review: &mut Review,
) -> Result<()> {
    let point = plan.at.revision;
    let deletions = losses.deletions(subject);

    // Each with the version that the plan writes, and the last version before its loss.
    let mut written_later: Vec<(&Loss, Version, Position)> = vec![];
    for deletion in &deletions {
        for loss in losses.counted(deletion) {
            let Some(restored) = plan.step_for(&loss.key).and_then(|step| step.wanted) else {
                if loss.created > point && !loss.exists {
                    review.created_later.insert(loss.key.clone());
                }
                continue;
            };

            // Encryption hides the `deletionTimestamp` of a namespace or CRD, so the inferred mark is the only evidence.
            if loss.is_inferred && subject.layout.is_container(&loss.key) && loss.was_in_progress_at(point) {
                review.being_deleted.insert(loss.key.clone());
            }

            let last_intact = loss.intact.filter(|intact| intact.revision > point && deletion.before.revision > point);
            written_later.extend(last_intact.map(|last_intact| (loss, restored, last_intact.position)));
        }
    }

    let later_puts: Vec<Position> = written_later.iter().map(|(_, _, last_intact)| *last_intact).collect();
    let later_values = source.values(&later_puts, losses.range.last.revision).await?;
    for (loss, restored, last_intact) in written_later {
        if differs_materially(&values.get(&restored)?, &later_values.at(last_intact)?) {
            review.changed_later.insert(loss.key.clone());
        }
    }

    let in_progress = losses.first_marking(subject, &review.being_deleted, point);
    review.before_deletion = in_progress.map(|deletion| deletion.before.revision);
    Ok(())
}

impl Loss {
    /// Whether the object existed at this revision, and was marked.
    fn was_in_progress_at(&self, revision: Revision) -> bool {
        let has_ended = match self.end {
            End::Pending => false,
            End::Deleted => self.last.revision <= revision,
            End::Revived(revival) => revival.revision <= revision,
        };
        self.began.revision <= revision && !has_ended
    }
}

impl Losses {
    /// The earliest of the subject's deletions that had marked one of these keys at `point`.
    pub fn first_marking(&self, subject: &Subject, keys: &BTreeSet<Box<[u8]>>, point: Revision) -> Option<Deletion> {
        if keys.is_empty() {
            return None;
        }

        let has_marked = |loss: &Loss| keys.contains(&loss.key) && loss.was_in_progress_at(point);
        let marking = self.deletions(subject).into_iter().filter(|deletion| self.losses_of(deletion).any(has_marked));
        marking.min_by_key(|deletion| deletion.before.revision)
    }

    /// The keys that the subject has lost after `point` through what it owns, or what its releases have installed.
    pub(crate) fn dependents(&self, subject: &Subject, point: Revision) -> HashSet<&[u8]> {
        let later = self.all.iter().filter(|loss| loss.began.revision > point);
        let dependents = later.filter(|loss| !subject.covers(&loss.key) && self.is_selected(subject, loss));
        dependents.map(|loss| &loss.key[..]).collect()
    }

    /// For each burst across the whole cluster that has one of these deletions: what the plan leaves lost, other than
    /// by an exclusion.
    pub(crate) fn remainders(&self, subject: &Subject, deletions: &[Deletion], plan: &UndoPlan) -> Vec<Remainder> {
        let own: HashSet<usize> = deletions.iter().flat_map(|own| &own.members).map(|member| member.index).collect();
        let is_left = |loss: &&Loss| {
            let is_handled = self.is_selected(subject, loss) || subject.selection.excludes(&loss.key);
            loss.is_in_effect() && !is_handled && plan.step_for(&loss.key).is_none()
        };

        let mut remainders = vec![];
        for deletion in self.deletions(&Subject::of_scope(&Scope::Prefix(vec![]), subject.layout.clone())) {
            if !deletion.members.iter().any(|member| own.contains(&member.index)) {
                continue;
            }

            let keys: BTreeSet<Box<[u8]>> =
                self.counted(&deletion).filter(is_left).map(|loss| loss.key.clone()).collect();
            if !keys.is_empty() {
                remainders.push(Remainder { deletion, keys });
            }
        }
        remainders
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
