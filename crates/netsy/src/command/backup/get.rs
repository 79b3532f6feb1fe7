//! `netsy get`.

use super::output::{self, escaped};
use super::source::{self, SourceArgs};
use super::value_view::ViewArgs;
use super::{freshness, point, progress};
use crate::logs;
use anyhow::{bail, ensure};
use clap::Args;
use netsy_api::printable;
use netsy_backup::undo::{self, Scope};
use netsy_backup::{Point, Values};
use std::ffi::OsString;
use std::io::{IsTerminal, Write};

#[derive(Args)]
pub struct GetArgs {
    /// The key, exactly as stored.
    #[arg(value_name = "KEY")]
    name: OsString,
    /// A revision, a time like 08:50 or 2027-01-05T10:00Z, "15m ago", or latest.
    #[arg(long, value_name = "POINT", value_parser = point::parse)]
    at: Point,
    /// Use the bucket's last state if it is not known to be complete up to the requested time.
    #[arg(long)]
    allow_stale: bool,
    #[command(flatten)]
    view: ViewArgs,
    #[command(flatten)]
    source: SourceArgs,
}

pub fn run(args: &GetArgs) -> anyhow::Result<()> {
    let key = args.name.as_encoded_bytes();
    ensure!(!key.is_empty(), "the key is empty: name one key, or use `netsy diff` for many");
    let source = args.source.find()?;
    let (at, version, value) = progress::run(async |progress| {
        let mut timeline = source.open(progress).await?;
        if args.allow_stale {
            timeline.allow_stale();
        }
        let state = timeline.state(args.at, key).await?;
        let Some(version) = state.keys.get(key).copied() else {
            let (point, scope) = (Point::Revision(state.at.revision), Scope::Key(key.to_vec()));
            bail!("{}", source::unmatched(&timeline, point, &[scope]).await?.concat());
        };
        let value = Values::fetch(&timeline, state.at, std::iter::once(&version)).await?.get(&version)?;
        progress::warn_of_damage(&timeline);
        if args.at == Point::Latest {
            freshness::warn_if_behind(&timeline, state.at);
        }
        Ok((state.at, version, value))
    })?;
    let name = output::text(key);
    ensure!(!args.view.hides(key, &value), "{name} is a Kubernetes Secret: pass --show-secrets to print it");
    let (mut value, mut out) = (args.view.decoded(key, &value)?, std::io::stdout().lock());
    // A pipe or a file gets the exact bytes.
    if out.is_terminal() {
        value = legible(&value).into_bytes();
    }
    output::unless_closed(out.write_all(&value).and_then(|()| out.flush()).map_err(Into::into))?;
    logs::on_stderr(&format!("{name} at {at}, written at revision {}", version.mod_revision));
    Ok(())
}

/// Decoded, in lines, and without control characters.
pub fn legible(value: &[u8]) -> String {
    let text = match undo::decode(value) {
        Some(document) => format!("{document:#}").into_bytes(),
        None => value.strip_suffix(b"\n").unwrap_or(value).to_vec(),
    };
    let mut shown = String::new();
    for chunk in text.utf8_chunks() {
        let between_tabs: Vec<_> = chunk.valid().split('\t').map(printable::lines).collect();
        shown += &between_tabs.join("\t");
        shown += &escaped(chunk.invalid());
    }
    shown + "\n"
}
