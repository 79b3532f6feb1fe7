//! The deletion of one key. Kubernetes may first mark an object with a `deletionTimestamp`, and delete its key much later.

use super::index::{Index, Record};
use super::kubernetes::{CLAIMS, EVENTS, IP_ADDRESSES, KeyPath, Object, PODS, SLICES, is_encrypted};
use super::subject::Subject;
use crate::Moment;
use netsy_api::ids::Revision;
use std::io;

/// A controller updates the status of a namespace or definition this soon after it was marked, or after its last
/// update.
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
    /// The revision that removed the object's mark.
    pub(super) revived: Option<Revision>,
    /// The put that marked the object. For an encrypted object, it is `None` unless it has been inferred.
    pub(super) mark: Option<Record>,
    pub(super) is_encrypted: bool,
    pub(super) has_controller: bool,
    /// Such keys come and go in normal operation.
    pub(super) is_routine: bool,
}

impl Loss<'_> {
    /// The loss's last change: the delete, or the last put of a key that was not deleted.
    pub(super) fn end(&self) -> Record {
        self.delete.unwrap_or(self.last_put)
    }

    /// The revision at which the object stopped terminating, because it was deleted or revived.
    pub(super) fn settled(&self) -> Option<Revision> {
        self.delete.map(|delete| delete.revision).or(self.revived)
    }

    pub(super) fn is_kubernetes(&self) -> bool {
        self.path.is_some()
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.delete.is_some()
    }

    /// Whether the key was deleted, or its object was marked with a `deletionTimestamp`.
    pub(super) fn is_deleted_or_marked(&self) -> bool {
        self.is_deleted() || self.mark.is_some()
    }

    /// Whether Kubernetes recreates the object in every active namespace, so that it stays absent only in a terminating
    /// one.
    fn is_fixture(&self) -> bool {
        let names = self.path.map(|path| (path.resource, path.name));
        matches!(names, Some(("serviceaccounts", "default") | ("configmaps", "kube-root-ca.crt")))
    }
}

impl Index {
    /// Describes the loss of a key whose last change is `record`. If that is a put, the object may be terminating or
    /// intact. `None` if the history lacks the deleted value.
    pub(super) fn loss(&self, record: Record, subject: &Subject) -> io::Result<Option<Loss<'_>>> {
        let delete = if record.is_put() { None } else { Some(record) };
        let last_put = if record.is_put() { Some(record) } else { self.previous_put(&record)? };
        let Some(last_put) = last_put else { return Ok(None) };

        // For a Kubernetes object, both the key and the value must have Kubernetes' form. Other keys' values are not
        // read.
        let key = self.key_of(&record);
        let path = subject.layout.path(key);
        let value = if path.is_some() { self.value(&last_put)? } else { vec![] };
        let object = Object::of(&value);
        let is_encrypted = is_encrypted(&value);
        let is_kubernetes_value = object.is_some() || is_encrypted;
        let path = if is_kubernetes_value { path } else { None };

        // Routine keys come and go in normal operation. A key that the operator named is never routine.
        let has_controller = object.as_ref().is_some_and(|object| object.has_controller);
        let is_transient = match path.map_or("", |path| path.resource) {
            // An encrypted Pod or EndpointSlice is assumed to have a controller that replaces it.
            PODS | SLICES => has_controller || is_encrypted,
            EVENTS | IP_ADDRESSES => true,
            _ => false,
        };
        let is_routine = (is_transient || last_put.has_lease()) && !subject.names(key);

