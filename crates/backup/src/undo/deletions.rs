//! Groups the deletes of a history into deletions, each of which is one action of a client with its consequences.
//!
//! - The deletion of a namespace or definition lasts from its mark until its key is deleted, and has its objects.
//! - Other deletes form a burst while they follow each other closely, and no lost key was written between them.

use super::index::{Index, Record};
use super::kubernetes::{EVENTS, IP_ADDRESSES, NAMESPACES, PODS, SLICES};
use super::loss::Loss;
use super::selection::{Scope, Selection};
use super::subject::Subject;
use crate::Moment;
use netsy_api::ids::Revision;
use netsy_api::writer::Writer;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io;
use std::ops::Range;

/// The longest time between consecutive deletes of one burst.
const BURST_GAP_MS: i64 = 5000;

#[derive(Clone, Debug)]
pub struct Deletion {
    /// The last revision before the deletion, and the time at which it began.
    pub before: Moment,
    /// The deletion's last change so far.
    pub last: Moment,
    pub writer: Writer,
    /// The number of deleted keys, without those that come and go in normal operation.
    pub count: usize,
    /// Selects the deleted keys, as [`Subject::of_scope`] reads it.
    pub scope: Scope,
    pub is_kubernetes: bool,
    /// Encrypted values hide when the deletion began, so the order of the changes had to tell.
    pub is_inferred: bool,
    /// The objects that Kubernetes has marked and not deleted yet.
    pub terminating: BTreeSet<Box<[u8]>>,
    /// Each key's last put before the deletion.
    pub(super) versions: BTreeMap<Box<[u8]>, Record>,
}

/// The result of [`Index::latest_deletion`].
pub struct Latest {
    /// Merges the latest deletion of each part of the subject, and those that overlap with it.
    pub deletion: Option<Deletion>,
    /// The deletion before `deletion`, if it has more keys to bring back.
    pub earlier: Option<Deletion>,
    /// The parts of the subject that have no deletion.
    pub intact: Vec<Scope>,
}

impl Deletion {
    /// Combines two deletions. The deletion that began first supplies the start, the writer, and the version of a
    /// shared key.
    fn merge(mut self, mut other: Self) -> Self {
        if other.before.revision < self.before.revision {
            std::mem::swap(&mut self, &mut other);
        }

        self.last = std::cmp::max_by_key(self.last, other.last, |last| last.revision);
        self.is_kubernetes |= other.is_kubernetes;
        self.is_inferred |= other.is_inferred;
        self.terminating.append(&mut other.terminating);
        other.versions.append(&mut self.versions);
        Self { versions: other.versions, ..self }
    }
}

impl Index {
    /// The subject's deletions, oldest first. Bursts in different namespaces, or below different top-level prefixes,
    /// are listed apart.
    pub fn deletions(&self, subject: &Subject) -> io::Result<Vec<Deletion>> {
        self.find_deletions(subject, true)
    }

    /// Finds what an undelete undoes by default: the latest deletion of each key, prefix, namespace and CRD of the
    /// subject.
    pub fn latest_deletion(&self, subject: &Subject) -> io::Result<Latest> {
        let mut chosen = vec![];
        let mut predecessors = vec![];
        let mut intact = vec![];
        for part in subject.parts() {
            let mut deletions = self.find_deletions(&part, false)?;
            let Some(mut latest) = deletions.pop() else {
                intact.extend(part.named_scopes());
                continue;
            };

            while let Some(previous) = deletions.pop_if(|previous| overlap_in_kubernetes(previous, &latest)) {
                latest = latest.merge(previous);
            }
            chosen.push(latest);
            predecessors.extend(deletions.pop());
        }
        let deletion = chosen.into_iter().reduce(Deletion::merge);

        // The deletion before is worth mentioning only if undoing it too would bring back more keys.
        let earlier = match predecessors.into_iter().max_by_key(|predecessor| predecessor.last.revision) {
            Some(earlier) if self.has_more_to_restore(&earlier, deletion.as_ref(), subject)? => Some(earlier),
            _ => None,
        };
        Ok(Latest { deletion, earlier, intact })
    }

