//! `netsy backup`.

use super::freshness::{Freshness, Tolerance};
use super::{follow, freshness};
use crate::command::output::count;
use crate::command::progress;
use crate::command::source::location::{self, BucketArgs, Location};
use crate::command::terminal::say;
use crate::config::values::{self, ValueError};
use crate::{input, logs};
use anyhow::{anyhow, ensure};
use bytesize::ByteSize;
use clap::Args;
use netsy_backup::{BackedUp, Copied, Retention, Timeline, Verification, utc};
use netsy_bucket::encryption::KeyedBucket;
use netsy_objects::probe::ProbeFailed;
use netsy_runtime::progress::Progress;
use std::net::SocketAddr;
use std::time::Duration;

#[derive(Args)]
pub struct BackupArgs {
    /// An empty prefix or an earlier backup of this cluster, by URL, directory or cluster file.
    /// Its own credentials and endpoint go in NETSY_TO_AWS_ACCESS_KEY_ID and so on.
    #[arg(long, value_name = "URL")]
    to: String,
    /// Delete restore points older than this, like 30d, or keep them forever. Stored in the backup for later runs.
    /// A new backup keeps 30d.
    #[arg(long, value_name = "DURATION", value_parser = parse_retention)]
    retention: Option<Retention>,
    /// Read every object of the backup, and copy damaged ones again. Otherwise each run reads the next 64 MiB.
    #[arg(long, conflicts_with = "follow")]
    read_all: bool,
    /// Keep running, and copy new writes within seconds.
    #[arg(long)]
    follow: bool,
    /// Serve the follower's Prometheus metrics at /metrics on this address.
    #[arg(long, value_name = "IP:PORT", requires = "follow")]
    listen_metrics: Option<SocketAddr>,
    /// Fail after copying if the bucket has been unused or behind its cluster for longer than this. Defaults to 15m,
    /// unless the source is itself a backup.
    #[arg(long, value_name = "DURATION", value_parser = values::duration, conflicts_with_all = ["follow", "allow_stale"])]
    stale_after: Option<Duration>,
    /// Succeed even if no cluster uses the bucket, as when it is scaled to zero.
    #[arg(long)]
    allow_stopped: bool,
    /// Succeed even if the bucket is unused or behind its cluster.
    #[arg(long)]
    allow_stale: bool,
    #[command(flatten)]
    source: BucketArgs,
}

impl BackupArgs {
    fn tolerance(&self) -> Tolerance {
        Tolerance { of_unused: self.allow_stopped || self.allow_stale, of_behind: self.allow_stale }
    }
}

