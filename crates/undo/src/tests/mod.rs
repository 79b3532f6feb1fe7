//! Finds deletions and plans their undoing in histories that the tests write, with the end of each as the cluster.

mod apply;
mod deletions;
mod generated;
mod objects;
mod ownership;
mod reverts;
mod secrets;
mod volumes;

use super::deletions::Deletion;
use super::kubernetes::Layout;
use super::plan::UndoPlan;
use crate::history::index::{Builder, Index};
use crate::kubernetes::selection::{Scope, Selection};
use crate::kubernetes::subject::Subject;
use crate::plan::Skip;
use crate::plan::cluster::Planned;
use crate::plan::revert::Revert;
use netsy_api::ids::{LeaseId, LogIndex, Position, Revision, Term, UnixMillis};
use netsy_api::log::{Mutation, Row};
use netsy_backup::scan::Batch;
use netsy_backup::{Moment, Range};
use netsy_runtime::progress::Progress;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const ROOT: &str = "/registry/";
const ENCRYPTED: &str = "k8s:enc:aescbc:v1:key:";

/// A history of one change for each revision. Keys are given without `ROOT`.
#[derive(Default)]
struct History {
    rows: Vec<Row>,
    now_ms: i64,
    /// Each live key's value, create revision and version.
    live: BTreeMap<String, (Value, Revision, i64)>,
}

impl History {
    fn revision(&self) -> Revision {
        self.rows.last().map_or(Revision(1), |row| row.revision)
    }

    fn pause(&mut self, seconds: i64) {
        self.now_ms += seconds * 1000;
    }

    fn append(&mut self, mutation: Mutation) {
        self.now_ms += 10;
        let number = self.rows.len() as u64 + 1;
        self.rows.push(Row {
            position: Position(number),
            index: LogIndex(number),
            term: Term(1),
            time: UnixMillis(self.now_ms),
            revision: Revision(self.revision().0 + 1),
            sub: 0,
            mutation,
        });
    }

    /// A string is stored as it is.
    fn put(&mut self, key: &str, value: Value) {
        let created = (Revision(self.revision().0 + 1), 1);
        let (create_revision, version) = self.live.get(key).map_or(created, |live| (live.1, live.2 + 1));
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        self.live.insert(key.to_owned(), (value, create_revision, version));

        let key = format!("{ROOT}{key}").into();
        self.append(Mutation::Put { key, value: text.into(), create_revision, version, lease: LeaseId(0) });
    }

    /// The object's UID is its key.
    fn create(&mut self, key: &str, fields: Value) {
        let layout = Layout::new(ROOT);
        let full_key = format!("{ROOT}{key}");
        let namespace = layout.path(full_key.as_bytes()).unwrap().namespace;

        let mut object = json!({ "apiVersion": "v1", "kind": "K", "metadata": { "uid": key, "namespace": namespace } });
        merge(&mut object, fields);
        self.put(key, object);
    }

    fn create_all(&mut self, keys: &[&str]) {
        for key in keys {
            self.create(key, json!({}));
        }
    }

    fn create_controlled(&mut self, key: &str, controller: &str) {
        let kind = if controller.starts_with("pods/") { "Pod" } else { "K" };
        let owner = json!({ "kind": kind, "uid": controller, "controller": true });
        self.create(key, json!({ "metadata": { "ownerReferences": [owner] } }));
    }

    fn patch(&mut self, key: &str, fields: Value) {
        let mut object = self.live[key].0.clone();
        merge(&mut object, fields);
        self.put(key, object);
    }

    fn mark(&mut self, key: &str) {
        self.patch(key, json!({ "metadata": { "deletionTimestamp": "2027-01-05T10:00:00Z" } }));
    }

    fn unmark(&mut self, key: &str) {
        self.patch(key, json!({ "metadata": { "deletionTimestamp": null } }));
    }

    fn delete(&mut self, key: &str) {
        self.live.remove(key).expect(key);
        self.append(Mutation::Delete { key: format!("{ROOT}{key}").into() });
    }

    /// Deletes the object, and creates another of the same name.
    fn recreate(&mut self, key: &str, fields: Value) {
        self.delete(key);
        self.create(key, fields);
        self.patch(key, json!({ "metadata": { "uid": "newer" } }));
    }

    /// Deletes the keys in one revision.
    fn delete_at_once(&mut self, keys: &[&str]) {
        let revision = Revision(self.revision().0 + 1);
        for (sub, key) in (0..).zip(keys) {
            self.delete(key);
            let row = self.rows.last_mut().unwrap();
            row.revision = revision;
            row.sub = sub;
        }
    }

