//! `netsy verify`.

use super::output::count;
use super::{freshness, location, progress};
use crate::command::node_client::say;
use crate::logs;
use anyhow::bail;
use clap::Args;

#[derive(Args)]
pub struct VerifyArgs {
    /// The bucket or backup, by URL, directory or cluster file.
    url: String,
}

pub fn run(args: &VerifyArgs) -> anyhow::Result<()> {
    let storage = location::parse(&args.url)?;
    let (verified, timeline) = progress::run(async |progress| {
        let timeline = location::open_timeline(&storage, progress).await?;
        Ok((netsy_backup::verify(&timeline).await?, timeline))
    })?;
    let (name, cluster) = (timeline.name(), timeline.cluster_id());
    for range in &verified.ranges {
        say(&format!("Restorable: {range}\n"))?;
    }
    if let (Some(range), Some(_)) = (verified.ranges.last(), verified.keys) {
        say(&freshness::sentence(timeline.complete_until(range.last)))?;
    }
    for damage in &verified.damage {
        logs::on_stderr(&format!("damaged: {damage}"));
    }
    match verified.keys {
        Some(keys) if verified.damage.is_empty() => {
            say(&format!("{name} is intact: cluster {cluster}, {}.\n", count(keys, "key")))
        }
        Some(_) => bail!("{name} is damaged, but its latest state can be restored"),
        None => bail!("{name} is damaged, and its latest state cannot be restored"),
    }
}
