//! `netsy keys`: the keys that encrypt a bucket.

use super::node_client::NodeArgs;
use super::output::count;
use super::progress;
use super::source::location::{BucketArgs, Location};
use super::terminal::say;
use crate::logs;
use anyhow::{Context, bail, ensure};
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use netsy_api::operator::{SetDataKeyRequest, SetDataKeyResponse};
use netsy_backup::utc;
use netsy_bucket::control::placeholder::ClusterObject;
use netsy_bucket::encryption::manage::{self, Others};
use netsy_bucket::encryption::wrapping::{LocalKey, WrappingKey};
use netsy_bucket::encryption::{KeyObject, KeySettings, Keyring};
use netsy_bucket::verify::usage::{self, Usage};
use netsy_objects::layout::KeyId;
use netsy_objects::retry::retried;
use netsy_objects::{Bucket, BucketConfig, Provider};
use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A check of the settings must also work where the bucket is unreachable.
const BUCKET_WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Subcommand)]
pub enum KeysCommand {
    /// Create a key file, for use as the wrapping key file:FILE.
    Generate {
        /// The file to create. It must not exist.
        file: PathBuf,
    },
    /// List the data keys of a bucket or backup, their wrapping keys, and the objects that need them.
    List(BucketArgs),
    /// Encrypt a running cluster's new objects with a new data key.
    Rotate(Box<RotateArgs>),
    /// Wrap the data keys of a bucket or backup with the configured wrapping keys. No data is rewritten.
    Rewrap(Box<RewrapArgs>),
}

#[derive(Args)]
pub struct WrapArgs {
    #[command(flatten)]
    bucket: BucketArgs,
    /// Take access away from the wrapping keys that are not configured here.
    #[arg(long)]
    drop_others: bool,
}

#[derive(Args)]
pub struct RewrapArgs {
    #[command(flatten)]
    wrap: WrapArgs,
    /// Drop the others even if a node has no other wrapping key.
    #[arg(long, requires = "drop_others")]
    force: bool,
    #[command(flatten, next_help_heading = "For a running cluster")]
    node: NodeArgs,
}

#[derive(Args)]
pub struct RotateArgs {
    #[command(flatten)]
    wrap: WrapArgs,
    #[command(flatten)]
    node: NodeArgs,
}

impl WrapArgs {
    fn location(&self) -> anyhow::Result<Location> {
        let location = self.bucket.location()?;
        ensure!(
            !location.keys.is_empty(),
            "no wrapping key is configured: set NETSY_ENCRYPTION_KEYS, or pass --config with a file that has \
             storage.encryption_keys"
        );
        Ok(location)
    }

    fn others(&self) -> Others {
        if self.drop_others { Others::Drop } else { Others::Keep }
    }
}

pub fn run(command: &KeysCommand) -> anyhow::Result<()> {
    match command {
        KeysCommand::Generate { file } => generate(file),
        KeysCommand::List(bucket) => list(&bucket.location()?),
        KeysCommand::Rotate(args) => rotate(args),
        KeysCommand::Rewrap(args) => rewrap(args),
    }
}

fn generate(path: &Path) -> anyhow::Result<()> {
    let (key, text) = LocalKey::generate()?;
    ensure!(!path.exists(), "{path:?} exists, and may be the only key to a bucket: choose another name");
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        let path = path.canonicalize()?;
        File::open(path.parent().unwrap_or(&path))?.sync_all().map(|()| path)
    };
    let path = write().with_context(|| format!("cannot create {path:?}"))?;
    say(&format!(
        "Created the wrapping key {}. Configure it as file:{}, and keep a copy away from the bucket: \
         without a wrapping key, the data is lost.\n",
        key.name(),
        path.display()
    ))
}

