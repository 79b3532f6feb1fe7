//! Plans a revert or an undelete without the cluster: the end of an [`Index`] stands in for its keys and leases.

use super::cluster::{CurrentState, Planned};
use super::revert::{Revert, plan_revert};
use super::undelete::{Undelete, plan_undelete};
use crate::deletions::Deletion;
use crate::history::earlier::ValueSource;
use crate::history::index::{Index, Key, Record};
use crate::kubernetes::Layout;
use crate::kubernetes::selection::{Scope, Selection};
use crate::kubernetes::subject::Subject;
use bytes::Bytes;
use futures::executor::block_on;
use netsy_api::etcdserverpb::ResponseHeader;
use netsy_api::ids::{LeaseId, Position, Revision};
use netsy_api::mvccpb::KeyValue;
use netsy_backup::{Error, Moment, Result, State, Values, Version};
use netsy_runtime::progress::Progress;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::ControlFlow;

impl Index {
    /// What `revert` would do to a cluster that has had no write since the index was read.
    pub fn preview_revert(&self, request: Revert<'_>, at: Moment, progress: &Progress) -> Result<Planned> {
        let view = View::new(self, &request.subject.layout, at.revision, progress)?;
        let earlier = view.state(&request.subject.state_prefix(), at)?;
        block_on(plan_revert(request, earlier, self, &view))
    }

    /// The same for `undelete --to`.
    pub fn preview_undelete(&self, subject: &Subject, at: Moment, progress: &Progress) -> Result<Planned> {
        let view = View::new(self, &subject.layout, at.revision, progress)?;
        let earlier = view.state(&subject.state_prefix(), at)?;

        let revived = &BTreeSet::new();
        let written = &BTreeMap::new();
        let request =
            Undelete { subject, deletions: None, losses: Some(&self.losses), is_current: true, revived, written };
        block_on(plan_undelete(&request, earlier, self, &view))
    }

    /// The same for an `undelete` of some of the subject's deletions. `None` without any.
    pub fn preview_undo(
        &self,
        subject: &Subject,
        deletions: &[Deletion],
        progress: &Progress,
    ) -> Result<Option<Planned>> {
        let Some(lost) = self.losses.lost_keys(subject, deletions) else { return Ok(None) };
        let view = View::new(self, &subject.layout, lost.before.revision, progress)?;

        let mut earlier = view.state(&subject.state_prefix(), lost.before)?;
        for (key, point) in lost.keys.iter().chain(&lost.volumes).filter(|(_, point)| **point != lost.before.revision) {
            match self.versions(key, *point, 1)?.pop().filter(Record::is_put) {
                Some(put) => earlier.keys.insert(key.clone(), self.version(&put)?),
                None => earlier.keys.remove(key),
            };
        }

        let revived = &BTreeSet::new();
        let written = &BTreeMap::new();
        let deletions = Some((deletions, &lost));
        let request = Undelete { subject, deletions, losses: Some(&self.losses), is_current: true, revived, written };
        block_on(plan_undelete(&request, earlier, self, &view)).map(Some)
    }

    fn version(&self, put: &Record) -> io::Result<Version> {
        let value = self.value(put)?;
        Ok(Version::new(put.position, &value, put.create_revision, put.revision, put.version, put.lease))
    }
}

impl ValueSource for Index {
    async fn values(&self, puts: &[Position], _: Revision) -> Result<Values> {
        let mut places: HashMap<Position, Option<(u64, usize)>> = HashMap::new();
        for position in puts {
            let record = self.record_at(*position)?;
            places.insert(*position, record.map(|record| (record.offset, record.length)));
        }
        Ok(Values::in_file(self.values.try_clone()?, places))
    }
}

/// The keys of an index that can affect a plan, because reading their values is what takes the time.
struct View<'a> {
    index: &'a Index,
    layout: &'a Layout,
    /// The number of the first record after the plan's point.
    first_later: u64,
    /// For each key, the number of the put that it has at the end of the index.
    current: Vec<Option<u64>>,
    progress: &'a Progress,
}

impl<'a> View<'a> {
    fn new(index: &'a Index, layout: &'a Layout, point: Revision, progress: &'a Progress) -> io::Result<Self> {
        let mut first_later = 0;
        index.each_until(point, |number, _| first_later = number + 1)?;

        let live = index.live_at(&(0..index.keys.len()), index.range.last.revision)?;
        let current = live.into_iter().map(|put| put.map(|put| put.number)).collect();
        Ok(Self { index, layout, first_later, current, progress })
    }

    /// Only a changed key can need a step. Kubernetes' other keys show the surviving owners, volumes and addresses.
    fn has(&self, key: &Key) -> bool {
        key.newest >= self.first_later || self.layout.path(&key.name).is_some()
    }

    fn state(&self, prefix: &[u8], at: Moment) -> io::Result<State> {
        self.progress.begin("reading the earlier keys");
        let span = self.index.span(&Scope::Prefix(prefix.to_vec()));
        let live = self.index.live_at(&span, at.revision)?;

        let mut state = State { at, ..State::default() };
        for (key, put) in self.index.keys[span].iter().zip(live).filter(|(key, _)| self.has(key)) {
            let Some(put) = put else { continue };
            self.progress.add(key.name.len() + put.length);
            state.keys.insert(key.name.clone(), self.index.version(&self.index.record(put.number)?)?);
        }
        Ok(state)
    }

    /// As a range request would return it.
    fn key_value(&self, key: &Key, number: u64) -> io::Result<KeyValue> {
        let record = self.index.record(number)?;
        self.progress.add(key.name.len() + record.length);
        Ok(KeyValue {
            key: Bytes::copy_from_slice(&key.name),
            create_revision: record.create_revision.0,
            mod_revision: record.revision.0,
            version: record.version,
            value: self.index.value(&record)?.into(),
            lease: record.lease.0,
        })
    }
}

impl CurrentState for View<'_> {
    type Error = Error;

    async fn each_key(
        &self,
        scopes: &Selection,
        mut visit: impl FnMut(&KeyValue) -> ControlFlow<()>,
    ) -> Result<ResponseHeader> {
        self.progress.begin("comparing the latest keys");
        for scope in scopes.disjoint_scopes() {
            for rank in self.index.span(scope) {
                let key = &self.index.keys[rank];
                let Some(number) = self.current[rank] else { continue };
                if self.has(key) && visit(&self.key_value(key, number)?).is_break() {
                    break;
                }
            }
        }
        Ok(ResponseHeader { revision: self.index.range.last.revision.0, ..Default::default() })
    }

    async fn ended_leases(&self, leases: BTreeSet<LeaseId>) -> Result<BTreeSet<LeaseId>> {
        Ok(leases.difference(&self.index.leases).copied().collect())
    }
}
