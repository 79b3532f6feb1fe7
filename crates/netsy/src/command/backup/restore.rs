//! `netsy restore`.

use super::freshness;
use super::freshness::Freshness;
use super::restore_replication::{self, Wanted};
use super::running_source::RunningSource;
use crate::command::cluster_args::{ClusterArgs, NewCluster};
use crate::command::node_client::NodeArgs;
use crate::command::output::count;
use crate::command::progress;
use crate::command::source::location::Location;
use crate::command::source::{location, point};
use crate::command::terminal::say;
use crate::config::ClusterConfig;
use crate::logs;
use anyhow::{Context, bail, ensure};
use bytesize::ByteSize;
use clap::Args;
use netsy_api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use netsy_backup::{
    ClusterSettings, DataDirectory, Point, RestoreOptions, RestoreSource, Restored, Target, Timeline, utc,
};
use netsy_bucket::encryption::{KeyObject, KeySettings};
use netsy_etcd_files::EtcdFile;
use netsy_localdb::LocalDb;
use netsy_node::{ClusterCache, restore_accepts_name};
use netsy_runtime::progress::Progress;
use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

const ENDPOINT_SCHEMES: [&str; 4] = ["http", "https", "unix", "unixs"];
const CLUSTER_ID_HELP: &str = "The new cluster's name, if no file sets cluster_id [default: the source's name]";

#[derive(Args)]
#[command(mut_arg("endpoints", |flag| flag.hide(true).env(None::<&str>)))]
#[command(mut_arg("cluster_id", |flag| flag.help(CLUSTER_ID_HELP)))]
pub struct RestoreArgs {
    /// An etcd snapshot file; the http(s):// URL of a running etcd; a netsy bucket, backup or Go Netsy bucket, by URL,
    /// directory or cluster file; or a stopped node's data directory.
    #[arg(long, value_name = "SOURCE")]
    from: String,
    /// The empty bucket to fill, by URL, directory or cluster file, in place of --config.
    /// Its own credentials and endpoint go in NETSY_TO_AWS_ACCESS_KEY_ID and so on.
    #[arg(long, value_name = "URL")]
    to: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// A revision, a time like 08:50 or 2027-01-05T10:00Z, or "15m ago". Needs a netsy bucket or backup.
    #[arg(long, value_name = "POINT", value_parser = point::parse, default_value = "latest")]
    at: Point,
    /// Raise the revision by this much and compact the history, so that watchers relist. For netsy sources this adds to
    /// the automatic bump.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    bump_revision: Option<u64>,
    /// As in etcdutl; implied by --bump-revision.
    #[arg(long, requires = "bump_revision")]
    mark_compacted: bool,
    /// Accept an etcd database file without a valid SHA-256, such as a copy of member/snap/db.
    #[arg(long)]
    skip_hash_check: bool,
    /// Restore what is readable from a bucket or backup with missing objects. Acknowledged writes are lost.
    #[arg(long)]
    allow_incomplete: bool,
    /// Use the bucket's last state if it is not known to be complete up to the requested time, or if its
    /// cluster has moved to another bucket.
    #[arg(long)]
    allow_stale: bool,
    /// Write the target unencrypted, although the source is encrypted or wrapping keys are configured.
    #[arg(long)]
    decrypt: bool,
    /// Leave authentication off if it was enabled only after --at. Otherwise the latest users and roles are restored.
    #[arg(long)]
    without_auth: bool,
    #[command(flatten, next_help_heading = "For a running etcd")]
    etcd: NodeArgs,
}

enum Origin {
    RunningEtcd(Box<NodeArgs>),
    EtcdFile(File),
    DataDirectory(PathBuf),
    Bucket(Box<Location>),
}

