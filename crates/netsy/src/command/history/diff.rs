//! `netsy diff`.

use super::value_view::ChangeViewArgs;
use crate::command::backup::freshness;
use crate::command::source::subject::SubjectArgs;
use crate::command::source::{self, SourceArgs, point};
use crate::command::{output, progress};
use crate::logs;
use clap::Args;
use netsy_api::mvccpb::KeyValue;
use netsy_backup::{Change, Point, Values, Version};
use netsy_undo::Comparison;
use serde_json::json;
use std::ffi::OsString;
use std::io::{self, Write};

#[derive(Args)]
pub struct DiffArgs {
    /// A revision, a time like 08:50 or 2027-01-05T10:00Z, "15m ago", or latest.
    #[arg(value_name = "FROM", value_parser = point::parse)]
    first: Point,
    /// Another point.
    #[arg(value_name = "TO", value_parser = point::parse)]
    second: Point,
    /// Compare only this key, or a Kubernetes object like deployment/web.
    #[arg(value_name = "KEY", conflicts_with = "prefix")]
    name: Option<OsString>,
    /// Compare only keys that start with this.
    #[arg(long, conflicts_with = "namespace")]
    prefix: Option<OsString>,
    #[command(flatten)]
    subject: SubjectArgs,
    /// Print JSON Lines, with whole keys and values in base64.
    #[arg(long, conflicts_with = "decoder")]
    json: bool,
    /// Use the bucket's last state if it is not known to be complete up to the requested time, or if its
    /// cluster has moved to another bucket.
    #[arg(long)]
    allow_stale: bool,
    #[command(flatten)]
    view: ChangeViewArgs,
    #[command(flatten)]
    source: SourceArgs,
}

pub fn run(args: &DiffArgs) -> anyhow::Result<()> {
    let source = args.source.find()?;
    let (diff, values) = progress::run(async |progress| {
        let mut timeline = source.open(progress).await?;
        if args.allow_stale {
            timeline.allow_stale();
        }
        let points = [args.first, args.second];
        // Refuses only `latest`, and only in a bucket that its cluster has left, unless stale states are allowed.
        points.iter().try_for_each(|point| timeline.require_current(*point))?;

        let subject = args.subject.resolve_one(&timeline, args.name.as_ref(), args.prefix.as_ref()).await?;
        let outer = subject.outer_scopes();
        let Comparison { diff, values, has_keys } =
            netsy_undo::compare(&timeline, points, outer.common_prefix(), &|key| subject.contains(key)).await?;
        let matches_nothing = diff.changes.is_empty() && !has_keys;
        if matches_nothing && !outer.common_prefix().is_empty() {
            source::warn_of_unmatched(&timeline, Point::Revision(diff.to.revision), &subject.named_scopes()).await?;
        }
        progress::warn_of_damage(&timeline);
        for (point, reached) in [(args.first, diff.from), (args.second, diff.to)] {
            if point == Point::Latest {
                freshness::warn_if_behind(&timeline, reached);
            }
        }
        Ok((diff, values))
    })?;
    let mut out = io::BufWriter::new(io::stdout().lock());
    let printed = diff.changes.iter().try_for_each(|change| writeln!(out, "{}", line(change, &values, args)?));
    output::unless_closed(printed.and_then(|()| out.flush()).map_err(Into::into))?;
    logs::on_stderr(&format!("{} changed from {} to {}", output::count(diff.changes.len(), "key"), diff.from, diff.to));
    Ok(())
}

fn line(change: &Change, [old, new]: &[Values; 2], args: &DiffArgs) -> io::Result<String> {
    let load = |version: &Version, values: &Values| {
        values.get(version).map(|value| KeyValue {
            key: change.key.to_vec().into(),
            create_revision: version.create_revision.0,
            mod_revision: version.mod_revision.0,
            version: version.version,
            value: value.into(),
            lease: version.lease.0,
        })
    };
    let before = change.before.map(|version| load(&version, old)).transpose()?;
    let after = change.after.map(|version| load(&version, new)).transpose()?;

    let (mark, kind) = match (&before, &after) {
        (None, _) => ('+', "added"),
        (_, None) => ('-', "deleted"),
        _ => ('~', "modified"),
    };

    if args.json {
        let [before, after] = [before, after].map(|kv| kv.as_ref().map(|kv| args.view.json(kv)));
        return Ok(
            json!({ "change": kind, "key": output::base64(&change.key), "before": before, "after": after }).to_string()
        );
    }

    let key = &change.key[..];
    let old_value = before.as_ref().map(|kv| &kv.value[..]);
    let new_value = after.as_ref().map(|kv| &kv.value[..]);
    let manager = new_value.and_then(|new_value| netsy_undo::manager(old_value, new_value));
    let summary = |kv: &KeyValue, manager| args.view.summary(key, &kv.value, kv.lease, manager);
    let summaries = [before.as_ref().map(|kv| summary(kv, None)), after.as_ref().map(|kv| summary(kv, manager))];
    let summaries: Vec<String> = summaries.into_iter().flatten().collect();
    let details = args.view.details(key, old_value, new_value)?;
    Ok(format!("{mark} {}  {}{details}", output::text(key), summaries.join(" -> ")))
}
