//! Groups losses into deletions. A deletion is one burst of losses, with all that they set off.
//!
//! A burst has only losses that nothing else caused, its *roots*. Their revisions name the deletion, so the name stays
//! the same while Kubernetes goes on deleting.

pub(crate) mod container;
pub(crate) mod facts;
pub(crate) mod loss;
pub(crate) mod secrets;
pub(crate) mod tracker;
mod uninstalls;

use super::kubernetes::{NAMESPACES, VOLUMES};
use crate::deletions::container::{STATUS_GAP_MS, SWEEP_GAP_MS};
use crate::deletions::loss::{End, Loss, Losses};
use crate::kubernetes::selection::{Scope, common_prefix_length};
use crate::kubernetes::subject::Subject;
use netsy_api::ids::Revision;
use netsy_api::writer::Writer;
use netsy_backup::Moment;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::time::Duration;

/// The longest time between consecutive roots of one burst.
pub(crate) const BURST_GAP_MS: i64 = 5000;
/// Without a loss for this long, the garbage collector is taken to be done.
const QUIET: Duration = Duration::from_secs(3);
/// The same while an object is terminating.
const TERMINATING_QUIET: Duration = Duration::from_millis(SWEEP_GAP_MS.unsigned_abs());
/// An encrypted mark shows only once the Pods are gone, which by default takes 30 s more.
const ENCRYPTED_QUIET: Duration = Duration::from_secs(40);

/// A range of revisions, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revisions {
    pub first: Revision,
    pub last: Revision,
}

impl Revisions {
    fn contains(self, revision: Revision) -> bool {
        (self.first..=self.last).contains(&revision)
    }

    /// The same revisions in the fewest ranges, in ascending order.
    pub fn merged(mut ranges: Vec<Self>) -> Vec<Self> {
        ranges.sort_by_key(|range| range.first);
        ranges.dedup_by(|next, kept| {
            let is_adjacent = next.first.0 - 1 <= kept.last.0;
            if is_adjacent {
                kept.last = kept.last.max(next.last);
            }
            is_adjacent
        });
        ranges
    }
}

impl fmt::Display for Revisions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..{}", self.first, self.last)
    }
}

/// What one burst of losses has cost a subject.
#[derive(Clone, Debug)]
pub struct Deletion {
    /// From its first root to its last.
    pub revisions: Revisions,
    /// The last revision before the deletion, and the time at which it began.
    pub before: Moment,
    /// The deletion's last change so far.
    pub last: Moment,
    pub writer: Writer,
    /// The number of lost keys, without the routine losses.
    pub count: usize,
    /// Selects the lost keys, as [`Subject::of_scope`] reads it.
    pub scope: Scope,
    /// The namespaces of the lost objects.
    pub namespaces: BTreeSet<String>,
    pub is_kubernetes: bool,
    /// Encrypted values hide when the deletion began, so the order of the changes had to tell.
    pub is_inferred: bool,
    /// Kubernetes has marked an object, and not deleted it yet.
    pub is_terminating: bool,
    /// The history begins after its first mark, so its name is not known.
    pub is_cut_off: bool,
    pub(crate) members: Vec<Member>,
}

/// A loss that belongs to a deletion.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Member {
    pub(crate) index: usize,
    /// The key returns as it was at this revision.
    pub(crate) point: Revision,
}

/// The result of [`Losses::latest`].
pub struct Latest {
    /// The latest deletion of each part of the subject that has one.
    pub deletions: Vec<Deletion>,
    /// The deletion before those, if it has more keys to bring back.
    pub earlier: Option<Deletion>,
    /// The parts of the subject that have no deletion.
    pub intact: Vec<Scope>,
}

/// A change that may belong to a deletion in progress.
#[derive(Clone, Copy, Debug)]
pub struct Unrest {
    pub at: Moment,
    /// The deletion is taken to have ceased once nothing has followed for this long.
    pub quiet: Duration,
    /// No controller is emptying a container, so the changes may be those of normal operation.
    pub may_never_cease: bool,
}

/// A root, with those of the subject's losses that it has set off. They may include the root.
struct Tree {
    root: usize,
    losses: Vec<usize>,
}

impl Losses {
    /// The subject's deletions, oldest first. The bursts follow the subject's own losses, which include all that those have
    /// set off.
    pub fn deletions(&self, subject: &Subject) -> Vec<Deletion> {
        self.deletions_in(subject, Revisions { first: Revision(0), last: Revision(i64::MAX) })
    }

