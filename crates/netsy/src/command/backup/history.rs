//! `netsy history`.

use super::source::{self, SourceArgs};
use super::value_view::ViewArgs;
use super::{freshness, output, point, progress};
use crate::logs;
use anyhow::ensure;
use clap::Args;
use netsy_api::log::Mutation;
use netsy_api::mvccpb::KeyValue;
use netsy_api::printable;
use netsy_backup::undo::{self, KeyChange, Scope};
use netsy_backup::{Point, utc};
use serde_json::json;
use std::ffi::OsString;
use std::io::{self, Write};

#[derive(Args)]
pub struct HistoryArgs {
    /// The key, exactly as stored.
    #[arg(value_name = "KEY", required_unless_present = "prefix", conflicts_with = "prefix")]
    name: Option<OsString>,
    /// List the changes of all keys that start with this.
    #[arg(long)]
    prefix: Option<OsString>,
    /// List only the changes after this revision or time, such as 08:50, yesterday or "15m ago".
    #[arg(long, value_name = "POINT", value_parser = point::parse_past)]
    since: Option<Point>,
    /// Print JSON Lines, with whole keys and values in base64.
    #[arg(long, conflicts_with = "decoder")]
    json: bool,
    #[command(flatten)]
    view: ViewArgs,
    #[command(flatten)]
    source: SourceArgs,
}

pub fn run(args: &HistoryArgs) -> anyhow::Result<()> {
    let bytes = args.name.as_deref().or(args.prefix.as_deref()).unwrap_or_default().as_encoded_bytes().to_vec();
    ensure!(args.prefix.is_some() || !bytes.is_empty(), "the key is empty: name one key, or pass --prefix for many");
    let name = output::text(&bytes);
    let (name, scope) = if args.prefix.is_some() {
        (format!("the prefix {name}"), Scope::Prefix(bytes))
    } else {
        (name, Scope::Key(bytes))
    };
    let source = args.source.find()?;
    output::unless_closed(progress::run(async |progress| {
        let (timeline, mut changes) = (source.open(progress).await?, 0);
        let print = |change: &KeyChange<'_>| -> io::Result<()> {
            changes += 1;
            let line = line(change, args)?;
            progress::clear();
            writeln!(io::stdout(), "{line}")
        };
        let ranges = undo::changes(&timeline, &scope, args.since, print).await?;
        if changes == 0 {
            source::warn_of_unmatched(&timeline, Point::Latest, std::slice::from_ref(&scope)).await?;
        }
        progress::warn_of_damage(&timeline);
        if let Some(range) = ranges.last() {
            freshness::warn_if_behind(&timeline, range.last);
        }
        let ranges: Vec<_> = ranges.iter().map(ToString::to_string).collect();
        let (changes, ranges) = (output::count(changes, "change"), ranges.join(", and from "));
        let since = args.since.map(|since| format!(" after {since}")).unwrap_or_default();
        logs::on_stderr(&format!("{changes} of {name}{since}; the history is complete from {ranges}"));
        Ok(())
    }))
}

fn line(change: &KeyChange<'_>, args: &HistoryArgs) -> io::Result<String> {
    let (key, revision, time) = (change.key, change.row.revision.0, utc(change.row.time));
    let mut kv = KeyValue { key: key.to_vec().into(), mod_revision: revision, ..KeyValue::default() };
    if let Mutation::Put { value, create_revision, version, lease, .. } = &change.row.mutation {
        kv = KeyValue {
            value: value.clone(),
            create_revision: create_revision.0,
            version: *version,
            lease: lease.0,
            ..kv
        };
    }
    let (is_put, ended_lease) = (kv.version > 0, change.ended_lease.map(|lease| lease.0));
    if args.json {
        let kind = if is_put { "PUT" } else { "DELETE" };
        let mut object = json!({ "revision": revision, "time": time, "type": kind, "kv": output::json(&kv) });
        if let Some(lease) = ended_lease {
            object["ended_lease"] = lease.into();
        }
        if let Some((kind, name)) = output::writer(change.writer) {
            object["writer"] = name.into();
            object["writer_kind"] = kind.into();
        }
        return Ok(printable::line(&object.to_string()).into_owned());
    }
    let name = if args.prefix.is_some() { format!("  {}", output::text(key)) } else { String::new() };
    let cause = output::cause(change.writer, ended_lease).map(|cause| format!("  {cause}")).unwrap_or_default();
    if !is_put {
        return Ok(format!("{revision:>8}  {time}  delete{name}{cause}"));
    }
    let summary = args.view.summary(key, &kv.value, kv.lease);
    let details = args.view.details(key, change.previous.as_deref(), Some(&kv.value[..]))?;
    Ok(format!("{revision:>8}  {time}  put   {name}{cause}  {summary}{details}"))
}
