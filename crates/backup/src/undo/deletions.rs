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

/// Between the deletes of one burst.
const BURST_GAP_MS: i64 = 5000;

#[derive(Clone, Debug)]
pub struct Deletion {
    /// The last revision before it, and the time at which it began.
    pub before: Moment,
    /// Its last change so far.
    pub last: Moment,
    pub writer: Writer,
    /// Its keys, without those that come and go in normal operation.
    pub count: usize,
    /// Selects its keys, as [`Subject::of_scope`] reads it.
    pub scope: Scope,
    pub is_kubernetes: bool,
    /// Encrypted values hide when it began, so the order of the changes had to tell.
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
    /// The one before it, if that has more keys to bring back.
    pub earlier: Option<Deletion>,
    /// The parts of the subject that have no deletion.
    pub intact: Vec<Scope>,
}

impl Deletion {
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
    /// Oldest first. Bursts in different namespaces, or below different top-level prefixes, are listed apart.
    pub fn deletions(&self, subject: &Subject) -> io::Result<Vec<Deletion>> {
        self.find_deletions(subject, true)
    }

    pub fn latest_deletion(&self, subject: &Subject) -> io::Result<Latest> {
        let mut chosen = vec![];
        let mut others = vec![];
        let mut intact = vec![];
        for part in subject.parts() {
            let mut found = self.find_deletions(&part, false)?;
            let Some(mut latest) = found.pop() else {
                intact.extend(part.named_scopes());
                continue;
            };
            while let Some(other) = found.pop_if(|other| {
                latest.is_kubernetes && other.is_kubernetes && other.last.revision > latest.before.revision
            }) {
                latest = latest.merge(other);
            }
            chosen.push(latest);
            others.extend(found.pop());
        }
        let deletion = chosen.into_iter().reduce(Deletion::merge);
        let earlier = others.into_iter().max_by_key(|other| other.last.revision);
        let mut has_more = false;
        for (key, put) in earlier.iter().flat_map(|earlier| &earlier.versions) {
            let is_routine =
                put.lease.0 != 0 || [EVENTS, IP_ADDRESSES, PODS, SLICES].contains(&subject.layout.resource(key));
            let is_chosen = deletion.as_ref().is_some_and(|deletion| deletion.versions.contains_key(key));
            has_more = has_more || (!is_routine && !is_chosen && !self.exists(key)?);
        }
        Ok(Latest { deletion, earlier: earlier.filter(|_| has_more), intact })
    }

    fn find_deletions(&self, subject: &Subject, by_place: bool) -> io::Result<Vec<Deletion>> {
        let layout = &subject.layout;
        let (containers, mut losses): (Vec<Loss<'_>>, Vec<Loss<'_>>) =
            self.losses(subject)?.into_iter().partition(|loss| loss.path.is_some() && layout.is_container(loss.key));
        let mut members: HashMap<Vec<u8>, Vec<Loss<'_>>> = HashMap::new();
        for loss in &losses {
            for container in loss.path.into_iter().flat_map(|path| layout.containers(path)) {
                members.entry(container).or_default().push(*loss);
            }
        }
        let mut found = vec![];
        let mut taken = HashSet::new();
        for mut container in containers {
            let members = members.get(container.key).map(Vec::as_slice).unwrap_or_default();
            if container.is_encrypted {
                container.mark = self.inferred_mark(&container, members)?;
            }
            let Some(mark) = container.mark else {
                losses.extend(container.delete.map(|_| container));
                continue;
            };
            let end = container.settled().unwrap_or(Revision(i64::MAX));
            let mut own = vec![container];
            own.extend(members.iter().filter(|loss| (mark.revision..=end).contains(&loss.end().revision)));
            taken.extend(own.iter().map(|loss| loss.end().number));
            if container.delete.is_none() {
                own.extend(self.survivors(&container, mark.revision..end, subject)?);
            }
            found.extend(self.deletion(subject, mark, &own, Some(container.key))?);
        }
        losses.retain(|loss| subject.contains(loss.key) && !taken.contains(&loss.end().number));
        losses.sort_by_key(|loss| loss.end().number);
        let mut groups: BTreeMap<(Vec<u8>, &[u8]), Vec<Loss<'_>>> = BTreeMap::new();
        for mut loss in losses {
            loss.mark = self.own_mark(&loss)?;
            // Any of the API servers may make a delete.
            let writer = if loss.path.is_some() { vec![] } else { self.writer(&loss.end())?.encode() };
            if loss.delete.is_some() || loss.mark.is_some() {
                groups.entry((writer, if by_place { place(&loss) } else { b"" })).or_default().push(loss);
            }
        }
        for group in groups.values() {
            for burst in bursts(group) {
                found.extend(self.deletion(subject, burst[0].end(), burst, None)?);
            }
        }
        found.sort_by_key(|deletion| deletion.last.revision);
        Ok(found)
    }

