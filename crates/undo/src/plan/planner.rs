//! Compares a running cluster's keys with an earlier state.

use super::value::Live;
use super::{Skip, Step, UndoPlan};
use crate::kubernetes::Layout;
use netsy_api::etcdserverpb::ResponseHeader;
use netsy_api::ids::{LeaseId, Revision};
use netsy_api::mvccpb::KeyValue;
use netsy_backup::temporary::{TemporaryFile, in_temporary};
use netsy_backup::{Moment, Result, State, Version};
use std::collections::{BTreeMap, BTreeSet};

/// Builds an [`UndoPlan`]: [`compare`](Self::compare) every key, look up the [`leases`](Self::leases), then
/// [`finish`](Self::finish).
pub(crate) struct Planner {
    at: Moment,
    /// The earlier keys that the cluster has not shown yet.
    missing: BTreeMap<Box<[u8]>, Version>,
    steps: Vec<Step>,
    /// The earlier state has these keys as they were before its point.
    older: BTreeSet<Box<[u8]>>,
    contradiction: Option<Box<[u8]>>,
    layout: Layout,
    live_values: TemporaryFile,
}

impl Planner {
    pub(crate) fn new(earlier: State, layout: &Layout) -> Result<Self> {
        Ok(Self {
            at: earlier.at,
            missing: earlier.keys,
            steps: vec![],
            older: BTreeSet::new(),
            contradiction: None,
            layout: layout.clone(),
            live_values: TemporaryFile::new().map_err(in_temporary)?,
        })
    }

    /// For an earlier state that has these keys as they were before its point.
    pub(crate) fn with_older(self, older: BTreeSet<Box<[u8]>>) -> Self {
        Self { older, ..self }
    }

    /// Adds a step if a key of the cluster differs from the earlier state. Call this once for each of the cluster's
    /// keys within that state's prefix. The keys may be read at different revisions, since each step has its own guard.
    pub(crate) fn compare(&mut self, current: &KeyValue) -> Result<()> {
        let key = &current.key[..];
        let mod_revision = Revision(current.mod_revision);
        let wanted = self.missing.remove(key);
        let has_same_value = wanted.is_some_and(|wanted| wanted.has_value(&current.value));

        // The earlier state must have every write that is this old, or else it is not from this cluster's history.
        let is_unwritten_since = mod_revision <= self.at.revision;
        let is_same_write = has_same_value && wanted.is_some_and(|wanted| wanted.mod_revision == mod_revision);
        if is_unwritten_since && !is_same_write && !self.older.contains(key) {
            self.contradiction.get_or_insert_with(|| key.into());
        }

        // If the earlier state lacks the key, `wanted` is `None` and the step deletes the key.
        let has_same_lease = wanted.is_some_and(|wanted| wanted.lease.0 == current.lease);
        if has_same_value && has_same_lease {
            return Ok(());
        }

        let mut step = Step::new(key, mod_revision, wanted);
        if wanted.is_some() || self.layout.path(key).is_some() {
            let offset = self.live_values.append(&current.value).map_err(in_temporary)?;
            let create_revision = Revision(current.create_revision);
            step.live = Some(Live { create_revision, offset, length: current.value.len() });
        }
        self.steps.push(step);
        Ok(())
    }

    /// The leases that the steps would attach keys to.
    pub(crate) fn leases(&self) -> BTreeSet<LeaseId> {
        let updated = self.steps.iter().flat_map(|step| &step.wanted);
        let wanted = updated.chain(self.missing.values());
        wanted.map(|version| version.lease).filter(|lease| lease.0 != 0).collect()
    }