    /// Like [`deletions`](Self::deletions), but only of the roots in these revisions.
    pub fn deletions_in(&self, subject: &Subject, revisions: Revisions) -> Vec<Deletion> {
        // Any of the API servers may make a delete, so they all count as one writer.
        let mut by_writer: BTreeMap<Option<Vec<u8>>, Vec<Tree>> = BTreeMap::new();
        for tree in self.trees(subject) {
            let root = &self.all[tree.root];
            if !revisions.contains(root.began.revision) {
                continue;
            }

            let writer = (!root.facts.is_kubernetes).then(|| root.writer.encode());
            by_writer.entry(writer).or_default().push(tree);
        }

        let bulk_requests = self.bulk_requests();
        let mut deletions = vec![];
        for trees in by_writer.values() {
            let bursts = self.bursts(trees, &bulk_requests);
            deletions.extend(bursts.into_iter().filter_map(|burst| self.summarize(subject, burst)));
        }
        deletions.sort_by_key(|deletion| deletion.revisions.last);
        deletions
    }

    /// Finds what an undelete undoes by default, among the deletions that began at or before `until`.
    pub fn latest(&self, subject: &Subject, until: Revision) -> Latest {
        let mut latest = Latest { deletions: vec![], earlier: None, intact: vec![] };
        let mut predecessors = vec![];
        for part in subject.parts() {
            let mut deletions = self.deletions(&part);
            deletions.retain(|deletion| deletion.revisions.first <= until);

            match deletions.pop() {
                Some(deletion) => latest.deletions.push(deletion),
                None => latest.intact.extend(part.named_scopes()),
            }
            predecessors.extend(deletions.pop());
        }

        // The deletion before is worth mentioning only if undoing it too would bring back more keys.
        let chosen: HashSet<&[u8]> =
            latest.deletions.iter().flat_map(|deletion| self.counted(deletion)).map(|loss| &loss.key[..]).collect();
        let is_left = |loss: &Loss| loss.is_in_effect() && !chosen.contains(&loss.key[..]);
        predecessors.retain(|predecessor| self.counted(predecessor).any(is_left));
        latest.earlier = predecessors.into_iter().max_by_key(|predecessor| predecessor.last.revision);
        latest
    }

    /// Whether enough history precedes the deletion to show that it did not begin earlier.
    pub fn has_beginning_of(&self, deletion: &Deletion) -> bool {
        let margin_ms = if deletion.is_inferred { STATUS_GAP_MS } else { BURST_GAP_MS };
        let first = self.range.first;
        deletion.before.revision >= first.revision && deletion.before.time.0 - first.time.0 > margin_ms
    }

    /// The change after which Kubernetes will be quiet last: of these deletions, or one that may hide a mark.
    pub fn unrest(&self, subject: &Subject, deletions: &[Deletion]) -> Option<Unrest> {
        let mut found = vec![];
        for deletion in deletions.iter().filter(|deletion| deletion.is_kubernetes) {
            // The controller of a revived container may be in a pass that goes on.
            let containers = self.losses_of(deletion).filter(|loss| subject.layout.is_container(&loss.key));
            let revival = containers.filter_map(Loss::revival).max_by_key(|revival| revival.revision);

            let at = std::cmp::max_by_key(deletion.last, revival.unwrap_or_default(), |at| at.revision);
            let is_sweeping = deletion.is_terminating || revival.is_some();
            let quiet = if is_sweeping { TERMINATING_QUIET } else { QUIET };
            found.push(Unrest { at, quiet, may_never_cease: !is_sweeping });
        }

        for (key, update) in &self.possible_marks {
            if subject.contains(key) {
                found.push(Unrest { at: *update, quiet: ENCRYPTED_QUIET, may_never_cease: false });
            }
        }
        found.into_iter().max_by_key(|unrest| unrest.at.time.0.saturating_add(unrest.quiet.as_millis() as i64))
    }

    pub(crate) fn losses_of<'a>(&'a self, deletion: &'a Deletion) -> impl Iterator<Item = &'a Loss> {
        deletion.members.iter().map(|member| &self.all[member.index])
    }

    /// The deletion's losses that are not routine.
    pub(crate) fn counted<'a>(&'a self, deletion: &'a Deletion) -> impl Iterator<Item = &'a Loss> {
        self.losses_of(deletion).filter(|loss| !loss.is_routine)
    }