        let has_deletion_timestamp = object.is_some_and(|object| object.is_being_deleted);
        let mark = if has_deletion_timestamp { Some(self.first_marked_put(last_put)?) } else { None };
        Ok(Some(Loss { key, path, last_put, delete, revived: None, mark, is_encrypted, has_controller, is_routine }))
    }

    /// Walks back from a put whose object has a `deletionTimestamp` to the put that set it, as far as the history goes.
    fn first_marked_put(&self, mut marked: Record) -> io::Result<Record> {
        while let Some(previous) = self.previous_put(&marked)?
            && Object::of(&self.value(&previous)?).is_some_and(|object| object.is_being_deleted)
        {
            marked = previous;
        }
        Ok(marked)
    }

    /// The loss that `put` ended by removing the object's mark, its `deletionTimestamp`, as an earlier undelete does.
    /// `None` for any other put, and for an encrypted value.
    pub(super) fn revived_by(&self, put: Record, subject: &Subject) -> io::Result<Option<Loss<'_>>> {
        let is_unmarked = Object::of(&self.value(&put)?).is_some_and(|object| !object.is_being_deleted);
        let Some(previous) = self.previous_put(&put)? else { return Ok(None) };
        if !is_unmarked {
            return Ok(None);
        }

        let Some(loss) = self.loss(previous, subject)? else { return Ok(None) };
        let was_marked = loss.mark.is_some();
        Ok(was_marked.then_some(Loss { revived: Some(put.revision), ..loss }))
    }

    /// Among the subject's encrypted namespaces and CRDs whose last change is an update, the latest such update. It may
    /// have set a `deletionTimestamp` that encryption hides, and on which Kubernetes has not acted yet.
    pub fn possible_mark(&self, subject: &Subject) -> io::Result<Option<Record>> {
        let mut updates = vec![];
        for key in &self.keys {
            let is_selected_container = subject.layout.is_container(&key.name) && subject.contains(&key.name);
            if !is_selected_container {
                continue;
            }

            let newest = self.record(key.newest)?;
            if newest.is_update() && is_encrypted(&self.value(&newest)?) {
                updates.push(newest);
            }
        }
        Ok(updates.into_iter().max_by_key(|update| update.number))
    }

    /// The mark (the put that set the `deletionTimestamp`) of an object that was not deleted with its namespace or CRD.
    /// Encryption hides a mark, but Kubernetes always marks a volume, claim or Pod before deleting it, so theirs is
    /// inferred.
    pub(super) fn own_mark(&self, loss: &Loss<'_>) -> io::Result<Option<Record>> {
        let resource = loss.path.map_or("", |path| path.resource);
        let has_hidden_mark = loss.is_encrypted && [CLAIMS, "persistentvolumes", PODS].contains(&resource);
        if !has_hidden_mark {
            return Ok(loss.mark);
        }

        // The put that creates an object cannot be its mark.
        if !loss.last_put.is_update() {
            return Ok(None);
        }

        // A Pod's status changes while it terminates, so its mark is the first of its last run of closely spaced
        // updates.
        let mut mark = loss.last_put;
        if resource == PODS {
            while let Some(previous) = self.previous_put(&mark)?
                && previous.is_update()
                && mark.time.0 - previous.time.0 <= STATUS_GAP_MS
            {
                mark = previous;
            }
        }
        Ok(Some(mark))
    }

    /// Infers the mark (the put that set the `deletionTimestamp`) of an encrypted namespace or CRD from the losses of
    /// its objects, the `members`: no object is created after the mark, and the objects are deleted soon after the
    /// mark. In doubt the result is too early, so that no terminating value is restored.
    pub(super) fn inferred_mark(&self, container: &Loss<'_>, members: &[Loss<'_>]) -> io::Result<Option<Record>> {
        // Losses outside the container's lifetime belong to another container of the same name.
        let start = container.last_put.create_revision;
        let end = container.delete.map_or(Revision(i64::MAX), |delete| delete.revision);
        let is_in_lifetime = |loss: &&Loss<'_>| (start..=end).contains(&loss.end().revision);
        let members: Vec<&Loss<'_>> = members.iter().filter(is_in_lifetime).collect();

        let creations = members.iter().map(|loss| loss.last_put.create_revision);
        let revision = creations.max().unwrap_or(start);
        let last_creation = Moment { revision, time: self.time_of(revision)? };

        // An active namespace gets its fixtures (the default account and root CA) back, so their absence shows a
        // deletion.
        let fixtures_gone = self.fixtures_gone(&members, end)?;
        let has_sign_of_deletion = container.is_deleted() || fixtures_gone.is_some();
        if !has_sign_of_deletion {
            return Ok(None);
        }

        // The candidates are the container's updates, newest first. The mark precedes the deletes that it caused.
        let mut candidates = self.updates_since(container, last_creation)?;
        let Some(oldest) = candidates.last() else { return Ok(None) };
        let deletes = members.iter().map(|loss| loss.end().revision);
        let first_delete = deletes.filter(|revision| *revision > oldest.revision).min();
        let known_terminating_at = fixtures_gone.or(first_delete).unwrap_or(end);
        candidates.retain(|put| put.revision < known_terminating_at);

        // Status updates follow the mark closely, so the mark is the first of the last run of closely spaced updates.
        let is_close = |pair: &&[Record]| pair[0].time.0 - pair[1].time.0 <= STATUS_GAP_MS;
        let status_updates = candidates.windows(2).take_while(is_close).count();
        Ok(candidates.get(status_updates).copied())
    }

    /// The last revision at which a namespace lost a fixture (its default account or root CA) that was not recreated by
    /// `end`.
    fn fixtures_gone(&self, members: &[&Loss<'_>], end: Revision) -> io::Result<Option<Revision>> {
        let mut gone_at = None;
        for fixture in members.iter().filter(|loss| loss.is_fixture()) {
            let newest = self.versions(fixture.key, end, 1)?;
            let stayed_lost = newest.first().is_some_and(|newest| newest.number == fixture.end().number);
            if stayed_lost {
                gone_at = gone_at.max(Some(fixture.end().revision));
            }
        }
        Ok(gone_at)
    }

    /// The updates of a namespace or CRD that may have marked it for deletion, newest first. A marked container admits
    /// no new objects, so the search stops at about the `last_creation` of one of its objects.
    fn updates_since(&self, container: &Loss<'_>, last_creation: Moment) -> io::Result<Vec<Record>> {
        let created_at = last_creation.time.0;
        let mut updates: Vec<Record> = vec![];
        let mut next = Some(container.last_put);
        while let Some(put) = next
            && put.is_update()
        {
            // An API server with a stale cache may admit an object just after the mark. But the namespace controller
            // waits before it acts on a mark, so `put` is not such a mark if the next update came soon after the
            // creation.
            let is_within_admission_lag = created_at - put.time.0 < ADMISSION_LAG_MS;
            let is_followed_by_pause = updates.last().is_none_or(|later| later.time.0 - created_at > GRACE_MS);
            let may_have_raced_with_creation = is_within_admission_lag && is_followed_by_pause;
            if put.revision < last_creation.revision && !may_have_raced_with_creation {
                break;
            }

            updates.push(put);
            next = self.previous_put(&put)?;
        }
        Ok(updates)
    }

    /// The lost key's last put before `revision`, or its oldest put if the history does not reach that far back. `None`
    /// if the key was created at or after `revision`.
    pub(super) fn put_before(&self, loss: &Loss<'_>, revision: Revision) -> io::Result<Option<Record>> {
        let mut put = loss.last_put;
        while put.revision >= revision
            && let Some(previous) = self.previous_put(&put)?
        {
            put = previous;
        }

        let existed_before = put.create_revision < revision;
        Ok(existed_before.then_some(put))
    }
}
