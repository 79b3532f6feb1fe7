//! `netsy cluster move`: moves a running cluster to another bucket (R31).

use super::cluster_args::ClusterArgs;
use super::config_live;
use super::node_client::NodeArgs;
use super::source::location;
use super::terminal::{confirms, say};
use crate::config;
use anyhow::{Context, anyhow, ensure};
use clap::Args;
use netsy_api::destination::Destination;
use netsy_api::ids::Nonce;
use netsy_api::operator::{MoveBucketRequest, MoveBucketResponse};
use netsy_bucket::control::claim::Claim;
use netsy_objects::{BucketConfig, Provider};
use std::path::PathBuf;

const METHOD: &str = "MoveBucket";

#[derive(Args)]
pub struct MoveArgs {
    /// The empty bucket, by URL, directory or cluster file. This command needs no credentials for the old one.
    /// Its own credentials and endpoint go in NETSY_TO_AWS_ACCESS_KEY_ID and so on.
    #[arg(long, value_name = "URL")]
    to: PathBuf,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(args: MoveArgs) -> anyhow::Result<()> {
    let loaded = ClusterArgs { config: None, cluster_id: None }.load_target(Some(&args.to))?.loaded;
    location::check_target(&loaded.config.storage, None)?;
    let target = location::prepared(loaded)?;
    let url = config::location::url(&target.storage);
    ensure!(url.len() <= Destination::URL_BYTES_MAX, "--to has over {} bytes: shorten it", Destination::URL_BYTES_MAX);

    let cluster: MoveBucketResponse = args.node.call(METHOD, &MoveBucketRequest::default())?;
    let uid = cluster.cluster_uid.parse().context("the cluster's identity")?;
    let claim = Claim::new(&cluster.cluster_id, uid, random_nonce()?);
    block_on(check_target(&claim, &target.storage))?;
    config_live::run(&target, false)?;

    say(&plan(&cluster, &url))?;
    ensure!(args.yes || confirms("Move the cluster?")?, "nothing was done; confirm with y, or pass --yes");

    let claim = block_on(async {
        let bucket = netsy_objects::open(&target.storage).await?.data;
        Ok(claim.write(&*bucket, cluster.claim.parse().ok()).await?)
    })?;
    let request = MoveBucketRequest { claim: claim.to_string(), url: url.clone() };
    let moved = args.node.call(METHOD, &request).context(
        "the move is not confirmed, and may still take effect. Run this command again before you change any node's settings",
    )?;
    say(&next_steps(&moved, &url))
}

/// Fails unless the target is empty, or holds an unused claim of this cluster.
async fn check_target(claim: &Claim, storage: &BucketConfig) -> anyhow::Result<()> {
    let is_new_directory = storage.provider == Provider::File && !storage.path.join(&storage.key_prefix).exists();
    if !is_new_directory {
        claim.check_target(&*netsy_objects::open_read_only(storage).await?).await?;
    }
    Ok(())
}

fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    runtime.block_on(work)
}

fn random_nonce() -> anyhow::Result<Nonce> {
    let mut bytes = [0; 16];
    netsy_runtime::fill_random(&mut bytes).map_err(|error| anyhow!("no randomness: {error}"))?;
    Ok(Nonce(u128::from_le_bytes(bytes)))
}

fn plan(cluster: &MoveBucketResponse, url: &str) -> String {
    let MoveBucketResponse { cluster_id, store, voters, spare_voters, .. } = cluster;
    let mut text = format!(
        "\nCluster {cluster_id} will leave {store} for good, and move to {url}.\n\n\
         - Uploads stop until a voter has restarted with the new settings. Until the new bucket has a snapshot, writes \
         are only on the disks of {}, as in etcd. Every node must keep its data directory.\n\
         - The history stays in the old bucket. The new one begins with the present state.\n",
        voters.join(", ")
    );
    if *spare_voters == 0 {
        text.push_str("- The cluster needs every voter, so writes pause while one restarts.\n");
    }
    text + "\n"
}

fn next_steps(moved: &MoveBucketResponse, url: &str) -> String {
    let old_bucket = if moved.is_old_bucket_marked {
        "The old bucket is marked as moved, so backup jobs fail on it."
    } else {
        "The old bucket could not be marked as moved. Should it return, start no node and no backup job on it."
    };
    format!(
        "The cluster has left its old bucket, and uploads nothing now. {old_bucket}\n\n\
         1. Restart each node with the bucket {url} and its credentials, one at a time.\n\
         2. Point the backup job there too.\n\n\
         `netsy status` lists the nodes that still need the new settings. The move has ended when `netsy status --check` passes.\n"
    )
}
