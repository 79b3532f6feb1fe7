//! `netsy history --deleted`.

use crate::command::output::{self, count, text};
use crate::command::source::shell::Commands;
use netsy_api::printable;
use netsy_backup::{Point, Range, Timeline, utc};
use netsy_undo::{Deletion, Layout, Losses, Scope, Subject};
use serde_json::json;

/// Of more namespaces, a line names only the first.
const NAMESPACES_NAMED_MAX: usize = 3;

/// The latest deletions that ended after `since`, oldest first, and the range that was read for them.
pub async fn find(
    timeline: &Timeline,
    subject: &Subject,
    since: Option<Point>,
    limit: Option<usize>,
) -> netsy_backup::Result<(Vec<Deletion>, Range)> {
    let listed = |losses: &Losses| {
        // A command has one selection, which must not be wider than the listing's.
        let mut deletions: Vec<Deletion> = subject.parts().iter().flat_map(|part| losses.deletions(part)).collect();
        deletions.retain(|deletion| ended_after(deletion, since));
        deletions.sort_by_key(|deletion| deletion.revisions.last);
        deletions.split_off(deletions.len().saturating_sub(limit.unwrap_or(usize::MAX)))
    };
    let has_latest = |losses: &Losses| {
        let deletions = listed(losses);
        Some(deletions.len()) == limit && deletions.iter().all(|deletion| losses.has_beginning_of(deletion))
    };

    let losses = match limit {
        Some(_) => Losses::read_back(timeline, subject, since, has_latest).await?,
        None => Losses::read(timeline, subject, since).await?,
    };
    Ok((listed(&losses), losses.range))
}

fn ended_after(deletion: &Deletion, since: Option<Point>) -> bool {
    match since {
        None => true,
        Some(Point::Revision(revision)) => deletion.last.revision > revision,
        Some(Point::Time(time)) => deletion.last.time > time,
        Some(Point::Latest) => false,
    }
}

/// Says where the keys were.
pub fn describe_scope(deletion: &Deletion, layout: &Layout) -> String {
    let own = Subject::of_scope(&deletion.scope, layout.clone());
    let place = match (own.namespaces.first(), own.crds.first(), &deletion.scope) {
        (Some(name), ..) => format!("in the namespace {}", text(name.as_bytes())),
        (_, Some(name), _) => format!("of the definition {}", text(name.as_bytes())),
        (.., Scope::Prefix(prefix)) if layout.namespace(prefix).is_some() => format!("below {}", text(prefix)),
        (.., Scope::Prefix(prefix)) => format!("below {}{}", text(prefix), namespaces(deletion)),
        (.., Scope::Key(key)) => format!("at {}", text(key)),
    };

    let state = if deletion.is_terminating { ", still terminating" } else { "" };
    let start = if deletion.is_cut_off { ", begun before this part of the history" } else { "" };
    format!("{place}{state}{start}")
}

/// A prefix does not show that two teams have deleted at once.
fn namespaces(deletion: &Deletion) -> String {
    let total = deletion.namespaces.len();
    let names: Vec<String> =
        deletion.namespaces.iter().take(NAMESPACES_NAMED_MAX).map(|name| text(name.as_bytes())).collect();
    let more = if total > names.len() { ", …" } else { "" };
    if total == 0 { String::new() } else { format!(" ({}: {}{more})", count(total, "namespace"), names.join(", ")) }
}

/// Two lines for people, or one of JSON.
pub fn entry(deletion: &Deletion, layout: &Layout, commands: &Commands, is_json: bool) -> String {
    let command = if deletion.is_cut_off { None } else { commands.undo(&deletion.scope, deletion.revisions) };
    let time = utc(deletion.before.time);
    if is_json {
        let (writer_kind, writer) = output::writer(&deletion.writer).unzip();
        let object = json!({
            "range": deletion.revisions.to_string(),
            "before_revision": deletion.before.revision.0,
            "time": time,
            "last_revision": deletion.last.revision.0,
            "keys": deletion.count,
            "namespaces": deletion.namespaces,
            "is_terminating": deletion.is_terminating,
            "writer": writer,
            "writer_kind": writer_kind,
            "command": command,
        });
        return printable::line(&object.to_string()).into_owned();
    }

    let cause = output::cause(&deletion.writer, None).map(|cause| format!("  {cause}")).unwrap_or_default();
    let command = command.map(|command| format!("\n    {command}")).unwrap_or_default();
    format!("{time}  {} {}{cause}{command}", count(deletion.count, "key"), describe_scope(deletion, layout))
}
