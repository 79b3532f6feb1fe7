//! Reads earlier states from an [`Index`], and plans a revert or an undelete without the cluster: the end of the index stands
//! in for its keys and leases.

use super::deletions::Deletion;
use super::hazards::Hazards;
use super::index::{Index, Key, Record};
use super::kubernetes::Layout;
use super::plan::Plan;
use super::planner::Planner;
use super::selection::{Scope, Selection};
use super::subject::Subject;
use super::undelete::{Review, Undeleter};
use crate::{Moment, Progress, State, Values};
use bytes::Bytes;
use netsy_api::etcdserverpb::ResponseHeader;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term};
use netsy_api::log::{Mutation, Row};
use netsy_api::mvccpb::KeyValue;
use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::io;

/// Selects the keys whose records and values are read, which is what takes the time.
type Filter<'a> = &'a dyn Fn(&Key) -> bool;

/// What a command would do to a cluster that has had no write since the index was read.
pub struct Preview {
    pub plan: Plan,
    /// A revert's review has only the hazards.
    pub review: Review,
}

impl Index {
    /// The state before a deletion. Each deleted key has the value that it had when the deletion reached it.
    pub fn state_before(&self, deletion: &Deletion, progress: &Progress) -> io::Result<State> {
        let mut state = self.state(&Scope::Prefix(vec![]), &|_| true, deletion.before, progress)?;
        for (key, record) in &deletion.versions {
            add_put(&mut state, key, *record, self.value(record)?.into());
        }
        Ok(state)
    }

    /// The values of a plan whose earlier state came from this index.
    pub fn values_of(&self, plan: &Plan) -> io::Result<Values> {
        let mut places: HashMap<Position, Option<(u64, usize)>> = HashMap::new();
        for wanted in plan.steps.iter().filter_map(|step| step.wanted) {
            let record = self.record(wanted.position.0)?;
            places.insert(wanted.position, Some((record.offset, record.length)));
        }
        Ok(Values::in_file(self.values.try_clone()?, places))
    }

    /// Plans a revert of the scope to `at`. The end of the index stands in for the cluster.
    pub fn preview_revert(
        &self,
        scope: &Scope,
        layout: &Layout,
        at: Moment,
        progress: &Progress,
    ) -> io::Result<Preview> {
        let has_changed = self.changed_after(at.revision)?;
        let mut planner = Planner::new(self.state(scope, &has_changed, at, progress)?);
        self.each_current(scope, &has_changed, progress, |_, current| planner.compare(current))?;

        let mut plan = self.plan_of(planner);
        plan.skip_released_locks(&Selection { scopes: vec![scope.clone()], excluded: vec![] });
        self.with_hazards(Preview { plan, review: Review::default() }, layout, progress)
    }

    fn with_hazards(&self, mut preview: Preview, layout: &Layout, progress: &Progress) -> io::Result<Preview> {
        let mut hazards = Hazards::new(&preview.plan, &self.values_of(&preview.plan)?, layout)?;
        for scope in hazards.scopes().disjoint_scopes() {
            let is_settled = Cell::new(false);
            let observe = |_: &Key, current: &KeyValue| is_settled.set(hazards.observe(current).is_break());
            self.each_current(scope, &|_| !is_settled.get(), progress, observe)?;
        }
        preview.review.hazards = hazards.finish(&mut preview.plan);
        Ok(preview)
    }

    /// Plans an undelete from `at`. The end of the index stands in for the cluster.
    pub fn preview_undelete(&self, request: &Subject, at: Moment, progress: &Progress) -> io::Result<Preview> {
        let scope = Scope::Prefix(request.state_prefix());
        let has_changed = self.changed_after(at.revision)?;
        // Only a changed key can need a step. A selected namespace's unchanged keys show where the surviving owners
        // are.
        let is_compared = |key: &Key| has_changed(key) || request.path_in_namespaces(&key.name).is_some();
        let mut earlier = self.state(&scope, &is_compared, at, progress)?;

        let (mut undeleter, read) = Undeleter::new(request, &mut earlier, None);
        for deletion in self.deletions(request)? {
            undeleter.expect_terminating(&deletion);
        }

        // The planner must see only the keys that `earlier` was read for, or it would take the others for new keys.
        let mut planner = Planner::new(earlier);
        self.each_current(&scope, &|key| read.contains(&key.name), progress, |key, current| {
            undeleter.observe(current);
            if is_compared(key) {
                planner.compare(current);
            }
        })?;

        progress.begin("checking the plan");
        let mut plan = self.plan_of(planner);
        undeleter.narrow(&mut plan);
        let values = self.values_of(&plan)?;
        let mut review = undeleter.finish(&mut plan, &values)?;

        self.review_point(request, &plan, &values, &mut review)?;
        let may_restore_owners = !review.uids.is_empty();
        if may_restore_owners {
            self.review_dependents(request, &plan, &mut review)?;
        }
        self.with_hazards(Preview { plan, review }, &request.layout, progress)
    }

    /// The wanted keys at a moment. Each version's position is the number of its record.
    fn state(&self, scope: &Scope, wants: Filter<'_>, at: Moment, progress: &Progress) -> io::Result<State> {
        progress.begin("reading the earlier keys");
        let mut state = State { at, ..State::default() };
        self.each_live(scope, wants, at.revision, progress, |record, key, value| {
            add_put(&mut state, &key.name, record, value);
        })?;
        Ok(state)
    }

    /// Visits the scope's wanted keys at the end of the index, as a range request would return them.
    fn each_current(
        &self,
        scope: &Scope,
        wants: Filter<'_>,
        progress: &Progress,
        mut visit: impl FnMut(&Key, &KeyValue),
    ) -> io::Result<()> {
        progress.begin("comparing the latest keys");
        self.each_live(scope, wants, self.range.last.revision, progress, |record, key, value| {
            let current = KeyValue {
                key: Bytes::copy_from_slice(&key.name),
                create_revision: record.create_revision.0,
                mod_revision: record.revision.0,
                version: record.version,
                value,
                lease: record.lease.0,
            };
            visit(key, &current);
        })
    }

    /// Visits the scope's wanted keys that exist at `revision`, each with its last put and its value.
    fn each_live(
        &self,
        scope: &Scope,
        wants: Filter<'_>,
        revision: Revision,
        progress: &Progress,
        mut visit: impl FnMut(Record, &Key, Bytes),
    ) -> io::Result<()> {
        let span = self.span(scope);
        let live = self.live_at(&span, revision)?;
        for (key, put) in self.keys[span].iter().zip(live) {
            let Some(put) = put else { continue };
            if !wants(key) {
                continue;
            }

            let record = self.record(put.number)?;
            progress.add(key.name.len() + record.length);
            visit(record, key, Bytes::from(self.value(&record)?));
        }
        Ok(())
    }

    fn plan_of(&self, planner: Planner) -> Plan {
        let ended: BTreeSet<LeaseId> = planner.leases().difference(&self.leases).copied().collect();
        planner.finish(&ResponseHeader { revision: self.range.last.revision.0, ..Default::default() }, &ended)
    }
}

fn add_put(state: &mut State, key: &[u8], record: Record, value: Bytes) {
    let Record { number, revision, time, create_revision, version, lease, .. } = record;
    let mutation = Mutation::Put { key: Bytes::copy_from_slice(key), value, create_revision, version, lease };
    let position = Position(number);
    let index = LogIndex(0);
    let term = Term(0);
    state.apply(&Row { position, index, term, time, revision, sub: 0, mutation }, b"");
}