fn list(location: &Location) -> anyhow::Result<()> {
    let (lines, problems) = progress::run(async |progress| {
        let bucket = location.open_read_only().await?;
        let current = current_key(&*bucket).await?;

        progress.begin("reading headers");
        let mut usage = usage::by_key(&*bucket, &|bytes| progress.add(bytes)).await?;

        let mut keys = vec![];
        let mut ids = KeyObject::list(&*bucket).await?;
        let mut problems = vec![];
        ids.extend(usage.keys().copied().flatten());
        for id in ids.into_iter().collect::<BTreeSet<_>>() {
            match KeyObject::read(&*bucket, id).await {
                Err(error) if !error.is_retryable() => problems.push(error.to_string()),
                read => keys.push(read?.0),
            }
        }
        keys.sort_by_key(|key| key.created_at);

        let mut lines = format!("not encrypted: {}\n", objects(usage.remove(&None)));
        for key in keys {
            let id = key.id;
            let state = if current == CurrentKey::Id(id) { " (current)" } else { "" };
            lines += &format!("data key {id}{state}: {}\n", objects(usage.remove(&Some(id))));
            lines += &format!("  created {}\n", utc(key.created_at));
            lines.extend(key.wrapped_by().iter().map(|name| format!("  wrapped by {name}\n")));
        }
        let missing = usage.into_iter().filter_map(|(id, usage)| Some((id?, usage)));
        lines.extend(missing.map(|(id, usage)| format!("data key {id} (MISSING): {}\n", objects(Some(usage)))));
        Ok((lines, problems))
    })?;

    say(&lines)?;
    ensure!(problems.is_empty(), problems.join("; "));
    Ok(())
}

fn objects(usage: Option<Usage>) -> String {
    usage.map_or("no objects".to_owned(), |usage| {
        format!("{}, {}", count(usage.objects, "object"), ByteSize(usage.bytes))
    })
}

/// The data key with which a bucket's cluster encrypts new objects.
#[derive(PartialEq)]
enum CurrentKey {
    Id(KeyId),
    Unencrypted,
    /// The bucket is a backup or an unfinished restore.
    NoCluster,
}

async fn current_key(bucket: &dyn Bucket) -> anyhow::Result<CurrentKey> {
    match ClusterObject::read(bucket).await? {
        Some((ClusterObject::Manifest(manifest), _)) => {
            Ok(manifest.encryption().map_or(CurrentKey::Unencrypted, |state| CurrentKey::Id(state.key)))
        }
        Some((ClusterObject::Placeholder(_), _)) => Ok(CurrentKey::NoCluster),
        None => bail!("{} holds no netsy cluster or backup: check the bucket and the key prefix", bucket.describe()),
    }
}

fn rotate(args: &RotateArgs) -> anyhow::Result<()> {
    let location = args.wrap.location()?;
    let key = progress::run(async |progress| {
        let bucket = location.open_in_use().await?;
        let previous = match current_key(&*bucket).await? {
            CurrentKey::Id(id) => Some(id),
            CurrentKey::NoCluster => {
                bail!("{} is a backup or an unfinished restore: name the running cluster's bucket", bucket.describe())
            }
            CurrentKey::Unencrypted => bail!(
                "the cluster in {} does not encrypt, so it has no data key to rotate: restart every node with the same wrapping key",
                bucket.describe()
            ),
        };
        // Leaves no unused key behind if the cluster is unreachable.
        drop(args.node.connect().await?);

        progress.begin("rotating");
        let key =
            retried(&*bucket, || manage::create(bucket.plain(), &location.keys, previous, args.wrap.others())).await?;
        let request = SetDataKeyRequest { key_id: key.id.to_string() };
        args.node.call_async::<SetDataKeyResponse>("SetDataKey", &request).await?;
        Ok(key)
    })?;

    say(&format!(
        "New objects are encrypted with data key {}, wrapped by {}.\n\
         After one more snapshot, objects under earlier keys will leave the bucket after snapshot.retention; \
         `netsy keys list` shows what remains.\n",
        key.id,
        key.wrapped_by().join(" and ")
    ))
}

