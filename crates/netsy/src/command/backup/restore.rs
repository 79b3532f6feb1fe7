//! `netsy restore`.

use super::restore_origin::Origin;
use super::{freshness, restore_plan};
use crate::command::cluster_args::{ClusterArgs, NewCluster};
use crate::command::node_client::NodeArgs;
use crate::command::output::count;
use crate::command::progress;
use crate::command::source::location::Location;
use crate::command::source::{location, point};
use crate::command::terminal::say;
use crate::config::ClusterConfig;
use crate::logs;
use anyhow::Context;
use bytesize::ByteSize;
use clap::Args;
use netsy_backup::contract::{Flags, TargetFacts};
use netsy_backup::{Moment, Point, Prepared, RestoreSource, Restored, Target};
use netsy_bucket::control::replication::Replication;
use netsy_bucket::encryption::KeySettings;
use netsy_node::{Elections, restore_accepts_name};
use std::path::{Path, PathBuf};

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
    /// Raise the revision by this much, in addition to the automatic bump.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    bump_revision: Option<u64>,
    /// As in etcdutl; every bump compacts the history.
    #[arg(long, requires = "bump_revision")]
    mark_compacted: bool,
    /// Skip the automatic bump, so that a snapshot or a running member keeps its revision and history, as in a migration.
    /// Safe only if the source takes no further write.
    #[arg(long)]
    keep_revisions: bool,
    /// Accept an etcd database file without a valid SHA-256, such as a copy of member/snap/db.
    #[arg(long)]
    skip_hash_check: bool,
    /// Restore what is readable from a bucket or backup with missing objects. Acknowledged writes are lost.
    #[arg(long)]
    allow_incomplete: bool,
    /// Use the source's last state, although its cluster may have acknowledged later writes.
    #[arg(long)]
    allow_stale: bool,
    /// Fill the prefix that the source's cluster used. Every node of that cluster must be stopped.
    #[arg(long)]
    allow_same_prefix: bool,
    /// Write the target unencrypted, although the source is encrypted or wrapping keys are configured.
    #[arg(long)]
    decrypt: bool,
    /// Let only the target's wrapping keys open it, although others open the source.
    #[arg(long, conflicts_with = "decrypt")]
    drop_others: bool,
    /// Restore the users, passwords and roles of the point, including those that were withdrawn since.
    #[arg(long)]
    earlier_users: bool,
    /// Restore no users or roles, and leave authentication off.
    #[arg(long, conflicts_with = "earlier_users")]
    without_auth: bool,
    #[command(flatten, next_help_heading = "For a running cluster")]
    node: NodeArgs,
}

impl RestoreArgs {
    fn flags(&self) -> Flags {
        Flags {
            point: self.at,
            bump_revision: self.bump_revision,
            keep_revisions: self.keep_revisions,
            allow_incomplete: self.allow_incomplete,
            allow_stale: self.allow_stale,
            allow_same_prefix: self.allow_same_prefix,
            earlier_users: self.earlier_users,
            without_auth: self.without_auth,
            decrypt: self.decrypt,
            drop_others: self.drop_others,
        }
    }
}

pub fn run(args: RestoreArgs) -> anyhow::Result<()> {
    let NewCluster { loaded, is_named, has_file } = args.cluster.load_target(args.to.as_deref())?;
    let config = location::prepared(loaded)?;
    let flags = args.flags();

    let node =
        args.node.with_endpoints(&args.from).context("--endpoints is not used here: pass etcd's URL as --from")?;
    let mut origin = Origin::of(&args.from, &flags, args.skip_hash_check)?;
    let mut target = Location::new(config.storage.clone(), config.encryption.clone());
    if !has_file && let Some(member) = location::member() {
        // A configured key applies wherever the target is.
        target.keys.add(&member.encryption);
        if args.to.is_some() {
            add_member_settings(&member, &args.from, &mut origin, &mut target);
        }
    }
    origin.add_keys(&target.keys);
    if args.decrypt {
        target.keys = KeySettings::default();
    }

    progress::run(async |progress| {
        let bucket = target.open_existing().await?;
        let target_facts = TargetFacts {
            location: bucket.describe(),
            cluster_id: config.cluster_id.clone(),
            is_named,
            replication: replication_of(&config),
            stated: config.stated_durability,
            is_command_known: false,
            wrapping_keys: target.keys.usable_names().await?,
        };
        // Fails unless the prefix is empty or holds only an unfinished restore.
        let empty_prefix = Target::open(bucket).await?;

        let source = origin.open(&args.from, &node, &flags, progress).await?;
        let prepared = Prepared::new(&source, &target_facts, &flags, progress).await?;
        progress::clear();
        say(&restore_plan::describe(&source, &prepared, &target_facts, &target.keys, &flags))?;

        let at = prepared.contents.at;
        let cluster_id = prepared.plan.cluster_id.clone();
        let restored = empty_prefix.restore(prepared, progress).await?;

        progress::clear();
        warn_if_renamed(&source, &cluster_id);
        warn_of_source(&source, args.at, at);
        for warning in warnings(&restored, config.db_bytes_max) {
            logs::on_stderr(&format!("warning: {warning}"));
        }
        say(&format!(
            "Restored {} and {}, as of revision {}, into {}.\n\
             Start the nodes of cluster {cluster_id} with empty data directories.\n\
             In etcd mode, each member's --initial-cluster must list all members.\n",
            count(restored.keys, "key"),
            count(restored.leases, "lease"),
            at.revision,
            target_facts.location
        ))
    })
}

/// With the defaults for what the settings do not state.
fn replication_of(config: &ClusterConfig) -> Replication {
    Replication {
        quorum: config.quorum,
        copies_min: config.copies_min as u32,
        voters_elect: config.elections.map(|elections| elections == Elections::Voters),
    }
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
    if let Some(earlier) = source.facts.cluster_id.as_ref().filter(|earlier| !restore_accepts_name(cluster_id, earlier))
    {
        logs::on_stderr(&format!(
            "warning: the source's cluster is named {earlier}, and the restored one {cluster_id}: its nodes need that name \
             as cluster_id or --initial-cluster-token"
        ));
    }
}

fn warn_of_source(source: &RestoreSource, point: Point, reached: Moment) {
    let Some(timeline) = source.timeline() else { return };
    progress::warn_of_damage(timeline);
    if let Some(shortfall) = timeline.shortfall() {
        logs::on_stderr(&format!("warning: {} is incomplete: {shortfall}", timeline.name()));
    } else if point == Point::Latest {
        freshness::warn_if_behind(timeline, reached);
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
