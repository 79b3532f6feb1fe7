//! `netsy history`.

pub(crate) mod deleted;
pub mod diff;
pub mod get;
mod namespace;
pub(crate) mod value_view;
pub(crate) mod yaml;

use super::backup::freshness;
use super::history::value_view::ChangeViewArgs;
use super::source::shell::Commands;
use super::source::subject::{self, SubjectArgs};
use super::source::{self, SourceArgs, point};
use super::{output, progress};
use crate::logs;
use anyhow::ensure;
use clap::Args;
use netsy_api::log::Mutation;
use netsy_api::mvccpb::KeyValue;
use netsy_api::printable;
use netsy_backup::{Point, Range, Timeline, utc};
use netsy_undo::{KeyChange, Subject};
use serde_json::json;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::num::NonZeroUsize;

#[derive(Args)]
pub struct HistoryArgs {
    /// The key, exactly as stored, or a Kubernetes object like deployment/web.
    #[arg(value_name = "KEY", required_unless_present_any = ["prefix", "namespace", "deleted"], conflicts_with = "prefix")]
    name: Option<OsString>,
    /// List the changes of all keys that start with this.
    #[arg(long, conflicts_with = "namespace")]
    prefix: Option<OsString>,
    #[command(flatten)]
    subject: SubjectArgs,
    /// List the deletions, each with its writer, its size and the command that undoes it.
    #[arg(long, conflicts_with_all = ["decoder", "all_fields"])]
    deleted: bool,
    /// List only this many deletions, the latest. That reads only as much history as they need.
    #[arg(long, value_name = "COUNT", requires = "deleted")]
    limit: Option<NonZeroUsize>,
    /// List only the changes after this revision or time, such as 08:50, yesterday or "15m ago".
    #[arg(long, value_name = "POINT", value_parser = point::parse_past)]
    since: Option<Point>,
    /// Print JSON Lines, with whole keys and values in base64.
    #[arg(long, conflicts_with = "decoder")]
    json: bool,
    #[command(flatten)]
    view: ChangeViewArgs,
    #[command(flatten)]
    source: SourceArgs,
}

pub fn run(args: &HistoryArgs) -> anyhow::Result<()> {
    ensure!(
        args.name.as_ref().is_none_or(|name| !name.is_empty()),
        "the key is empty: name one key, or pass --prefix for many"
    );

    let source = args.source.find()?;
    // A closed pipe, as after `head`, counts as success.
    output::unless_closed(progress::run(async |progress| {
        let timeline = source.open(progress).await?;
        let subject = args.subject.resolve_one(&timeline, args.name.as_ref(), args.prefix.as_ref()).await?;
        let commands = source.commands(&timeline, &args.subject.etcd_prefix);
        let (listed, ranges) = if args.deleted {
            list_deletions(args, &timeline, &subject, &commands).await?
        } else {
            list_changes(args, &timeline, &subject, &commands).await?
        };

        if listed == 0 {
            source::warn_of_unmatched(&timeline, Point::Latest, &subject.named_scopes()).await?;
        }
        progress::warn_of_damage(&timeline);
        if let Some(range) = ranges.last() {
            freshness::warn_if_behind(&timeline, range.last);
        }

        let ranges: Vec<_> = ranges.iter().map(ToString::to_string).collect();
        let listed = output::count(listed, if args.deleted { "deletion" } else { "change" });
        let name = subject::name(&subject);
        let ranges = ranges.join(", and from ");
        let since = args.since.map(|since| format!(" after {since}")).unwrap_or_default();
        logs::on_stderr(&format!("{listed} of {name}{since}; the history is complete from {ranges}"));
        Ok(())
    }))
}

