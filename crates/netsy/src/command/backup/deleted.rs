//! `netsy history --deleted`.

use super::output::{self, count, text};
use super::shell;
use netsy_api::printable;
use netsy_backup::undo::{Deletion, Index, Scope, Subject};
use netsy_backup::{Point, utc};
use serde_json::json;
use std::io;

/// The deletions that ended after `since`, oldest first.
pub fn after(index: &Index, subject: &Subject, since: Option<Point>) -> io::Result<Vec<Deletion>> {
    let mut deletions = index.deletions(subject)?;
    deletions.retain(|deletion| match since {
        None => true,
        Some(Point::Revision(revision)) => deletion.last.revision > revision,
        Some(Point::Time(time)) => deletion.last.time > time,
        Some(Point::Latest) => false,
    });
    Ok(deletions)
}

/// Says where the keys were.
pub fn place(deletion: &Deletion, own: &Subject) -> String {
    let state = if deletion.terminating.is_empty() { "" } else { ", still terminating" };
    match (&own.namespaces[..], &own.crds[..], &deletion.scope) {
        ([name], ..) => format!("in the namespace {}{state}", text(name.as_bytes())),
        (_, [name], _) => format!("of the definition {}{state}", text(name.as_bytes())),
        (.., Scope::Prefix(prefix)) => format!("below {}{state}", text(prefix)),
        (.., Scope::Key(key)) => format!("at {}{state}", text(key)),
    }
}

/// Two lines for people, or one of JSON.
pub fn entry(deletion: &Deletion, subject: &Subject, etcd_prefix: &str, source_flags: &str, is_json: bool) -> String {
    let own = Subject::of_scope(&deletion.scope, subject.layout.clone());
    let command = shell::command(&deletion.scope, Some(&own), deletion.before.revision, etcd_prefix, source_flags);
    let time = utc(deletion.before.time);
    if is_json {
        let (writer_kind, writer) = output::writer(&deletion.writer).unzip();
        let object = json!({
            "before_revision": deletion.before.revision.0,
            "time": time,
            "last_revision": deletion.last.revision.0,
            "keys": deletion.count,
            "is_terminating": !deletion.terminating.is_empty(),
            "writer": writer,
            "writer_kind": writer_kind,
            "command": command,
        });
        return printable::line(&object.to_string()).into_owned();
    }
    let cause = output::cause(&deletion.writer, None).map(|cause| format!("  {cause}")).unwrap_or_default();
    let command = command.map(|command| format!("\n    {command}")).unwrap_or_default();
    format!("{time}  {} {}{cause}{command}", count(deletion.count, "key"), place(deletion, &own))
}