    /// Whether `earlier` deleted a key that is still absent, and that undoing `chosen` would not bring back. Routine
    /// keys, which come and go in normal operation, do not count.
    fn has_more_to_restore(
        &self,
        earlier: &Deletion,
        chosen: Option<&Deletion>,
        subject: &Subject,
    ) -> io::Result<bool> {
        for (key, put) in &earlier.versions {
            let resource = subject.layout.resource(key);
            let is_routine = put.has_lease() || [EVENTS, IP_ADDRESSES, PODS, SLICES].contains(&resource);
            let is_chosen = chosen.is_some_and(|chosen| chosen.versions.contains_key(key));
            if !is_routine && !is_chosen && !self.exists(key)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Groups the losses of single keys into deletions, oldest first. A container (a namespace or CRD) claims the
    /// objects that were lost while it was terminating. The other losses form bursts, which `by_place` keeps apart by
    /// [`place`].
    fn find_deletions(&self, subject: &Subject, by_place: bool) -> io::Result<Vec<Deletion>> {
        let layout = &subject.layout;
        let is_container = |loss: &Loss<'_>| loss.is_kubernetes() && layout.is_container(loss.key);
        let (containers, mut losses): (Vec<_>, Vec<_>) = self.losses(subject)?.into_iter().partition(is_container);

        let mut members: HashMap<Vec<u8>, Vec<Loss<'_>>> = HashMap::new();
        for loss in &losses {
            let Some(path) = loss.path else { continue };
            for container in layout.containers(path) {
                members.entry(container).or_default().push(*loss);
            }
        }

        let mut deletions = vec![];
        let mut claimed = HashSet::new();
        for mut container in containers {
            // The mark is the put that set the container's `deletionTimestamp`, which encryption hides.
            let members = members.get(container.key).map(Vec::as_slice).unwrap_or_default();
            if container.is_encrypted {
                container.mark = self.inferred_mark(&container, members)?;
            }
            let Some(mark) = container.mark else {
                // A container that was deleted without a mark is treated like any other key.
                if container.is_deleted() {
                    losses.push(container);
                }
                continue;
            };

            let end = container.settled().unwrap_or(Revision(i64::MAX));
            let while_terminating = mark.revision..=end;
            let mut cascade = vec![container];
            cascade.extend(members.iter().filter(|loss| while_terminating.contains(&loss.end().revision)));
            claimed.extend(cascade.iter().map(|loss| loss.end().number));

            // A container that still exists may hold marked objects that wait for a finalizer.
            if !container.is_deleted() {
                cascade.extend(self.survivors(&container, mark.revision..end, subject)?);
            }
            deletions.extend(self.deletion(subject, mark, &cascade, Some(container.key))?);
        }

        losses.retain(|loss| subject.contains(loss.key) && !claimed.contains(&loss.end().number));
        deletions.extend(self.burst_deletions(losses, subject, by_place)?);
        deletions.sort_by_key(|deletion| deletion.last.revision);
        Ok(deletions)
    }

    /// Makes a deletion of each burst of losses by one writer. With `by_place`, a burst also stays within one namespace
    /// or top-level prefix.
    fn burst_deletions(
        &self,
        mut losses: Vec<Loss<'_>>,
        subject: &Subject,
        by_place: bool,
    ) -> io::Result<Vec<Deletion>> {
        losses.sort_by_key(|loss| loss.end().number);

        let mut groups: BTreeMap<(Vec<u8>, &[u8]), Vec<Loss<'_>>> = BTreeMap::new();
        for mut loss in losses {
            loss.mark = self.own_mark(&loss)?;
            // Any of the API servers may make a delete, so they all count as one writer.
            let writer = if loss.is_kubernetes() { vec![] } else { self.writer(&loss.end())?.encode() };
            if loss.is_deleted_or_marked() {
                let place = if by_place { place(&loss) } else { b"" };
                groups.entry((writer, place)).or_default().push(loss);
            }
        }

        let mut deletions = vec![];
        for group in groups.values() {
            for burst in bursts(group) {
                deletions.extend(self.deletion(subject, burst[0].end(), burst, None)?);
            }
        }
        Ok(deletions)
    }

    /// Every delete that concerns the subject. Also the containers (namespaces and CRDs) and individually named objects
    /// that may be marked with a `deletionTimestamp`, and the containers whose mark a later put removed.
    fn losses(&self, subject: &Subject) -> io::Result<Vec<Loss<'_>>> {
        let layout = &subject.layout;
        let mut ends: Vec<Record> = vec![];
        let mut container_updates: Vec<Record> = vec![];
        self.each_until(self.range.last.revision, |number, record| {
            let key = &self.keys[self.ranks[record.key_id]];
            let may_end_loss = if record.is_put() {
                // Only a key's current value can show that the object is still terminating.
                let is_current_value = key.newest == number;
                is_current_value && (layout.is_container(&key.name) || subject.names(&key.name))
            } else {
                subject.depends_on(&key.name)
            };
            if may_end_loss {
                ends.push(*record);
            }
            if record.is_update() && layout.is_container(&key.name) {
                container_updates.push(*record);
            }
        })?;

        let mut losses = vec![];
        for update in container_updates {
            losses.extend(self.revived_by(update, subject)?);
        }

        for end in ends {
            let Some(loss) = self.loss(end, subject)? else { continue };
            let may_have_hidden_mark = loss.is_encrypted && layout.is_container(loss.key);
            if loss.is_deleted_or_marked() || may_have_hidden_mark {
                losses.push(loss);
            }
        }
        Ok(losses)
    }

    /// The objects of a namespace or CRD that were marked for deletion while it was `terminating`, and that still exist
    /// because they wait for a finalizer.
    fn survivors(
        &self,
        container: &Loss<'_>,
        terminating: Range<Revision>,
        subject: &Subject,
    ) -> io::Result<Vec<Loss<'_>>> {
        let layout = &subject.layout;
        let mut survivors = vec![];
        for key in &self.keys {
            let Some(path) = layout.path(&key.name) else { continue };
            let is_in_container = layout.containers(path).any(|container_key| container_key == container.key);
            if !is_in_container {
                continue;
            }

            let newest = self.record(key.newest)?;
            let still_exists = newest.is_put();
            if !still_exists || !terminating.contains(&newest.revision) {
                continue;
            }

            // Encryption hides the `deletionTimestamp`, so any encrypted put in that time is taken to have set it.
            let loss = self.loss(newest, subject)?;
            survivors.extend(loss.filter(|loss| loss.mark.is_some() || loss.is_encrypted));
        }
        Ok(survivors)
    }