    /// Every delete that concerns the subject, and the namespaces, definitions and named objects that may be terminating.
    fn losses(&self, subject: &Subject) -> io::Result<Vec<Loss<'_>>> {
        let mut ends: Vec<Record> = vec![];
        let mut updates: Vec<Record> = vec![];
        self.each_until(self.range.last.revision, |number, record| {
            let key = &self.keys[self.ranks[record.key_id]];
            let is_end = if record.is_put() {
                key.newest == number && (subject.layout.is_container(&key.name) || subject.names(&key.name))
            } else {
                subject.depends_on(&key.name)
            };
            ends.extend(is_end.then_some(*record));
            updates.extend((record.version > 1 && subject.layout.is_container(&key.name)).then_some(*record));
        })?;
        let mut losses = vec![];
        for update in updates {
            losses.extend(self.revived_by(update, subject)?);
        }
        for end in ends {
            let may_be_marked = |loss: &Loss<'_>| loss.is_encrypted && subject.layout.is_container(loss.key);
            let has_begun = |loss: &Loss<'_>| loss.delete.is_some() || loss.mark.is_some() || may_be_marked(loss);
            losses.extend(self.loss(end, subject)?.filter(has_begun));
        }
        Ok(losses)
    }

    /// The objects of a terminating namespace or definition that wait for a finalizer.
    fn survivors(&self, container: &Loss<'_>, marked: Range<Revision>, subject: &Subject) -> io::Result<Vec<Loss<'_>>> {
        let layout = &subject.layout;
        let mut survivors = vec![];
        for key in &self.keys {
            if layout.path(&key.name).is_some_and(|path| layout.containers(path).any(|own| own == container.key)) {
                let newest = self.record(key.newest)?;
                if newest.is_put() && marked.contains(&newest.revision) {
                    survivors
                        .extend(self.loss(newest, subject)?.filter(|loss| loss.mark.is_some() || loss.is_encrypted));
                }
            }
        }
        Ok(survivors)
    }

    /// `None` if the subject lost nothing that matters.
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
            let own = loss.mark.filter(|mark| mark.revision < first.revision).unwrap_or(first);
            let Some(put) = self.put_before(loss, own.revision)?.filter(|_| subject.contains(loss.key)) else {
                continue;
            };
            versions.insert(Box::from(loss.key), put);
            terminating.extend(loss.settled().is_none().then(|| Box::from(loss.key)));
            if !loss.is_routine {
                began = std::cmp::min_by_key(began, own, |record| record.number);
                counted.push(loss);
            }
        }
        if counted.is_empty() {
            return Ok(None);
        }
        let container = container.filter(|container| subject.contains(container));
        Ok(Some(Deletion {
            before: Moment { revision: Revision(began.revision.0 - 1), time: began.time },
            last: Moment { revision: last.revision, time: last.time },
            writer: self.writer(&began)?,
            count: counted.len(),
            scope: container.map_or_else(|| scope_of(&counted, subject), |key| Scope::Key(key.to_vec())),
            is_kubernetes: counted.iter().any(|loss| loss.path.is_some()),
            is_inferred: losses.iter().any(|loss| loss.is_encrypted && loss.mark.is_some() && !loss.is_routine),
            terminating,
            versions,
        }))
    }
}

/// An object's namespace or else its resource, and another key's first segment.
fn place<'a>(loss: &Loss<'a>) -> &'a [u8] {
    match loss.path {
        Some(path) if path.resource == NAMESPACES => path.name.as_bytes(),
        Some(path) => path.namespace.unwrap_or(path.resource).as_bytes(),
        None => &loss.key[..loss.key.iter().skip(1).position(|byte| *byte == b'/').map_or(0, |at| at + 2)],
    }
}

fn scope_of(losses: &[&Loss<'_>], subject: &Subject) -> Scope {
    let keys =
        Selection { scopes: losses.iter().map(|loss| Scope::Key(loss.key.to_vec())).collect(), excluded: vec![] };
    let spans_resources =
        losses.iter().any(|loss| loss.path.map(|path| path.resource) != losses[0].path.map(|path| path.resource));
    match losses {
        [only] if !subject.layout.is_container(only.key) => Scope::Key(only.key.to_vec()),
        [first, ..] if spans_resources || subject.layout.resource(first.key) == NAMESPACES => {
            Scope::Key(subject.layout.key(NAMESPACES, &String::from_utf8_lossy(place(first))))
        }
        _ => {
            let common = keys.common_prefix();
            Scope::Prefix(common.iter().rposition(|byte| *byte == b'/').map_or(common, |at| &common[..=at]).to_vec())
        }
    }
}

/// Splits losses that are in log order. A burst begins and ends with a revision that has a loss that is not routine.
fn bursts<'a, 'b>(losses: &'a [Loss<'b>]) -> Vec<&'a [Loss<'b>]> {
    // From the newest back: the first and last loss of each burst, and the revision that its keys were written by.
    let mut spans: Vec<(Record, Record, Revision)> = vec![];
    for loss in losses.iter().rev().filter(|loss| !loss.is_routine) {
        let written = match loss.path {
            None => loss.last_put.revision,
            // Controllers update and recreate objects while others are deleted.
            Some(_) if loss.has_controller || loss.is_encrypted => Revision(0),
            Some(_) => loss.last_put.create_revision,
        };
        let end = loss.end();
        match spans.last_mut() {
            Some((first, _, newest)) if (first.time.0 - end.time.0).abs() <= BURST_GAP_MS && *newest < end.revision => {
                *first = end;
                *newest = written.max(*newest);
            }
            _ => spans.push((end, end, written)),
        }
    }
    let until = |revision: i64| losses.partition_point(|loss| loss.end().revision.0 <= revision);
    spans.iter().map(|(first, last, _)| &losses[until(first.revision.0 - 1)..until(last.revision.0)]).collect()
}
