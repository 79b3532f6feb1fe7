//! Plans a revert or an undelete without the cluster: the end of an [`Index`] stands in for its keys and leases.

use super::index::{Index, Key, Record};
use super::kubernetes::{CRDS, Layout, NAMESPACES, Object};
use super::plan::Plan;
use super::planner::Planner;
use super::selection::{Scope, Selection};
use super::undelete::{Review, Undelete, Undeleter};
use crate::{Moment, Progress, State, Values};
use bytes::Bytes;
use netsy_api::etcdserverpb::ResponseHeader;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term};
use netsy_api::log::{Mutation, Row};
use netsy_api::mvccpb::KeyValue;
use std::collections::{BTreeSet, HashMap};
use std::io;

/// Selects the keys whose records and values are read, which is what takes the time.
type Filter<'a> = &'a dyn Fn(&Key) -> bool;

/// What a command would do to a cluster that has had no write since the index was read.
pub struct Preview {
    pub plan: Plan,
    /// Empty for a revert.
    pub review: Review,
    /// The last revision before the first object in [`Review::being_deleted`] got its `deletionTimestamp`.
    pub before_deletions: Option<Revision>,
}

impl Undelete {
    /// The key of a namespace or of a definition also selects its objects.
    pub fn of_scope(scope: &Scope, layout: Layout) -> Self {
        let name_in = |resource: &str| -> Option<String> {
            let Scope::Key(key) = scope else { return None };
            let path = layout.path(key)?;
            let is_named = path.resource == resource && path.namespace.is_none() && !path.name.is_empty();
            is_named.then(|| path.name.to_owned())
        };
        let namespaces: Vec<String> = name_in(NAMESPACES).into_iter().collect();
        let crds: Vec<String> = name_in(CRDS).into_iter().collect();
        let scopes = if namespaces.is_empty() && crds.is_empty() { vec![scope.clone()] } else { vec![] };
        Self { selection: Selection { scopes, excluded: vec![] }, namespaces, crds, layout }
    }
}

impl Index {
    pub fn preview_revert(&self, scope: &Scope, at: Moment, progress: &Progress) -> io::Result<Preview> {
        let has_changed = self.changed_after(at.revision)?;
        let mut planner = Planner::new(self.state(scope, &has_changed, at, progress)?);
        self.each_current(scope, &has_changed, progress, |_, current| planner.compare(current))?;
        Ok(Preview { plan: self.plan_of(planner), review: Review::default(), before_deletions: None })
    }

    pub fn preview_undelete(&self, request: &Undelete, at: Moment, progress: &Progress) -> io::Result<Preview> {
        let scope = Scope::Prefix(request.state_prefix());
        let has_changed = self.changed_after(at.revision)?;
        // A namespace's unchanged keys show where the surviving owners are.
        let is_compared = |key: &Key| has_changed(key) || request.path_in_namespaces(&key.name).is_some();
        let mut earlier = self.state(&scope, &is_compared, at, progress)?;
        let (mut undeleter, read) = Undeleter::new(request.clone(), &mut earlier);
        let mut planner = Planner::new(earlier);
        self.each_current(&scope, &|key| read.contains(&key.name), progress, |key, current| {
            undeleter.observe(current);
            if is_compared(key) {
                planner.compare(current);
            }
        })?;
        progress.begin("checking the plan");
        let mut plan = self.plan_of(planner);
        undeleter.keep_absent(&mut plan);
        let mut places: HashMap<Position, Option<(u64, usize)>> = HashMap::new();
        for wanted in plan.steps.iter().filter_map(|step| step.wanted) {
            let record = self.record(wanted.position.0)?;
            places.insert(wanted.position, Some((record.offset, record.length)));
        }
        let review = undeleter.finish(&mut plan, &Values::in_file(self.values.try_clone()?, places))?;
        let mut marked: BTreeSet<Revision> = BTreeSet::new();
        for key in review.being_deleted.keys() {
            for record in self.versions(key, at.revision, usize::MAX)? {
                if Object::of(&self.value(&record)?).is_none_or(|object| !object.is_being_deleted) {
                    break;
                }
                marked.insert(record.revision);
            }
        }
        Ok(Preview { plan, review, before_deletions: marked.first().map(|first| Revision(first.0 - 1)) })
    }

    /// Its versions' positions are the numbers of their records.
    fn state(&self, scope: &Scope, wants: Filter<'_>, at: Moment, progress: &Progress) -> io::Result<State> {
        progress.begin("reading the earlier keys");
        let mut state = State { at, ..State::default() };
        self.each_live(scope, wants, at.revision, progress, |number, record, key, value| {
            let key = Bytes::copy_from_slice(&key.name);
            let Record { revision, time, create_revision, version, lease, .. } = record;
            let mutation = Mutation::Put { key, value, create_revision, version, lease };
            let (position, index, term) = (Position(number), LogIndex(0), Term(0));
            state.apply(&Row { position, index, term, time, revision, sub: 0, mutation }, b"");
        })?;
        Ok(state)
    }

    fn each_current(
        &self,
        scope: &Scope,
        wants: Filter<'_>,
        progress: &Progress,
        mut visit: impl FnMut(&Key, &KeyValue),
    ) -> io::Result<()> {
        progress.begin("comparing the latest keys");
        self.each_live(scope, wants, self.range.last.revision, progress, |_, record, key, value| {
            visit(
                key,
                &KeyValue {
                    key: Bytes::copy_from_slice(&key.name),
                    create_revision: record.create_revision.0,
                    mod_revision: record.revision.0,
                    version: record.version,
                    value,
                    lease: record.lease.0,
                },
            );
        })
    }

    /// `visit` gets the number of a key's record, the record, the key and its value.
    fn each_live(
        &self,
        scope: &Scope,
        wants: Filter<'_>,
        revision: Revision,
        progress: &Progress,
        mut visit: impl FnMut(u64, Record, &Key, Bytes),
    ) -> io::Result<()> {
        let span = self.span(scope);
        let live = self.live_at(&span, revision)?;
        for (key, put) in self.keys[span].iter().zip(live) {
            let Some(put) = put.filter(|_| wants(key)) else { continue };
            let record = self.record(put.number)?;
            progress.add(key.name.len() + record.length);
            visit(put.number, record, key, Bytes::from(self.value(&record)?));
        }
        Ok(())
    }

    fn plan_of(&self, planner: Planner) -> Plan {
        let ended: BTreeSet<LeaseId> = planner.leases().difference(&self.leases).copied().collect();
        planner.finish(&ResponseHeader { revision: self.range.last.revision.0, ..Default::default() }, &ended)
    }
}