    /// The subject's losses by their roots, in the order in which those began.
    fn trees(&self, subject: &Subject) -> Vec<Tree> {
        let mut by_root: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for (index, loss) in self.all.iter().enumerate() {
            // Such a loss was kept only in case its container's mark was hidden.
            let is_unrelated = loss.is_routine && loss.facts.is_kubernetes && loss.cause.is_none();
            if !is_unrelated && self.is_selected(subject, loss) {
                by_root.entry(self.root_of(index)).or_default().push(index);
            }
        }

        let mut trees: Vec<Tree> = by_root.into_iter().map(|(root, losses)| Tree { root, losses }).collect();
        trees.sort_by_key(|tree| self.all[tree.root].began.revision);
        trees
    }

    fn counts(&self, tree: &Tree) -> bool {
        tree.losses.iter().any(|index| !self.all[*index].is_routine)
    }

    /// The revisions of the requests that deleted several keys.
    fn bulk_requests(&self) -> HashSet<Revision> {
        // A revision's losses are adjacent.
        let counted = self.all.iter().filter(|loss| !loss.is_routine && !loss.is_inferred);
        let revisions = counted.map(|loss| loss.began.revision);
        let neighbours = revisions.clone().zip(revisions.skip(1));
        neighbours.filter(|(one, next)| one == next).map(|(revision, _)| revision).collect()
    }

    /// Splits trees into bursts, newest first. A routine loss neither begins nor prolongs a burst, but belongs to a
    /// burst whose revisions include it. Each of the `bulk_requests` is a burst of its own, because its extent is known.
    fn bursts<'a>(&self, trees: &'a [Tree], bulk_requests: &HashSet<Revision>) -> Vec<&'a [Tree]> {
        struct Burst {
            first: usize,
            last: usize,
            /// The last revision at which a client wrote one of the roots' keys.
            last_written: Revision,
        }

        // If a client wrote one of a burst's keys since an earlier loss, that loss was a separate action, and the
        // state before it would lack the write.
        let can_begin_with = |burst: &Burst, root: &Loss| {
            let burst_start = self.all[trees[burst.first].root].began;
            if bulk_requests.contains(&burst_start.revision) || bulk_requests.contains(&root.began.revision) {
                return burst_start.revision == root.began.revision;
            }

            let pause = burst_start.time.0 - root.began.time.0;
            pause.abs() <= BURST_GAP_MS && burst.last_written < root.began.revision
        };

        let mut bursts: Vec<Burst> = vec![];
        for (position, tree) in trees.iter().enumerate().rev().filter(|(_, tree)| self.counts(tree)) {
            let root = &self.all[tree.root];
            let last_written = root.last_client_write();
            match bursts.last_mut() {
                Some(burst) if can_begin_with(burst, root) => {
                    burst.first = position;
                    burst.last_written = burst.last_written.max(last_written);
                }
                _ => bursts.push(Burst { first: position, last: position, last_written }),
            }
        }
        bursts.iter().map(|burst| self.with_same_revisions(trees, burst.first, burst.last)).collect()
    }

    /// The trees from one position to another, and the others that began in the same revisions.
    fn with_same_revisions<'a>(&self, trees: &'a [Tree], first: usize, last: usize) -> &'a [Tree] {
        let revision_of = |tree: &Tree| self.all[tree.root].began.revision;
        let start = trees.partition_point(|tree| revision_of(tree) < revision_of(&trees[first]));
        let end = trees.partition_point(|tree| revision_of(tree) <= revision_of(&trees[last]));
        &trees[start..end]
    }

    /// `None` if the burst has cost the subject nothing that counts.
    fn summarize(&self, subject: &Subject, burst: &[Tree]) -> Option<Deletion> {
        let oldest = &self.all[burst.first()?.root];
        let revisions = Revisions { first: oldest.began.revision, last: self.all[burst.last()?.root].began.revision };
        let before = Revision(revisions.first.0 - 1);

        let mut members = vec![];
        for tree in burst {
            let root = &self.all[tree.root];
            for index in tree.losses.iter().copied() {
                members.extend(self.all[index].point_in(before, root).map(|point| Member { index, point }));
            }
        }

        let losses = || members.iter().map(|member| &self.all[member.index]);
        let counted: Vec<&Loss> = losses().filter(|loss| !loss.is_routine).collect();
        let lost_keys: HashSet<&[u8]> = counted.iter().map(|loss| &loss.key[..]).collect();
        let objects = || counted.iter().filter(|loss| loss.facts.is_kubernetes);
        let roots = burst.iter().map(|tree| &self.all[tree.root]);

        Some(Deletion {
            revisions,
            before: Moment { revision: before, time: oldest.began.time },
            last: losses().map(|loss| loss.last).max_by_key(|last| last.revision)?,
            writer: oldest.writer.clone(),
            count: lost_keys.len(),
            scope: scope_of(&counted, subject)?,
            namespaces: objects().filter_map(|loss| subject.layout.namespace(&loss.key)).map(str::to_owned).collect(),
            is_kubernetes: objects().next().is_some(),
            is_inferred: roots.chain(counted.iter().copied()).any(|loss| loss.is_inferred),
            is_terminating: losses().any(|loss| loss.end == End::Pending && !loss.facts.is_uninstalled),
            is_cut_off: oldest.facts.is_marked() && oldest.intact.is_none() && oldest.created < oldest.began.revision,
            members,
        })
    }
}