    /// `header` is that of the last response with keys. `ended` has the [`leases`](Self::leases) that the cluster
    /// lacks.
    pub(crate) fn finish(self, header: &ResponseHeader, ended: &BTreeSet<LeaseId>) -> Result<UndoPlan> {
        let Self { at, missing, mut steps, contradiction, layout, live_values, .. } = self;
        for (key, wanted) in missing {
            steps.push(Step::new(&key, Revision(0), Some(wanted)));
        }
        steps.sort_by(|a, b| a.key.cmp(&b.key));

        let cluster_id = header.cluster_id;
        let cluster_revision = Revision(header.revision);
        let mut plan = UndoPlan {
            at,
            steps,
            skipped: vec![],
            retained: BTreeSet::new(),
            cluster_revision,
            cluster_id,
            contradiction,
            layout,
            live_values: live_values.finish().map_err(in_temporary)?,
        };

        // A key that came back without its lease would never expire.
        plan.skip(|step| {
            let has_ended_lease = step.wanted.is_some_and(|wanted| ended.contains(&wanted.lease));
            has_ended_lease.then_some(Skip::LeaseEnded)
        });
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Action;
    use crate::plan::source::OtherHistory;
    use netsy_api::ids::{LogIndex, Position, Term, UnixMillis};
    use netsy_api::log::{Mutation, Row};

    /// Key, value, mod revision and lease.
    type Key = (&'static str, &'static str, i64, i64);

    /// The earlier state is at revision 10.
    fn planner(earlier: &[Key], current: &[Key]) -> Planner {
        let time = UnixMillis(0);
        let mut state = State { at: Moment { revision: Revision(10), time }, ..State::default() };
        for &(key, value, revision, lease) in earlier {
            let key = key.into();
            let value = value.into();
            let revision = Revision(revision);
            let lease = LeaseId(lease);
            let mutation = Mutation::Put { key, value, create_revision: revision, version: 1, lease };
            let position = Position(1);
            let index = LogIndex(1);
            let term = Term(1);
            state.apply(&Row { position, index, term, time, revision, sub: 0, mutation }, b"");
        }
        let mut planner = Planner::new(state, &Layout::new(Layout::DEFAULT_PREFIX)).unwrap();
        for &(key, value, mod_revision, lease) in current {
            let current = KeyValue { key: key.into(), value: value.into(), mod_revision, lease, ..Default::default() };
            planner.compare(&current).unwrap();
        }
        planner
    }

    fn header(revision: i64) -> ResponseHeader {
        ResponseHeader { cluster_id: netsy_api::hash::etcd_cluster_id("c"), revision, ..Default::default() }
    }

    #[test]
    fn only_keys_with_another_value_or_lease_are_written() {
        let planner = planner(
            &[
                ("a", "1", 2, 0),
                ("b", "1", 3, 7),
                ("c", "1", 4, 0),
                ("d", "1", 5, 8),
                ("e", "1", 6, 0),
                ("f", "1", 7, 9),
            ],
            &[("b", "1", 11, 0), ("c", "2", 12, 0), ("e", "1", 13, 0), ("f", "1", 7, 9), ("g", "1", 14, 0)],
        );
        assert_eq!(planner.leases(), BTreeSet::from([LeaseId(7), LeaseId(8)]));
        let plan = planner.finish(&header(20), &BTreeSet::from([LeaseId(8)])).unwrap();
        let listed = |steps: &[Step]| steps.iter().map(|step| (step.key[0], step.action())).collect::<Vec<_>>();
        let expected = [(b'a', Action::Create), (b'b', Action::Update), (b'c', Action::Update), (b'g', Action::Delete)];
        assert_eq!(listed(&plan.steps), expected);
        assert!(matches!(&plan.skipped[..], [(step, Skip::LeaseEnded)] if step.key[0] == b'd'));
        assert_eq!(plan.check_history("c"), Ok(()));
    }

    #[test]
    fn another_history_is_detected() {
        let check = |current: Key, revision, cluster_id| {
            planner(&[("a", "1", 2, 0)], &[current])
                .finish(&header(revision), &BTreeSet::new())
                .unwrap()
                .check_history(cluster_id)
        };
        assert_eq!(check(("a", "1", 2, 0), 10, "other"), Err(OtherHistory::OtherCluster));
        assert_eq!(check(("a", "1", 2, 0), 9, "c"), Err(OtherHistory::SourceAhead));
        for current in [("a", "2", 2, 0), ("a", "1", 3, 0), ("b", "1", 10, 0)] {
            assert_eq!(check(current, 10, "c"), Err(OtherHistory::Diverged { key: current.0.as_bytes().into() }));
        }
    }
}
