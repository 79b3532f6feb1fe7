//! The deletion of one key. Kubernetes may first mark an object with a `deletionTimestamp`, and delete its key much later.

use super::index::{Index, Record};
use super::kubernetes::{CLAIMS, EVENTS, IP_ADDRESSES, KeyPath, Object, PODS, SLICES, is_encrypted};
use super::subject::Subject;
use netsy_api::ids::Revision;
use std::io;

/// A controller updates the status of a namespace or definition this soon after it was marked, or after its last update.
const STATUS_GAP_MS: i64 = 60_000;
/// An API server may admit a new object for this long after the namespace was marked.
const ADMISSION_LAG_MS: i64 = 1000;
/// The namespace controller waits for longer than this before it begins.
const GRACE_MS: i64 = 3000;

#[derive(Clone, Copy)]
pub(super) struct Loss<'a> {
    pub(super) key: &'a [u8],
    /// `None` unless the value is Kubernetes'.
    pub(super) path: Option<KeyPath<'a>>,
    pub(super) last_put: Record,
    /// `None`: the key still exists.
    pub(super) delete: Option<Record>,
    /// The revision that took its mark back.
    pub(super) revived: Option<Revision>,
    /// The put that marked it, if the values are legible.
    pub(super) mark: Option<Record>,
    pub(super) is_encrypted: bool,
    pub(super) has_controller: bool,
    /// Such keys come and go in normal operation.
    pub(super) is_routine: bool,
}

impl Loss<'_> {
    /// Its last change.
    pub(super) fn end(&self) -> Record {
        self.delete.unwrap_or(self.last_put)
    }

    /// The revision at which it stopped terminating, if it has.
    pub(super) fn settled(&self) -> Option<Revision> {
        self.delete.map(|delete| delete.revision).or(self.revived)
    }

    /// Only the deletion of their namespace removes these for good.
    fn is_fixture(&self) -> bool {
        let names = self.path.map(|path| (path.resource, path.name));
        matches!(names, Some(("serviceaccounts", "default") | ("configmaps", "kube-root-ca.crt")))
    }
}