    fn index(&self) -> Index {
        let everything = everything();
        let mut builder = Builder::new(&everything).unwrap();
        builder.add_batch(Batch::Rows(self.rows.clone())).unwrap();

        let first = Moment { revision: Revision(1), time: UnixMillis(0) };
        let last = Moment { revision: self.revision(), time: UnixMillis(self.now_ms) };
        builder.finish(String::new(), Range { first, last }, vec![]).unwrap()
    }

    fn deletions(&self) -> Vec<Deletion> {
        self.index().losses.deletions(&everything())
    }

    /// Plans the command that a listing prints for the deletion.
    fn undo(&self, listed: &Deletion) -> Planned {
        let index = self.index();
        let subject = Subject::of_scope(&listed.scope, Layout::new(ROOT));
        plan(&index, &subject, &index.losses.deletions_in(&subject, listed.revisions))
    }

    fn revert(&self, subject: &Subject, to: Revision) -> Planned {
        let at = Moment { revision: to, time: UnixMillis(0) };
        self.index().preview_revert(Revert { subject, only: None }, at, &Progress::default()).unwrap()
    }

    /// Plans a revert with `--changed-in`, for revisions that wrote these keys.
    fn revert_only(&self, subject: &Subject, to: Revision, keys: &[&str]) -> Planned {
        let only = keys.iter().map(|key| format!("{ROOT}{key}").into_bytes().into()).collect();
        let at = Moment { revision: to, time: UnixMillis(0) };
        self.index().preview_revert(Revert { subject, only: Some(&only) }, at, &Progress::default()).unwrap()
    }

    fn undelete_to(&self, subject: &Subject, to: Revision) -> Planned {
        let at = Moment { revision: to, time: UnixMillis(0) };
        self.index().preview_undelete(subject, at, &Progress::default()).unwrap()
    }

    /// Plans an undelete with only a selection.
    fn undelete(&self, subject: &Subject) -> Planned {
        let index = self.index();
        let latest = index.losses.latest(subject, self.revision());
        plan(&index, subject, &latest.deletions)
    }
}

fn plan(index: &Index, subject: &Subject, deletions: &[Deletion]) -> Planned {
    let planned = index.preview_undo(subject, deletions, &Progress::default()).unwrap().expect("a deletion");
    assert_eq!(planned.plan.contradiction, None);
    planned
}

fn merge(object: &mut Value, fields: Value) {
    let Value::Object(fields) = fields else { return *object = fields };
    for (name, value) in fields {
        merge(&mut object[name], value);
    }
}

fn everything() -> Subject {
    Subject::of_scope(&Scope::Prefix(vec![]), Layout::new(ROOT))
}

fn namespaces(names: &[&str]) -> Subject {
    let namespaces = names.iter().map(|name| (*name).to_owned()).collect();
    Subject { namespaces, ..Subject::new(Selection::default(), Layout::new(ROOT)) }
}

fn named(key: &str) -> Subject {
    Subject::of_scope(&Scope::Key(format!("{ROOT}{key}").into()), Layout::new(ROOT))
}

fn short(key: &[u8]) -> &str {
    std::str::from_utf8(key).unwrap().strip_prefix(ROOT).unwrap()
}

fn keys_of(plan: &UndoPlan) -> Vec<&str> {
    plan.steps.iter().map(|step| short(&step.key)).collect()
}

fn skipped(plan: &UndoPlan) -> Vec<(&str, Skip)> {
    plan.skipped.iter().map(|(step, skip)| (short(&step.key), skip.clone())).collect()
}

fn shortened<'a>(keys: impl IntoIterator<Item = &'a Box<[u8]>>) -> Vec<&'a str> {
    keys.into_iter().map(|key| short(key)).collect()
}

/// Each step as `VERB KEY`.
fn listed(plan: &UndoPlan) -> Vec<String> {
    plan.steps.iter().map(|step| format!("{} {}", step.verb(), short(&step.key))).collect()
}

/// The values that the plan writes, in the form of [`History::put`].
fn writes(planned: &Planned) -> BTreeMap<String, Value> {
    let mut writes = BTreeMap::new();
    for step in &planned.plan.steps {
        let live = planned.plan.live_value(step).unwrap();
        let Some(value) = planned.plan.new_value(step, &planned.values, live.as_deref()).unwrap() else { continue };
        let text = String::from_utf8(value).unwrap();
        writes.insert(short(&step.key).to_owned(), serde_json::from_str(&text).unwrap_or(Value::String(text)));
    }
    writes
}
