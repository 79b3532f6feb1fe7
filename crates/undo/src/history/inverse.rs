//! The command that undoes one change of one key.

use super::index::{Index, Record};
use crate::kubernetes::lifecycle::declared;
use crate::kubernetes::object::is_terminating;
use netsy_api::ids::Revision;
use std::io;

/// Returns a key to its state at this revision, and so also undoes its later changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inverse {
    Revert(Revision),
    Undelete(Revision),
}

impl Inverse {
    /// For a change from `old` to `new` that followed the revision `before`. `None` if the change leaves nothing to
    /// undo: it wrote the same value, only an object's status, or a further step of a deletion that had begun.
    pub(crate) fn of(old: Option<&[u8]>, new: Option<&[u8]>, before: Revision) -> Option<Self> {
        let is_deleted = new.is_none_or(is_terminating);
        if is_deleted {
            let had_begun = old.is_some_and(is_terminating);
            return (!had_begun).then_some(Self::Undelete(before));
        }

        let has_effect = match old.and_then(declared).zip(new.and_then(declared)) {
            Some((old, new)) => old != new,
            None => old != new,
        };
        has_effect.then_some(Self::Revert(before))
    }
}

impl Index {
    /// What undoes the change. The delete of a terminating object is undone from before its mark. `None` also for the
    /// end of a lease, and if the state before the change is older than the index.
    pub fn inverse(&self, change: &Record) -> io::Result<Option<Inverse>> {
        let has_lease_ended = !change.is_put() && change.lease.0 != 0;
        if has_lease_ended {
            return Ok(None);
        }

        let mut first = *change;
        let mut previous = self.previous_put(&first)?;
        while let Some((put, value)) = &previous
            && !change.is_put()
            && is_terminating(value)
        {
            first = *put;
            previous = self.previous_put(&first)?;
        }
        if first.revision <= self.range.first.revision {
            return Ok(None);
        }

        let before = Revision(first.revision.0 - 1);
        let before = self.enclosing_plan(before).map_or(before, |plan| plan.start);
        let new = first.is_put().then(|| self.value(&first)).transpose()?;
        Ok(Inverse::of(previous.as_ref().map(|(_, value)| &value[..]), new.as_deref(), before))
    }

    /// The earliest point of the index at which the key has this put's value. `None` if it has that value at none.
    pub fn point_with(&self, put: &Record) -> io::Result<Option<Revision>> {
        let written = self.enclosing_plan(put.revision).map_or(put.revision, |plan| plan.end);
        let point = written.max(self.range.first.revision);
        let current = self.versions(self.key_of(put), point, 1)?.pop();
        Ok(current.filter(|current| current.number == put.number).map(|_| point))
    }

    /// The put that a change has replaced, and its value.
    fn previous_put(&self, change: &Record) -> io::Result<Option<(Record, Vec<u8>)>> {
        let previous = change.previous.map(|number| self.record(number)).transpose()?;
        let Some(put) = previous.filter(Record::is_put) else { return Ok(None) };
        Ok(Some((put, self.value(&put)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn object(metadata: Value, spec: u8, status: u8) -> Option<String> {
        Some(
            json!({ "apiVersion": "v1", "kind": "K", "metadata": metadata, "spec": spec, "status": status })
                .to_string(),
        )
    }

    #[test]
    fn an_edit_is_reverted_a_deletion_is_undeleted_and_a_consequence_is_left() {
        let text = |text: &str| Some(text.to_owned());
        let live = |spec, status| object(json!({}), spec, status);
        let marked = |status| object(json!({ "deletionTimestamp": "2027-01-05T10:00:00Z" }), 1, status);
        let revert = Some(Inverse::Revert(Revision(7)));
        let undelete = Some(Inverse::Undelete(Revision(7)));

        for (old, new, expected) in [
            (None, text("a"), revert),
            (text("a"), text("b"), revert),
            (text("a"), text("a"), None),
            (text("a"), None, undelete),
            (live(1, 1), live(2, 2), revert),
            (live(1, 1), live(1, 2), None),
            (live(1, 1), text("k8s:enc:aescbc:v1:key:x"), revert),
            (live(1, 1), marked(1), undelete),
            (marked(1), marked(2), None),
            (marked(1), None, None),
        ] {
            let found = Inverse::of(old.as_deref().map(str::as_bytes), new.as_deref().map(str::as_bytes), Revision(7));
            assert_eq!(found, expected, "{old:?} to {new:?}");
        }
    }
}