impl Index {
    /// The loss that ends with `record`, which for a put may not have begun. `None` if the deleted value is unknown.
    pub(super) fn loss(&self, record: Record, subject: &Subject) -> io::Result<Option<Loss<'_>>> {
        let last_put = if record.is_put() { Some(record) } else { self.previous_put(&record)? };
        let Some(last_put) = last_put else { return Ok(None) };
        let key = self.key_of(&record);
        let path = subject.layout.path(key);
        let value = if path.is_some() { self.value(&last_put)? } else { vec![] };
        let object = Object::of(&value);
        let is_encrypted = is_encrypted(&value);
        let path = path.filter(|_| object.is_some() || is_encrypted);
        let has_controller = object.as_ref().is_some_and(|object| object.has_controller);
        let is_transient = match path.map_or("", |path| path.resource) {
            PODS | SLICES => has_controller || is_encrypted,
            resource => [EVENTS, IP_ADDRESSES].contains(&resource),
        };
        let mut mark = object.is_some_and(|object| object.is_being_deleted).then_some(last_put);
        while let Some(later) = mark
            && let Some(put) = self.previous_put(&later)?
            && Object::of(&self.value(&put)?).is_some_and(|object| object.is_being_deleted)
        {
            mark = Some(put);
        }
        let is_routine = (is_transient || last_put.lease.0 != 0) && !subject.names(key);
        let delete = Some(record).filter(|record| !record.is_put());
        Ok(Some(Loss { key, path, last_put, delete, revived: None, mark, is_encrypted, has_controller, is_routine }))
    }

    /// The loss that this put ended by taking a mark back.
    pub(super) fn revived_by(&self, put: Record, subject: &Subject) -> io::Result<Option<Loss<'_>>> {
        let is_unmarked = Object::of(&self.value(&put)?).is_some_and(|object| !object.is_being_deleted);
        let Some(previous) = self.previous_put(&put)?.filter(|_| is_unmarked) else { return Ok(None) };
        let loss = self.loss(previous, subject)?.filter(|loss| loss.mark.is_some());
        Ok(loss.map(|loss| Loss { revived: Some(put.revision), ..loss }))
    }

    /// The latest update of one of the subject's encrypted namespaces or definitions that is their last change. It may be a
    /// mark on which Kubernetes has not acted yet.
    pub fn possible_mark(&self, subject: &Subject) -> io::Result<Option<Record>> {
        let mut updates = vec![];
        for key in self.keys.iter().filter(|key| subject.layout.is_container(&key.name) && subject.contains(&key.name))
        {
            let newest = self.record(key.newest)?;
            if newest.version > 1 && is_encrypted(&self.value(&newest)?) {
                updates.push(newest);
            }
        }
        Ok(updates.into_iter().max_by_key(|update| update.number))
    }

    /// The mark of an object that was deleted on its own. An encrypted volume, claim or Pod is always marked first.
    pub(super) fn own_mark(&self, loss: &Loss<'_>) -> io::Result<Option<Record>> {
        let resource = loss.path.map_or("", |path| path.resource);
        if !loss.is_encrypted || ![CLAIMS, "persistentvolumes", PODS].contains(&resource) {
            return Ok(loss.mark);
        }
        // A Pod's status changes while it terminates.
        let mut mark = Some(loss.last_put).filter(|put| put.version > 1);
        while let Some(later) = mark.filter(|_| resource == PODS)
            && let Some(put) = self.previous_put(&later)?
            && put.version > 1
            && later.time.0 - put.time.0 <= STATUS_GAP_MS
        {
            mark = Some(put);
        }
        Ok(mark)
    }

    /// Infers the mark of an encrypted namespace or definition from the losses of its objects: nothing is created after the
    /// mark, and the objects are deleted soon after it. In doubt it is too early, so that no terminating value comes back.
    pub(super) fn inferred_mark(&self, container: &Loss<'_>, members: &[Loss<'_>]) -> io::Result<Option<Record>> {
        let end = container.delete.map_or(Revision(i64::MAX), |delete| delete.revision);
        let life = container.last_put.create_revision..=end;
        let members: Vec<&Loss<'_>> = members.iter().filter(|loss| life.contains(&loss.end().revision)).collect();
        let created = members.iter().map(|loss| loss.last_put.create_revision).max().unwrap_or(*life.start());
        let created_at = self.time_of(created)?;
        let mut fixtures_gone = None;
        for fixture in members.iter().filter(|loss| loss.is_fixture()) {
            let newest = self.versions(fixture.key, end, 1)?;
            if newest.first().is_some_and(|newest| newest.number == fixture.end().number) {
                fixtures_gone = fixtures_gone.max(Some(fixture.end().revision));
            }
        }
        if container.delete.is_none() && fixtures_gone.is_none() {
            return Ok(None);
        }
        // Newest first.
        let mut puts: Vec<Record> = vec![];
        let mut next = Some(container.last_put);
        while let Some(put) = next.filter(|put| put.version > 1) {
            let is_in_lag = created_at.0 - put.time.0 < ADMISSION_LAG_MS
                && puts.last().is_none_or(|later| later.time.0 - created_at.0 > GRACE_MS);
            if put.revision < created && !is_in_lag {
                break;
            }
            puts.push(put);
            next = self.previous_put(&put)?;
        }
        let Some(oldest) = puts.last() else { return Ok(None) };
        let deletes = members.iter().map(|loss| loss.end().revision).filter(|revision| *revision > oldest.revision);
        let emptied = fixtures_gone.or(deletes.min()).unwrap_or(end);
        puts.retain(|put| put.revision < emptied);
        let close = puts.windows(2).take_while(|pair| pair[0].time.0 - pair[1].time.0 <= STATUS_GAP_MS).count();
        Ok(puts.get(close).copied())
    }

    /// The key's last value from before a revision, or else its oldest. `None` if it was created only then.
    pub(super) fn put_before(&self, loss: &Loss<'_>, revision: Revision) -> io::Result<Option<Record>> {
        let mut put = loss.last_put;
        while put.revision >= revision {
            match self.previous_put(&put)? {
                Some(previous) => put = previous,
                None => break,
            }
        }
        Ok(Some(put).filter(|put| put.create_revision < revision))
    }
}
