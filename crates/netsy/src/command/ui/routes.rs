//! The JSON that the page shows. Lists are paged, and texts are escaped and cut.
//!
//! Revisions are strings, because JavaScript rounds large numbers. An `id` is a key or prefix as a parameter's value.

use super::query::{self, Query};
use crate::command::history::{deleted, get, yaml};
use crate::command::output;
use crate::command::secrets::Secrets;
use crate::command::source::shell::Commands;
use crate::command::undo::report;
use anyhow::{Context, bail};
use netsy_api::ids::{Revision, UnixMillis};
use netsy_api::printable::escaped;
use netsy_backup::{Moment, utc};
use netsy_runtime::progress::Progress;
use netsy_undo::{
    Action, Deletion, Difference, Index, Inverse, Layout, Object, Part, Planned, Record, Revert, Revisions, Scope,
    Selection, Subject,
};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Mutex, PoisonError};

const ROWS_PER_PAGE: usize = 100;
const DELETIONS_PER_PAGE: usize = 8;
const NAMESPACES_MAX: usize = 10_000;
const VERSIONS_PER_PAGE: usize = 20;
/// For one pair of values.
const DIFFERENCES_MAX: usize = 100;
/// The links to the shorter prefixes of a prefix.
const PATH_PARTS_MAX: usize = 16;
/// Of a key, a field or a line.
const TEXT_BYTES_MAX: usize = 400;
/// Of a long field or line, this much is shown before the first byte that differs.
const CONTEXT_BYTES: usize = 80;
const VALUE_BYTES_MAX: usize = 256 << 10;

/// What a plan was made for.
#[derive(Clone, PartialEq)]
pub struct PlanRequest {
    scope: Scope,
    to: Revision,
    /// The deletion to undo. `to` applies if the scope lost nothing in it.
    range: Option<Revisions>,
    is_revert: bool,
}

/// A plan with the command that makes it on the running cluster.
pub struct Preview {
    planned: Planned,
    command: Option<String>,
}

/// A bucket's history as it was read, and how to show it.
pub struct History {
    pub index: Index,
    /// The revision of the snapshot at which the index begins.
    pub start: Revision,
    pub has_older: bool,
    /// The index lacks what was uploaded later.
    pub read_at: UnixMillis,
    /// Oldest first.
    pub deletions: Vec<Deletion>,
    pub cluster: String,
    pub warnings: Vec<String>,
    pub secrets: Secrets,
    pub layout: Layout,
    pub commands: Commands,
    /// Kept for its further pages.
    pub last_plan: Mutex<Option<(PlanRequest, Preview)>>,
}

impl History {
    pub fn status(&self) -> Value {
        json!({
            "phase": "ready",
            "cluster": self.cluster,
            "bucket": self.index.name,
            "first": moment(self.index.range.first),
            "last": moment(self.index.range.last),
            "read_at": utc(self.read_at),
            "has_older": self.has_older,
            "warnings": self.warnings,
        })
    }

    /// Newest first. `namespace` selects those within one, and the response names all that have any.
    pub fn deletions(&self, query: &Query) -> anyhow::Result<Value> {
        let namespaces: BTreeSet<&String> = self.deletions.iter().flat_map(|deletion| &deletion.namespaces).collect();
        let wanted = String::from_utf8_lossy(query.bytes("namespace"));
        let mut selected = Cow::Borrowed(&self.deletions[..]);
        if !wanted.is_empty() {
            let nothing = Subject::new(Selection::default(), self.layout.clone());
            selected =
                self.index.losses.deletions(&Subject { namespaces: vec![wanted.into_owned()], ..nothing }).into();
        }

        let mut rows: Vec<Value> = vec![];
        for deletion in selected.iter().rev().skip(query.offset()?).take(DELETIONS_PER_PAGE) {
            let scope = deleted::describe_scope(deletion, &self.layout);
            rows.push(json!({
                "range": deletion.revisions.to_string(),
                "before": moment(deletion.before),
                "keys": deletion.count,
                "place": &scope[..scope.floor_char_boundary(TEXT_BYTES_MAX)],
                "cause": output::cause(&deletion.writer, None),
                "id": query::encode(deletion.scope.bytes()),
                "is_key": matches!(deletion.scope, Scope::Key(_)),
            }));
        }
        let option = |name: &&String| json!({ "id": query::encode(name.as_bytes()), "text": shown(name.as_bytes()) });
        let namespaces: Vec<Value> = namespaces.iter().take(NAMESPACES_MAX).map(option).collect();
        Ok(json!({ "rows": rows, "total": selected.len(), "page_size": DELETIONS_PER_PAGE, "namespaces": namespaces }))
    }