pub fn run(args: RestoreArgs) -> anyhow::Result<()> {
    let NewCluster { loaded, is_named, has_file } = args.cluster.load_target(args.to.as_deref())?;
    let wanted = Wanted::of(&loaded);
    let config = location::prepared(loaded)?;

    let mut origin = origin(&args)?;
    let mut target = Location::new(config.storage.clone(), config.encryption.clone());
    if !has_file && let Some(member) = location::member() {
        // A configured key applies wherever the target is.
        target.keys.add(&member.encryption);
        if args.to.is_some() {
            add_member_settings(&member, &args.from, &mut origin, &mut target);
        }
    }
    if let Origin::Bucket(source) = &mut origin {
        source.keys.add(&target.keys);
    }
    if args.decrypt {
        target.keys = KeySettings::default();
    }

    ensure!(
        !args.skip_hash_check || matches!(origin, Origin::EtcdFile(_)),
        "--skip-hash-check applies only to an etcd database file: leave it out"
    );
    for (flag, is_set) in [
        ("--allow-incomplete", args.allow_incomplete),
        ("--allow-stale", args.allow_stale),
        ("--without-auth", args.without_auth),
    ] {
        ensure!(
            !is_set || matches!(origin, Origin::Bucket(_)),
            "{flag} applies only to a bucket or backup: leave it out"
        );
    }

    let settings = ClusterSettings {
        cluster_id: config.cluster_id.clone(),
        quorum: config.quorum,
        copies_min: config.copies_min as u32,
    };
    let options = RestoreOptions { point: args.at, bump_revision: args.bump_revision };
    let (restored, target, when, cluster_id) = progress::run(async |progress| {
        let running = match &origin {
            Origin::RunningEtcd(node) => RunningSource::read(node).await?,
            _ => RunningSource::default(),
        };

        if target.keys.is_empty() && !args.decrypt {
            check_plaintext_is_intended(&origin, &running).await?;
        }

        let bucket = target.open_existing().await?;
        let target_keys = &target.keys;
        let name = bucket.describe();
        let target = Target::open(bucket, settings).await?;
        let source = open(origin, &args, progress).await?;
        source.check_point(args.at)?;

        let target = if is_named { target } else { target.named_after(&source) };
        let target = if args.without_auth { target.allowing_no_auth() } else { target };
        let inherited = source.replication().or(running.replication);
        let replication = wanted.inheriting(inherited);
        let target = target.with_replication(replication);
        let cluster_id = target.cluster_id().to_owned();

        let restored = target.restore(&source, options, progress).await?;
        warn_if_renamed(&source, &cluster_id);

        let mut when = format!("That revision is from {}.\n", utc(restored.source.time));
        match &source {
            RestoreSource::Bucket(timeline) => {
                warn_of_source(timeline, &args, &restored);
                if args.at == Point::Latest {
                    when += &Freshness::of(timeline, restored.source).sentence();
                }
            }
            RestoreSource::Etcd(_) => when = "An etcd snapshot does not record its time.\n".to_owned(),
            _ => {}
        }
        if let Some(later) = restored.auth_from {
            when += &format!("Authentication was enabled later, so it has the users and roles of {later}.\n");
        }
        when += &restore_replication::sentence(replication, inherited);
        let wrapping_keys: Vec<_> = target_keys.wrapping_keys.iter().map(|key| key.name()).collect();
        if !wrapping_keys.is_empty() {
            when += &format!("It is encrypted: the nodes need the wrapping key {}.\n", wrapping_keys.join(" or "));
        }

        Ok((restored, name, when, cluster_id))
    })?;

    for warning in warnings(&restored, config.db_bytes_max) {
        logs::on_stderr(&format!("warning: {warning}"));
    }

    let keys = count(restored.keys, "key");
    let leases = count(restored.leases, "lease");
    let Restored { source, revision, .. } = restored;
    let outcome = if revision == source.revision {
        "Revisions and history are unchanged".to_owned()
    } else {
        format!("The new revision is {revision} and the history is compacted, so watchers will relist")
    };
    say(&format!(
        "Restored {keys} and {leases}, as of revision {}, into {target}.\n{when}{outcome}.\n\
         Start the nodes of cluster {cluster_id} with empty data directories.\n\
         In etcd mode, each member's --initial-cluster must list all members.\n",
        source.revision
    ))
}

