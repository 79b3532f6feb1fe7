//! `netsy backup`.

use super::location::{self, BucketArgs};
use super::output::{count, size};
use super::progress;
use crate::command::node_client::say;
use crate::logs;
use clap::Args;

#[derive(Args)]
pub struct BackupArgs {
    /// An empty prefix or an earlier backup of this cluster, by URL, directory or cluster file.
    #[arg(long, value_name = "URL")]
    to: String,
    #[command(flatten)]
    source: BucketArgs,
}

pub fn run(args: &BackupArgs) -> anyhow::Result<()> {
    let (source, target) = (args.source.storage()?, location::parse(&args.to)?);
    let (copied, target) = progress::run(async |progress| {
        let timeline = location::open_timeline(&source, progress).await?;
        let target = location::open_writable(&target).await?;
        let copied = netsy_backup::backup(&timeline, target.clone()).await?;
        progress::warn_of_damage(&timeline);
        Ok((copied, target.describe()))
    })?;
    if let Some(revision) = copied.gap_after {
        logs::on_stderr(&format!(
            "warning: the bucket no longer has the log after revision {revision}, so the backup continues from a \
             snapshot and lacks the points in between: back up more often than snapshot.retention"
        ));
    }
    if let Some(revision) = copied.skipped_before {
        logs::on_stderr(&format!(
            "warning: the source's log has a gap, so the backup starts at revision {revision}: `netsy verify` lists the \
             earlier points"
        ));
    }
    if copied.repaired {
        logs::on_stderr(
            "warning: the backup had lost objects, and its latest state was copied again: check it for lifecycle rules, \
             and run `netsy verify` for the earlier points",
        );
    }
    let (objects, bytes) = (count(copied.objects, "object"), size(copied.bytes));
    say(&format!("Copied {objects} ({bytes}). The backup in {target} reaches revision {}.\n", copied.revision))
}