fn rewrap(RewrapArgs { wrap: args, force, node }: &RewrapArgs) -> anyhow::Result<()> {
    let location = args.location()?;
    progress::run(async |progress| {
        let bucket = location.open_in_use().await?;
        let ids = manage::list_with_replaced(&*bucket).await?;
        ensure!(
            !ids.is_empty(),
            "{} has no data key: check the bucket, or give every node a wrapping key",
            bucket.describe()
        );

        if args.drop_others
            && !force
            && let Err(error) = manage::check_nodes_keep_access(&*bucket, &location.keys).await
        {
            bail!(
                "nothing was changed, because --drop-others may lock a node out: {}. Restart the nodes with a key that \
                 stays, configure their key here too, or pass --force",
                error.reason
            );
        }

        // One key that cannot be opened must not keep the others from being rewrapped.
        let mut problems = vec![];
        for (prefix, id) in ids {
            let in_prefix = if prefix.is_empty() { String::new() } else { format!(" in {}", prefix.escape_debug()) };
            let attempt = || manage::rewrap_below(&*bucket, &prefix, &location.keys, id, args.others());
            match retried(&*bucket, attempt).await {
                Ok(done) => {
                    progress::clear();
                    let wrapping_keys = done.object.wrapped_by().join(" and ");
                    say(&format!("Data key {id}{in_prefix} is wrapped by {wrapping_keys}.\n"))?;
                    if !done.dropped.is_empty() {
                        let dropped = done.dropped.join(" and ");
                        say(&format!("It no longer opens with {dropped}: no node or backup job may rely on that.\n"))?;
                    }
                    for refusal in done.not_renewed {
                        logs::on_stderr(&format!("warning: kept an earlier wrapping, because of {}", refusal.reason));
                    }
                }
                Err(error) => problems.push(format!("cannot rewrap data key {id}{in_prefix}: {}", error.reason)),
            }
        }

        ensure!(problems.is_empty(), problems.join("; "));
        // Makes the nodes read the new wrappings. If that request fails, waits for their next periodic check.
        super::key_reload::await_nodes(&*bucket, node, progress).await
    })
}

/// Fails unless each of a node's wrapping keys works. Must not be called within a runtime.
pub fn check(storage: &BucketConfig, settings: &KeySettings) -> anyhow::Result<()> {
    if settings.is_empty() {
        return Ok(());
    }
    progress::run(async |progress| {
        progress.begin("checking the wrapping keys");
        let stored = StoredKey::find(storage).await;
        for alone in settings.each() {
            if let Err(error) = alone.check().await {
                // A key service may let a node only unwrap, which takes a stored key to show.
                let is_file = alone.wrapping_keys.iter().any(|key| key.name().starts_with("file:"));
                ensure!(!is_file && !error.is_retryable() && stored.is_some(), error.reason);
            }
            if let Some(stored) = &stored {
                stored.open_with(alone).await?;
            }
        }
        Ok(())
    })
}

/// A cluster's current data key. A replaced wrapping key passes every other test.
pub(super) struct StoredKey {
    bucket: Arc<dyn Bucket>,
    id: KeyId,
}

impl StoredKey {
    /// `None` without an encrypted cluster, or with a warning if the bucket cannot be read.
    pub(super) async fn find(storage: &BucketConfig) -> Option<Self> {
        if storage.provider == Provider::File && !storage.path.join(&storage.key_prefix).exists() {
            return None;
        }
        let problem = match tokio::time::timeout(BUCKET_WAIT_MAX, Self::read(storage)).await {
            Ok(Ok(found)) => return found,
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => format!("no response within {BUCKET_WAIT_MAX:?}"),
        };
        progress::clear();
        logs::on_stderr(&format!(
            "warning: no stored data key was tested, because the bucket cannot be read: {problem}"
        ));
        None
    }

    async fn read(storage: &BucketConfig) -> anyhow::Result<Option<Self>> {
        let bucket = netsy_objects::open_read_only(storage).await?;
        let Some((ClusterObject::Manifest(manifest), _)) = ClusterObject::read(&*bucket).await? else {
            return Ok(None);
        };
        Ok(manifest.encryption().map(|state| Self { bucket, id: state.key }))
    }

    pub(super) async fn open_with(&self, settings: KeySettings) -> anyhow::Result<()> {
        let keyring = Keyring::new(settings, self.bucket.clone());
        let Err(error) = keyring.key(self.id).await else { return Ok(()) };
        bail!(
            "the cluster's data key was not unwrapped: {}. Put back the original wrapping key, or run `netsy keys rewrap` \
             for a new one",
            error.reason
        )
    }
}