    /// Summarizes `losses` as one deletion that begins with the change `first`. `container` is the key of the namespace
    /// or CRD whose deletion caused them. `None` if the subject lost only routine keys, which come and go in normal
    /// operation.
    fn deletion(
        &self,
        subject: &Subject,
        first: Record,
        losses: &[Loss<'_>],
        container: Option<&[u8]>,
    ) -> io::Result<Option<Deletion>> {
        let mut began = first;
        let mut last = first;
        let mut versions = BTreeMap::new();
        let mut terminating = BTreeSet::new();
        let mut counted = vec![];
        for loss in losses {
            last = std::cmp::max_by_key(last, loss.end(), |record| record.number);

            // The object may have been marked with a `deletionTimestamp` even earlier. The value to restore precedes
            // both.
            let start = loss.mark.filter(|mark| mark.revision < first.revision).unwrap_or(first);
            let Some(put) = self.put_before(loss, start.revision)? else {
                // The key was created only during the deletion.
                continue;
            };
            if !subject.contains(loss.key) {
                continue;
            }

            versions.insert(Box::from(loss.key), put);
            let is_still_terminating = loss.settled().is_none();
            if is_still_terminating {
                terminating.insert(Box::from(loss.key));
            }
            if !loss.is_routine {
                began = std::cmp::min_by_key(began, start, |record| record.number);
                counted.push(loss);
            }
        }

        if counted.is_empty() {
            return Ok(None);
        }

        // As a scope, a container's key selects all its objects, which is too much unless the subject has that key.
        let scope = match container {
            Some(key) if subject.contains(key) => Scope::Key(key.to_vec()),
            _ => scope_of(&counted, subject),
        };
        // Encryption hides a mark, so the mark of an encrypted object can only have been inferred.
        let has_inferred_mark = |loss: &Loss<'_>| loss.is_encrypted && loss.mark.is_some();
        Ok(Some(Deletion {
            before: Moment { revision: Revision(began.revision.0 - 1), time: began.time },
            last: Moment { revision: last.revision, time: last.time },
            writer: self.writer(&began)?,
            count: counted.len(),
            scope,
            is_kubernetes: counted.iter().any(|loss| loss.is_kubernetes()),
            is_inferred: losses.iter().any(|loss| has_inferred_mark(loss) && !loss.is_routine),
            terminating,
            versions,
        }))
    }
}

/// Whether both deletions are of Kubernetes' objects, and `previous` was still in progress when `latest` began. Such
/// deletions are taken to be one action, because Kubernetes deletes asynchronously.
fn overlap_in_kubernetes(previous: &Deletion, latest: &Deletion) -> bool {
    previous.is_kubernetes && latest.is_kubernetes && previous.last.revision > latest.before.revision
}

/// Where a key was lost. For a Kubernetes object, that is its namespace or else its resource; a namespace is its own
/// place. For another key, it is the first segment, such as `/app/`, or empty if the key has only one segment.
fn place<'a>(loss: &Loss<'a>) -> &'a [u8] {
    match loss.path {
        Some(path) if path.resource == NAMESPACES => path.name.as_bytes(),
        Some(path) => path.namespace.unwrap_or(path.resource).as_bytes(),
        None => {
            // A leading slash ends no segment.
            let slash = (1..loss.key.len()).find(|at| loss.key[*at] == b'/');
            slash.map_or(&[], |slash| &loss.key[..=slash])
        }
    }
}