    /// The first page of the keys that have every word of `text`.
    pub fn search(&self, query: &Query) -> anyhow::Result<Value> {
        let mut found = self.index.search(query.bytes("text"));
        let mut rows = vec![];
        for key in found.by_ref().take(ROWS_PER_PAGE) {
            let (key, newest) = key?;
            let exists = newest.is_put();
            let undo = if exists { None } else { self.index.inverse(&newest)?.map(undo) };
            rows.push(json!({ "id": query::encode(key), "text": shown(key), "exists": exists, "undo": undo }));
        }
        Ok(json!({ "rows": rows, "has_more": found.next().is_some() }))
    }

    /// One page of the keys and prefixes directly below `prefix`, largest first.
    /// `absent` counts the keys that exist only at other revisions.
    pub fn tree(&self, query: &Query) -> anyhow::Result<Value> {
        let prefix = query.bytes("prefix");
        let offset = query.offset()?;
        let at = self.index.moment(query.point()?)?;
        let branches = self.index.branches(prefix, at.revision)?;

        let parent_length = prefix.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        let mut rows: Vec<Value> = vec![];
        for branch in branches.iter().skip(offset).take(ROWS_PER_PAGE) {
            let label = if branch.name.len() > parent_length { &branch.name[parent_length..] } else { branch.name };
            rows.push(json!({
                "id": query::encode(branch.name),
                "text": shown(label),
                "is_key": branch.is_key,
                "bytes": branch.bytes,
                "keys": branch.keys,
                "absent": branch.absent,
            }));
        }

        let mut path: Vec<Value> = vec![];
        let mut end = 0_usize;
        for part in prefix.split_inclusive(|byte| *byte == b'/').take(PATH_PARTS_MAX) {
            end += part.len();
            path.push(json!({ "id": query::encode(&prefix[..end]), "text": shown(part) }));
        }

        let bytes: usize = branches.iter().map(|branch| branch.bytes).sum();
        let keys: usize = branches.iter().map(|branch| branch.keys).sum();
        Ok(json!({
            "at": moment(at),
            "path": path,
            "bytes": bytes,
            "keys": keys,
            "rows": rows,
            "total": branches.len(),
            "page_size": ROWS_PER_PAGE,
        }))
    }

    pub fn timeline(&self, query: &Query) -> anyhow::Result<Value> {
        let after = Revision(query.number("after")?.unwrap_or_default());
        let scope = query.scope();
        let activity = self.index.activity(&scope, after, until(query)?)?;
        let mut columns: Vec<Value> = vec![];
        for column in &activity.columns {
            columns.push(json!({
                "puts": column.puts,
                "deletes": column.deletes,
                "before": column.before.to_string(),
                "before_deletes": column.before_deletes.map(|revision| revision.to_string()),
                "last": column.last.to_string(),
            }));
        }
        Ok(json!({
            "text": shown(scope.bytes()),
            "start_ms": activity.start.0,
            "column_ms": activity.column_ms,
            "columns": columns,
        }))
    }

    /// The first page of the changes in one of the timeline's columns.
    pub fn changes(&self, query: &Query) -> anyhow::Result<Value> {
        let after = Revision(query.number("after")?.unwrap_or_default());
        let mut rows = vec![];
        let mut total = 0_usize;
        self.index.each_change(&query.scope(), after, until(query)?, |key, record| {
            total += 1;
            if rows.len() < ROWS_PER_PAGE {
                rows.push(json!({ "id": query::encode(key), "text": shown(key), "version": record.version }));
            }
        })?;
        Ok(json!({ "rows": rows, "total": total }))
    }

    pub fn versions(&self, query: &Query) -> anyhow::Result<Value> {
        let key = query.bytes("key");
        // One more gives the last row its differences, and begins the next page.
        let records = self.index.versions(key, until(query)?, VERSIONS_PER_PAGE + 1)?;
        let mut rows: Vec<Value> = vec![];
        for (at, record) in records.iter().enumerate().take(VERSIONS_PER_PAGE) {
            rows.push(self.version(key, record, records.get(at + 1))?);
        }
        let next = records.get(VERSIONS_PER_PAGE).map(|record| record.revision.to_string());
        Ok(json!({ "text": shown(key), "rows": rows, "next": next }))
    }