/// Returns their number, and the ranges that were read.
async fn list_changes(
    args: &HistoryArgs,
    timeline: &Timeline,
    subject: &Subject,
    commands: &Commands,
) -> anyhow::Result<(usize, Vec<Range>)> {
    // Scripts read one line for each change, so they get only the last command, and on standard error.
    let lists_commands = args.json || io::stdout().is_terminal();
    let mut last_command = None;
    let mut changes = 0;
    let print = |change: &KeyChange<'_>| -> io::Result<()> {
        changes += 1;
        let mut command = change.inverse().and_then(|inverse| commands.inverse(change.key, inverse));
        if !lists_commands && let Some(command) = command.take() {
            last_command = Some((change.row.revision, command));
        }

        let line = if args.json {
            json_line(change, args, command)
        } else {
            let command = command.map(|command| format!("\n    undo: {command}")).unwrap_or_default();
            let has_many_keys = subject.only_key().is_none();
            line(change, args, has_many_keys)? + &command
        };
        progress::clear();
        writeln!(io::stdout(), "{line}")
    };
    let ranges = netsy_undo::changes(timeline, subject, args.since, print).await?;

    if let Some((revision, command)) = last_command {
        progress::clear();
        logs::on_stderr(&format!("to undo the change of revision {revision}: {command}"));
    }
    Ok((changes, ranges))
}

async fn list_deletions(
    args: &HistoryArgs,
    timeline: &Timeline,
    subject: &Subject,
    commands: &Commands,
) -> anyhow::Result<(usize, Vec<Range>)> {
    let limit = args.limit.map(NonZeroUsize::get);
    let (deletions, range) = deleted::find(timeline, subject, args.since, limit).await?;

    progress::clear();
    for deletion in &deletions {
        writeln!(io::stdout(), "{}", deleted::entry(deletion, &subject.layout, commands, args.json))?;
    }
    Ok((deletions.len(), vec![range]))
}

/// The key after the change. A delete has version 0.
fn key_value(change: &KeyChange<'_>) -> KeyValue {
    let kv = KeyValue { key: change.key.to_vec().into(), mod_revision: change.row.revision.0, ..KeyValue::default() };
    let Mutation::Put { value, create_revision, version, lease, .. } = &change.row.mutation else { return kv };
    KeyValue { value: value.clone(), create_revision: create_revision.0, version: *version, lease: lease.0, ..kv }
}

fn json_line(change: &KeyChange<'_>, args: &HistoryArgs, command: Option<String>) -> String {
    let kv = key_value(change);
    let mut object = json!({
        "revision": kv.mod_revision,
        "time": utc(change.row.time),
        "type": if kv.version > 0 { "PUT" } else { "DELETE" },
        "kv": args.view.json(&kv),
        "command": command,
    });
    if let Some(lease) = change.ended_lease {
        object["ended_lease"] = lease.0.into();
    }
    if let Some((kind, name)) = output::writer(change.writer) {
        object["writer"] = name.into();
        object["writer_kind"] = kind.into();
    }
    printable::line(&object.to_string()).into_owned()
}

fn line(change: &KeyChange<'_>, args: &HistoryArgs, has_many_keys: bool) -> io::Result<String> {
    let key = change.key;
    let revision = change.row.revision.0;
    let time = utc(change.row.time);
    let kv = key_value(change);
    let is_put = kv.version > 0;
    let ended_lease = change.ended_lease.map(|lease| lease.0);

    let name = if has_many_keys { format!("  {}", output::text(key)) } else { String::new() };
    let cause = output::cause(change.writer, ended_lease).map(|cause| format!("  {cause}")).unwrap_or_default();
    if !is_put {
        return Ok(format!("{revision:>8}  {time}  delete{name}{cause}"));
    }

    let is_comparable = change.previous.is_some() || kv.version == 1;
    let manager = if is_comparable { netsy_undo::manager(change.previous.as_deref(), &kv.value) } else { None };
    let summary = args.view.summary(key, &kv.value, kv.lease, manager);
    let details = args.view.details(key, change.previous.as_deref(), Some(&kv.value[..]))?;
    Ok(format!("{revision:>8}  {time}  put   {name}{cause}  {summary}{details}"))
}