/// A key or prefix that selects the lost keys, of which there is at least one. As a scope, the key of a container (a
/// namespace or CRD) also selects all its objects.
fn scope_of<'a>(losses: &[&Loss<'a>], subject: &Subject) -> Scope {
    let layout = &subject.layout;
    let first = losses[0];
    if losses.len() == 1 && !layout.is_container(first.key) {
        return Scope::Key(first.key.to_vec());
    }

    // A key has its resource before its namespace, so no prefix selects several resources of one namespace.
    let resource_of = |loss: &Loss<'a>| loss.path.map(|path| path.resource);
    let spans_resources = losses.iter().any(|loss| resource_of(loss) != resource_of(first));
    let is_namespace = layout.resource(first.key) == NAMESPACES;
    if spans_resources || is_namespace {
        let namespace = String::from_utf8_lossy(place(first));
        return Scope::Key(layout.key(NAMESPACES, &namespace));
    }

    let scopes = losses.iter().map(|loss| Scope::Key(loss.key.to_vec()));
    let keys = Selection { scopes: scopes.collect(), excluded: vec![] };
    let common = keys.common_prefix();
    let last_slash = common.iter().rposition(|byte| *byte == b'/');
    Scope::Prefix(last_slash.map_or(common, |slash| &common[..=slash]).to_vec())
}

/// Deletes that follow each other closely.
struct Burst {
    first: Record,
    last: Record,
    /// The last revision at which a client wrote one of the deleted keys.
    last_written: Revision,
}

impl Burst {
    /// Whether the burst can begin with this earlier delete. If a client wrote one of the burst's keys since that
    /// delete, the delete was a separate action, and the state before it would lack the write.
    fn can_begin_with(&self, delete: &Record) -> bool {
        let is_close = (self.first.time.0 - delete.time.0).abs() <= BURST_GAP_MS;
        let was_written_since = self.last_written >= delete.revision;
        is_close && !was_written_since
    }
}

/// Splits losses that are in log order into bursts, newest first. A routine loss, of a key that comes and goes in
/// normal operation, neither begins nor prolongs a burst, but belongs to a burst whose revisions include it.
fn bursts<'a, 'b>(losses: &'a [Loss<'b>]) -> Vec<&'a [Loss<'b>]> {
    let mut bursts: Vec<Burst> = vec![];
    for loss in losses.iter().rev().filter(|loss| !loss.is_routine) {
        let end = loss.end();
        let last_written = last_client_write(loss);
        match bursts.last_mut() {
            Some(burst) if burst.can_begin_with(&end) => {
                burst.first = end;
                burst.last_written = burst.last_written.max(last_written);
            }
            _ => bursts.push(Burst { first: end, last: end, last_written }),
        }
    }

    let losses_of = |burst: &Burst| {
        let start = losses.partition_point(|loss| loss.end().revision < burst.first.revision);
        let end = losses.partition_point(|loss| loss.end().revision <= burst.last.revision);
        &losses[start..end]
    };
    bursts.iter().map(losses_of).collect()
}

/// The last write to a lost key that was not the work of a Kubernetes controller, or 0. Controllers update and recreate
/// objects while other objects are deleted, and those writes must not split a burst of deletes.
fn last_client_write(loss: &Loss<'_>) -> Revision {
    if !loss.is_kubernetes() {
        return loss.last_put.revision;
    }

    // A controller may have made any update, so at most the creation counts.
    let may_be_created_by_controller = loss.has_controller || loss.is_encrypted;
    if may_be_created_by_controller { Revision(0) } else { loss.last_put.create_revision }
}