    fn version(&self, key: &[u8], record: &Record, previous: Option<&Record>) -> io::Result<Value> {
        let value = self.index.value(record)?;
        let object = Object::of(&value);

        let mut all_differences: Vec<Difference> = vec![];
        let creates_key = record.version == 1;
        let mut manager = if creates_key { netsy_undo::manager(None, &value) } else { None };
        if let Some(previous) = previous.filter(|previous| previous.is_put() && record.is_put()) {
            let before = self.index.value(previous)?;
            manager = netsy_undo::manager(Some(&before), &value);
            let is_secret = self.secrets.hides(key, &before) || self.secrets.hides(key, &value);
            all_differences = netsy_undo::differences(&before, &value, is_secret);
        }

        let differences: Vec<Value> = all_differences.iter().take(DIFFERENCES_MAX).map(difference).collect();
        let kind = object.as_ref().map(|object| shown(object.kind.as_bytes()));
        let manager = manager.map(|manager| shown(manager.as_bytes()));
        let lease = (record.lease.0 != 0).then(|| format!("{:016x}", record.lease.0));
        let ended_lease = (!record.is_put() && record.lease.0 != 0).then_some(record.lease.0);
        let cause = output::cause(&self.index.writer(record)?, ended_lease);
        let is_terminating = object.is_some_and(|object| object.is_being_deleted);
        let revert_point = if record.is_put() && !is_terminating { self.index.point_with(record)? } else { None };

        Ok(json!({
            "revision": record.revision.to_string(),
            "time": utc(record.time),
            "version": record.version,
            "bytes": record.length,
            "lease": lease,
            "cause": cause,
            "kind": kind,
            "manager": manager,
            "is_encrypted": netsy_undo::is_encrypted(&value),
            "is_hidden": self.secrets.hides(key, &value),
            "differences": differences,
            "undo": self.index.inverse(record)?.map(undo),
            "revert": revert_point.map(Inverse::Revert).map(undo),
            "more_differences": all_differences.len().saturating_sub(DIFFERENCES_MAX),
        }))
    }

    pub fn value(&self, query: &Query) -> anyhow::Result<Value> {
        let key = query.bytes("key");
        let record = self.index.versions(key, until(query)?, 1)?.pop().filter(Record::is_put);
        let value = self.index.value(&record.context("the key has no value at that revision")?)?;
        if self.secrets.hides(key, &value) {
            bail!("this is a Kubernetes Secret: start netsy ui with --show-secrets to see it");
        }
        let mut object = Object::of(&value).and_then(|_| netsy_undo::decode(&value));
        if let Some(metadata) = object.as_mut().and_then(|object| object["metadata"].as_object_mut()) {
            metadata.shift_remove("managedFields");
        }
        let text = object.map_or_else(|| get::legible(&value), |object| yaml::document(&object));
        let (start, rest) = text.split_at(text.floor_char_boundary(VALUE_BYTES_MAX));
        Ok(json!({ "text": start, "is_cut": !rest.is_empty() }))
    }

    pub fn plan(&self, query: &Query, progress: &Progress) -> anyhow::Result<Value> {
        let verb = String::from_utf8_lossy(query.bytes("command"));
        let is_revert = verb == "revert";
        if !is_revert && verb != "undelete" {
            bail!("command is {verb:?}: pass undelete or revert");
        }

        let offset = query.offset()?;
        let at = self.index.moment(query.point()?)?;
        let request = PlanRequest { scope: query.scope(), to: at.revision, range: query.range()?, is_revert };

        let mut last_plan = self.last_plan.lock().unwrap_or_else(PoisonError::into_inner);
        let preview = match last_plan.take() {
            Some((last_request, preview)) if last_request == request => preview,
            _ => self.preview(&request, at, progress)?,
        };
        let page = plan_page(&preview, &self.layout, &self.commands, offset);
        *last_plan = Some((request, preview));
        Ok(page)
    }