/// A restore into the bucket of the node in this environment reaches that bucket as the node does.
fn add_member_settings(member: &ClusterConfig, from: &str, origin: &mut Origin, target: &mut Location) {
    if !target.is_in_bucket_of(member) {
        return;
    }
    target.add_settings_of(member);

    let has_own_file = location::local_path(from).is_some_and(Path::is_file);
    if let Origin::Bucket(source) = origin
        && !has_own_file
        && source.is_in_bucket_of(member)
    {
        source.add_settings_of(member);
    }
}

fn warn_if_renamed(source: &RestoreSource, cluster_id: &str) {
    if let Some(earlier) = source.cluster_id().filter(|earlier| !restore_accepts_name(cluster_id, earlier)) {
        progress::clear();
        logs::on_stderr(&format!(
            "warning: the source's cluster is named {earlier}, and the restored one {cluster_id}: its nodes need that name \
             as cluster_id or --initial-cluster-token"
        ));
    }
}

/// For a target without a wrapping key. The point does not matter: a cluster that encrypts protects its past too.
async fn check_plaintext_is_intended(origin: &Origin, running: &RunningSource) -> anyhow::Result<()> {
    let cause = match origin {
        Origin::Bucket(source) if !source.keys.is_empty() => "the source has a wrapping key",
        Origin::Bucket(source) if has_data_keys(source).await? => "the source is encrypted",
        Origin::DataDirectory(path) if encrypts(path) => "the source's cluster encrypts",
        Origin::RunningEtcd(_) if running.encrypts => "the source's cluster encrypts",
        _ => return Ok(()),
    };
    bail!(
        "{cause}, and the target has no wrapping key: set NETSY_ENCRYPTION_KEYS or the target's storage.encryption_keys, \
         or pass --decrypt"
    )
}

async fn has_data_keys(source: &Location) -> anyhow::Result<bool> {
    Ok(!KeyObject::list(&*source.open_read_only().await?).await?.is_empty())
}

fn encrypts(data_directory: &Path) -> bool {
    ClusterCache::read(data_directory).is_some_and(|cache| cache.manifest.encryption().is_some())
}

fn warn_of_source(timeline: &Timeline, args: &RestoreArgs, restored: &Restored) {
    progress::warn_of_damage(timeline);
    if let Some(shortfall) = timeline.shortfall() {
        logs::on_stderr(&format!("warning: {} is incomplete: {shortfall}", timeline.name()));
    } else if args.at == Point::Latest {
        freshness::warn_if_behind(timeline, restored.source);
    }
}

pub fn warnings(restored: &Restored, db_bytes_max: u64) -> Vec<String> {
    let detached = (restored.detached_keys > 0).then(|| {
        format!(
            "the source lacks the lease of {}; without one they do not expire",
            count(restored.detached_keys, "key")
        )
    });
    let too_large = (restored.bytes >= db_bytes_max).then(|| {
        let bytes = ByteSize(restored.bytes);
        let quota = ByteSize(db_bytes_max);
        format!("the data has {bytes} and limits.db_bytes_max is {quota}: raise it, or the cluster will refuse writes")
    });
    detached.into_iter().chain(too_large).collect()
}