#[derive(Debug, thiserror::Error)]
enum RetentionError {
    #[error(transparent)]
    Duration(#[from] ValueError),
    /// Elsewhere 0 turns a limit off.
    #[error("0 would delete every earlier point: write forever, or a duration like 30d")]
    Zero,
}

fn parse_retention(text: &str) -> Result<Retention, RetentionError> {
    if input::trim(text).eq_ignore_ascii_case("forever") {
        return Ok(Retention::Forever);
    }
    match values::duration(text)? {
        Duration::ZERO => Err(RetentionError::Zero),
        duration => Ok(Retention::For(duration)),
    }
}

pub fn run(args: &BackupArgs) -> anyhow::Result<()> {
    let mut source = args.source.location()?;
    let target = location::parse_target(&args.to)?;

    // Wherever a wrapping key is configured, the backup must not be plaintext.
    source.keys.add(&target.keys);
    let has_bucket_flag = matches!(args.source.given_flag(), Some(("--bucket", _)));
    if has_bucket_flag && let Some(member) = location::member() {
        source.keys.add(&member.encryption);
    }

    if args.follow {
        return follow::run(&source, &target, args.retention, args.tolerance(), args.listen_metrics);
    }
    let (backed_up, timeline, target) = progress::run(async |progress| {
        let timeline = source.open_timeline(progress).await?;
        timeline.require_known_end()?;
        let target = open_target(&source, &target, args.retention).await?;
        // `Share` rereads the backup's suspect objects and the next share of the others. `Contents` rereads all.
        let verification = if args.read_all { Verification::Contents } else { Verification::Share };
        let backed_up = netsy_backup::backup(&timeline, target.clone(), args.retention, verification).await?;
        progress::warn_of_damage(&timeline);
        Ok((backed_up, timeline, target.describe()))
    })?;

    let checked = report(&backed_up, &target)
        .and_then(|()| Ok(timeline.require_not_moved()?))
        .and_then(|()| check_freshness(args, &timeline, Freshness::of_backup(&backed_up)));
    // No later run reports the gap, so no other failure may hide it.
    match (backed_up.copied.describe_gap(), checked) {
        (Some(gap), Ok(())) => Err(anyhow!("{target}: {gap}")),
        (Some(gap), Err(error)) => Err(anyhow!("{target}: {gap}. Also: {error:#}")),
        (None, checked) => checked,
    }
}

/// A store that has reached its quota refuses the probe's writes, but can still delete old points.
pub(super) async fn open_target(
    source: &Location,
    target: &Location,
    retention: Option<Retention>,
) -> anyhow::Result<KeyedBucket> {
    let refusal = match target.open_writable().await {
        Err(error) if error.is::<ProbeFailed>() => error,
        opened => return opened,
    };

    let make_room = async {
        let unprobed = netsy_objects::open(&target.storage).await.ok()?.data;
        let source = source.open_timeline(&Progress::default()).await.ok()?;
        netsy_backup::make_room(&source, target.keys.attach(unprobed), retention).await
    };
    let Some(first) = make_room.await else { return Err(refusal) };
    logs::on_stderr(&format!("warning: the target took no write, so the points before {first} were deleted first"));
    target.open_writable().await
}

/// A source that is a backup is as old as its own schedule allows, so only `--stale-after` can limit that.
fn check_freshness(args: &BackupArgs, source: &Timeline, freshness: Freshness) -> anyhow::Result<()> {
    let is_stale = |time| source.age_of(time) > args.stale_after.unwrap_or(freshness::STALE_AFTER);
    let tolerance = args.tolerance();

    let warning = match freshness {
        Freshness::UnusedSince(time) => {
            let unused = freshness::unused(&source.name(), time);
            ensure!(
                tolerance.of_unused || !is_stale(time),
                "{unused}. Back up the bucket that the cluster uses now, or pass --allow-stopped if it is stopped on purpose"
            );
            unused
        }
        Freshness::CompleteUntil(time) if source.is_backup() => {
            let behind = freshness::behind(source, time);
            let exceeds_flag = args.stale_after.is_some() && is_stale(time);
            ensure!(!exceeds_flag, "{behind}. Check the job that writes it, or leave out --stale-after");
            return Ok(());
        }
        Freshness::CompleteUntil(time) if is_stale(time) => {
            // Unless the source `is_renewed`, an old time may only mean that its cluster is idle.
            let behind = freshness::behind(source, time);
            ensure!(
                tolerance.of_behind || !source.is_renewed(),
                "{behind}. Check its nodes and their credentials, or pass --allow-stale if they are stopped on purpose"
            );
            behind
        }
        _ => return Ok(()),
    };

    logs::on_stderr(&format!("warning: {warning}"));
    Ok(())
}

pub(super) fn report(done: &BackedUp, target: &str) -> anyhow::Result<()> {
    warn(&done.copied);
    warn_of_damage(done);
    let objects = count(done.copied.objects, "object");
    let bytes = ByteSize(done.copied.bytes);
    let revision = done.copied.revision;
    let mut lines = format!("Copied {objects} ({bytes}). The backup in {target} reaches revision {revision}.\n");
    if done.end.time.0 > 0 {
        lines += &format!("That revision is from {}.\n", utc(done.end.time));
    }
    lines += &Freshness::of_backup(done).sentence();
    lines += &match done.retention {
        Retention::Forever => "It keeps every point: pass --retention to limit that.\n".to_owned(),
        Retention::For(duration) => format!("It keeps points for {}.\n", values::format_duration(duration)),
    };
    lines.extend(done.expired_before.map(|first| format!("Deleted the points before {first}.\n")));
    say(&lines)
}

fn warn_of_damage(done: &BackedUp) {
    if done.replaced_objects > 0 {
        let objects = count(done.replaced_objects, "damaged object");
        logs::on_stderr(&format!("warning: replaced {objects} of the backup: check the backup's storage"));
    }
    if done.damaged_objects > 0 {
        let objects = count(done.damaged_objects, "damaged object");
        logs::on_stderr(&format!(
            "warning: the backup has {objects} that the source cannot replace. Its latest state does not depend on that: run \
             `netsy verify` for the earlier points"
        ));
    }
}

fn warn(copied: &Copied) {
    if let Some(revision) = copied.skipped_before {
        logs::on_stderr(&format!(
            "warning: the source's log has a gap, so the backup starts at revision {revision}: `netsy verify` lists the \
             earlier points"
        ));
    }
    if let Some(revision) = copied.plaintext_before {
        logs::on_stderr(&format!(
            "warning: the source is not encrypted before revision {revision}, so those points were not copied"
        ));
    }
    if copied.repaired {
        logs::on_stderr(&format!("warning: {}", Copied::REPAIRED_WARNING));
    }
}