impl Loss {
    /// Whether the key is still absent, or its object still marked.
    pub(crate) fn is_in_effect(&self) -> bool {
        self.end == End::Pending || !self.exists
    }

    fn revival(&self) -> Option<Moment> {
        let End::Revived(revival) = self.end else { return None };
        Some(revival)
    }

    /// The revision whose version of the key an undelete writes, for a deletion that began just after `before`. `None`
    /// if the key was created only during the deletion, as by a controller that was not deleted yet.
    fn point_in(&self, before: Revision, root: &Self) -> Option<Revision> {
        // It may be a stranger to the root, and have changed since.
        if self.is_cause_inferred {
            return Some(Revision(self.began.revision.0 - 1));
        }

        let before_root = Revision(root.began.revision.0 - 1);
        let is_set_off = self.cause.is_some();
        let point = if self.created > before && is_set_off { before_root } else { before };

        // An inferred mark can precede that of its cause.
        let point = point.min(Revision(self.began.revision.0 - 1));
        (self.created <= point).then_some(point)
    }

    /// The last write to the key that was not the work of a Kubernetes controller, or 0. Controllers update and recreate
    /// objects while other objects are deleted, and those writes must not split a burst.
    fn last_client_write(&self) -> Revision {
        if !self.facts.is_kubernetes {
            return self.intact.map_or(Revision(0), |intact| intact.revision);
        }

        // A controller may have made any update, so at most the creation counts.
        let may_be_created_by_controller = self.facts.has_controller || self.facts.is_encrypted;
        if may_be_created_by_controller { Revision(0) } else { self.created }
    }
}

/// A key or prefix that selects the lost keys; `None` without any. As a scope, the key of a container also selects all
/// its objects.
fn scope_of(counted: &[&Loss], subject: &Subject) -> Option<Scope> {
    let keys = keys_to_select(counted, subject);
    let first = *keys.first()?;
    if keys.iter().all(|key| *key == first) {
        return Some(Scope::Key(first.to_vec()));
    }

    // A key has its resource before its namespace, so no prefix selects several resources of one namespace.
    let layout = &subject.layout;
    let spans_resources = keys.iter().any(|key| layout.resource(key) != layout.resource(first));
    let is_kubernetes = counted.iter().all(|loss| loss.facts.is_kubernetes);
    if spans_resources
        && is_kubernetes
        && let Some(container) = container_of(&keys, subject)
    {
        return Some(container);
    }

    let common = &first[..keys.iter().map(|key| common_prefix_length(first, key)).min()?];
    let last_slash = common.iter().rposition(|byte| *byte == b'/');
    Some(Scope::Prefix(last_slash.map_or(common, |slash| &common[..=slash]).to_vec()))
}

/// The lost keys, without those that return with their cause: the volume of a claim, and whatever lies outside the subject.
/// All of them if that would leave none.
fn keys_to_select<'a>(counted: &[&'a Loss], subject: &Subject) -> Vec<&'a [u8]> {
    let follows_claim = |loss: &Loss| loss.cause.is_some() && subject.layout.resource(&loss.key) == VOLUMES;
    let follows_cause = |loss: &Loss| follows_claim(loss) || !subject.covers(&loss.key);
    let independent: Vec<_> = counted.iter().filter(|loss| !follows_cause(loss)).map(|loss| &loss.key[..]).collect();
    if independent.is_empty() { counted.iter().map(|loss| &loss.key[..]).collect() } else { independent }
}

/// The first container among `keys`, or else the namespace of the first key, if it selects them all.
fn container_of(keys: &[&[u8]], subject: &Subject) -> Option<Scope> {
    let layout = &subject.layout;
    let lost_container = keys.iter().find(|key| layout.is_container(key)).map(|key| key.to_vec());
    let namespace = layout.namespace(keys.first()?).map(|name| layout.key(NAMESPACES, name));

    let selects_all = |scope: &Scope| {
        let selected = Subject::of_scope(scope, layout.clone());
        keys.iter().all(|key| selected.covers(key))
    };
    lost_container.into_iter().chain(namespace).map(Scope::Key).find(selects_all)
}
