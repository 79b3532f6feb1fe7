//! `netsy verify`.

use super::freshness;
use crate::command::output::count;
use crate::command::progress;
use crate::command::source::location::{self, Location};
use crate::command::terminal::say;
use crate::logs;
use anyhow::{bail, ensure};
use clap::Args;
use netsy_backup::{Error, Gap};
use netsy_bucket::control::placeholder::ClusterObject;
use netsy_bucket::encryption::KeyObject;
use netsy_bucket::read::ReadError;
use netsy_bucket::verify::keyless;
use netsy_objects::layout;

#[derive(Args)]
pub struct VerifyArgs {
    /// The bucket or backup, by URL, directory or cluster file.
    url: String,
}

pub fn run(args: &VerifyArgs) -> anyhow::Result<()> {
    let location = location::parse(&args.url)?;
    let replayed = progress::run(async |progress| {
        let timeline = location.open_timeline(progress).await?;
        Ok((netsy_backup::verify(&timeline).await?, timeline))
    });
    let (verified, timeline) = match replayed {
        // An encrypted bucket can still pass, on its checksums alone. Any other bucket fails with `error`.
        Err(error) if location.keys.is_empty() && is_refusal(&error) => return verify_without_keys(&location, error),
        replayed => replayed?,
    };

    let name = timeline.name();
    let cluster = timeline.cluster_id();
    let mut reached = None;
    for range in &verified.ranges {
        if let Some(gap) = reached.and_then(|reached| Gap::between(reached, range.first.revision)) {
            say(&format!("Missing: {gap}\n"))?;
        }
        reached = reached.max(Some(range.last.revision));
        say(&format!("Restorable: {range}\n"))?;
    }
    let is_latest_restorable = verified.keys.is_some();
    if is_latest_restorable && let Some(range) = verified.ranges.last() {
        say(&freshness::Freshness::of(&timeline, range.last).sentence())?;
    }
    if let Some(moved) = freshness::moved(&timeline) {
        logs::on_stderr(&format!("warning: {moved}"));
    }

    // A data key that is stored intact, but not for these wrapping keys, is no damage.
    let is_unopened = |found: &&ReadError| matches!(found, ReadError::Store(error) if error.origin == netsy_objects::Origin::WrappingKey);
    let (unopened, damage): (Vec<&ReadError>, Vec<&ReadError>) = verified.damage.iter().partition(is_unopened);
    for refusal in &unopened {
        logs::on_stderr(&format!("warning: earlier points were not checked: {refusal}"));
    }
    for damage in &damage {
        logs::on_stderr(&format!("damaged: {damage}"));
    }

    match verified.keys {
        Some(keys) if damage.is_empty() => {
            let state = if unopened.is_empty() { "is intact" } else { "restores only the points above" };
            say(&format!("{name} {state}: cluster {cluster}, {}.\n", count(keys, "key")))
        }
        Some(_) => bail!("{name} is damaged, but its latest state can be restored"),
        None => bail!("{name} is damaged, and its latest state cannot be restored"),
    }
}

/// A missing key is reported like a store that refuses a request.
fn is_refusal(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Error::Read(ReadError::Store(error))) if !error.is_retryable())
}

/// Fails with `refusal` unless the bucket is encrypted.
fn verify_without_keys(location: &Location, refusal: anyhow::Error) -> anyhow::Result<()> {
    let (name, damage) = progress::run(async |progress| {
        let bucket = location.open_read_only().await?;
        let ids = KeyObject::list(&*bucket).await.unwrap_or_default();
        if ids.is_empty() {
            return Err(refusal);
        }
        progress.begin("reading checksums");
        let mut damage = keyless::verify(bucket.plain(), &|bytes| progress.add(bytes)).await?;
        // Without it, a partial copy could look whole.
        if ClusterObject::read(&*bucket).await?.is_none() {
            damage.push(ReadError::Missing { key: layout::CLUSTER.to_owned() });
        }
        Ok((bucket.describe(), damage))
    })?;
    for damage in &damage {
        logs::on_stderr(&format!("damaged: {damage}"));
    }
    ensure!(damage.is_empty(), "{name} is damaged");
    say(&format!(
        "{name} has valid checksums, and its latest state lacks no object.\n\
         Its content was not checked, because it is encrypted: set NETSY_ENCRYPTION_KEYS to replay it.\n"
    ))
}