    fn preview(&self, request: &PlanRequest, at: Moment, progress: &Progress) -> anyhow::Result<Preview> {
        let PlanRequest { scope, to, range, is_revert } = request;
        if *is_revert {
            let subject =
                Subject::new(Selection { scopes: vec![scope.clone()], excluded: vec![] }, self.layout.clone());
            let planned = self.index.preview_revert(Revert { subject: &subject, only: None }, at, progress)?;
            return Ok(Preview { planned, command: self.commands.revert(scope, *to) });
        }

        let subject = Subject::of_scope(scope, self.layout.clone());
        if let Some(range) = *range {
            let deletions = self.index.losses.deletions_in(&subject, range);
            if let Some(planned) = self.index.preview_undo(&subject, &deletions, progress)? {
                return Ok(Preview { planned, command: self.commands.undo(scope, range) });
            }
        }

        let planned = self.index.preview_undelete(&subject, at, progress)?;
        Ok(Preview { planned, command: self.commands.undelete(scope, *to) })
    }
}

fn plan_page(preview: &Preview, layout: &Layout, commands: &Commands, offset: usize) -> Value {
    let Preview { planned: Planned { plan, review, .. }, command } = preview;
    let steps = plan.steps.iter().map(|step| (step.verb(), &step.key, None));
    let skipped = plan.skipped.iter().map(|(step, skip)| ("skip", &step.key, Some(report::reason(skip))));
    let existing = review.existing.iter().map(|key| ("leave", key, Some("it exists again".to_owned())));
    let mut rows: Vec<Value> = vec![];
    for (action, key, reason) in steps.chain(skipped).chain(existing).skip(offset).take(ROWS_PER_PAGE) {
        rows.push(json!({ "action": action, "id": query::encode(key), "text": shown(key), "reason": reason }));
    }

    let mut by_resource: BTreeMap<&str, usize> = BTreeMap::new();
    for resource in plan.steps.iter().map(|step| layout.resource(&step.key)).filter(|resource| !resource.is_empty()) {
        *by_resource.entry(resource).or_default() += 1;
    }
    let total_of = |(name, keys): (&str, usize)| json!({ "text": shown(name.as_bytes()), "keys": keys });
    let resources: Vec<Value> = by_resource.into_iter().take(ROWS_PER_PAGE).map(total_of).collect();

    let zero_byte = "no command line can hold a zero byte: select a prefix that ends before it";
    let refusal = report::refusal(plan, review).or_else(|| command.is_none().then(|| zero_byte.to_owned()));
    let would_write = refusal.is_none() && !plan.steps.is_empty();
    let command = if would_write { command.as_ref() } else { None };

    let count = |action: Action| plan.steps.iter().filter(|step| step.action() == action).count();
    let total = plan.steps.len() + plan.skipped.len() + review.existing.len();
    json!({
        "at": moment(plan.at),
        "create": count(Action::Create),
        "update": count(Action::Update),
        "delete": count(Action::Delete),
        "transient": review.transient,
        "resources": resources,
        "warnings": report::warnings(plan, review, commands),
        "refusal": refusal,
        "earlier": review.before_deletion.map(|revision| revision.to_string()),
        "command": command,
        "rows": rows,
        "total": total,
        "page_size": ROWS_PER_PAGE,
    })
}

fn until(query: &Query) -> anyhow::Result<Revision> {
    Ok(Revision(query.number("until")?.unwrap_or(i64::MAX)))
}

fn moment(moment: Moment) -> Value {
    json!({ "revision": moment.revision.to_string(), "time": utc(moment.time) })
}

/// The parameters of its plan.
fn undo(inverse: Inverse) -> Value {
    let (command, at) = match inverse {
        Inverse::Revert(at) => ("revert", at),
        Inverse::Undelete(at) => ("undelete", at),
    };
    json!({ "command": command, "at": at.to_string() })
}

/// Control characters and invalid UTF-8 become escapes, so that no key can look like another by hiding a part.
fn shown(bytes: &[u8]) -> String {
    if bytes.len() > TEXT_BYTES_MAX { format!("{}…", escaped(&bytes[..TEXT_BYTES_MAX])) } else { escaped(bytes) }
}

fn difference(found: &Difference) -> Value {
    let skipped = found.skipped_bytes(TEXT_BYTES_MAX, CONTEXT_BYTES);
    let text = |part: &Part| match part {
        Part::Text(text) if skipped > 0 => format!("\"…{}\"", shown(&text[skipped..])),
        Part::Text(text) => format!("\"{}\"", shown(text)),
        Part::Literal(literal) => shown(literal.as_bytes()),
        Part::Hidden => "(hidden)".to_owned(),
    };
    let before = found.before.as_ref().map(text);
    let after = found.after.as_ref().map(text);
    json!({ "place": shown(found.place.as_bytes()), "before": before, "after": after, "is_minor": found.is_minor })
}