fn origin(args: &RestoreArgs) -> anyhow::Result<Origin> {
    let from = &args.from;
    let etcd = args.etcd.with_endpoints(from).context("--endpoints is not used here: pass etcd's URL as --from")?;

    let scheme = from.split_once("://").map(|(scheme, _)| scheme.to_ascii_lowercase());
    if scheme.is_some_and(|scheme| ENDPOINT_SCHEMES.contains(&scheme.as_str())) {
        ensure!(!from.contains('@'), "the URL in --from has a user name: pass --user instead");
        ensure!(args.at == Point::Latest, "only a netsy bucket or backup has earlier points: leave out --at");
        return Ok(Origin::RunningEtcd(Box::new(etcd)));
    }

    if let Some(path) = location::local_path(from) {
        let remedy =
            || format!("--from {from:?}: name an existing file or directory, a bucket's URL, or http://HOST:PORT");
        let metadata = path.metadata().with_context(remedy)?;
        ensure!(
            metadata.is_file() || metadata.is_dir(),
            "--from {from:?} is a pipe or device: save it to a file first"
        );

        if metadata.is_file() && !is_cluster_file(path).with_context(remedy)? {
            return Ok(Origin::EtcdFile(File::open(path).with_context(remedy)?));
        }
        if metadata.is_dir() && LocalDb::is_in(path) {
            return Ok(Origin::DataDirectory(path.to_owned()));
        }
        if path.join("member/snap/db").exists() {
            bail!(
                "{from} is etcd's data directory, whose database may lack the last writes: start that etcd, and pass \
                 its URL or a file from `etcdctl snapshot save` as --from; or start `netsy etcd` on it, which imports it"
            );
        }
    }

    Ok(Origin::Bucket(Box::new(location::parse(from)?)))
}

/// JSONC starts with a brace or a comment, and a bbolt file with zeros.
fn is_cluster_file(path: &Path) -> std::io::Result<bool> {
    let mut start = vec![];
    File::open(path)?.take(1024).read_to_end(&mut start)?;
    Ok(crate::input::trim(&String::from_utf8_lossy(&start)).starts_with(['{', '/']))
}

async fn open(origin: Origin, args: &RestoreArgs, progress: &Progress) -> anyhow::Result<RestoreSource> {
    let file = match origin {
        Origin::Bucket(location) => return open_bucket(&location, args, progress).await,
        Origin::DataDirectory(path) => {
            let replication = ClusterCache::read(&path).map(|cache| cache.manifest.replication());
            return Ok(RestoreSource::DataDirectory(DataDirectory::open(&path, replication)?));
        }
        Origin::EtcdFile(file) => file,
        Origin::RunningEtcd(etcd) => download(&etcd, progress).await?,
    };
    Ok(RestoreSource::Etcd(if args.skip_hash_check {
        EtcdFile::open(file, &args.from, true, progress)?
    } else {
        EtcdFile::open_for_restore(file, &args.from, progress)?
    }))
}

async fn open_bucket(location: &Location, args: &RestoreArgs, progress: &Progress) -> anyhow::Result<RestoreSource> {
    let bucket = location.open_read_only().await?;
    let mut source = if args.allow_incomplete {
        RestoreSource::in_incomplete_bucket(bucket, progress).await?
    } else {
        RestoreSource::in_bucket(bucket, progress).await?
    };
    if let RestoreSource::Bucket(timeline) = &mut source {
        if !args.allow_incomplete && args.at == Point::Latest {
            timeline.require_known_end()?;
        }
        if args.allow_stale {
            timeline.allow_stale();
        }
        timeline.require_current(args.at)?;
    }
    Ok(source)
}

/// Saves etcd's snapshot in an unnamed file, because a bbolt file cannot be read front to back.
async fn download(etcd: &NodeArgs, progress: &Progress) -> anyhow::Result<File> {
    let no_space =
        || format!("{}: set TMPDIR to a directory with free space for the snapshot", std::env::temp_dir().display());
    let member = etcd.connect().await?;
    let mut file = tempfile::tempfile().with_context(no_space)?;
    progress.begin("downloading the snapshot");
    let save = |response: SnapshotResponse| {
        progress.add(response.blob.len());
        file.write_all(&response.blob).with_context(no_space)
    };
    let saved = member.stream("/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest::default(), save).await;
    saved.with_context(|| format!("snapshot of {}", member.endpoint))?;
    Ok(file)
}
