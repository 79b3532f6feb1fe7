//! `netsy cluster move`: claims another bucket for a running cluster, which moves once a voter has reached it (R31).

use super::cluster_args::{ClusterArgs, as_url};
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
use netsy_bucket::control::process::bucket_location;
use netsy_objects::BucketConfig;
use std::path::PathBuf;

const METHOD: &str = "MoveBucket";

#[derive(Args)]
pub struct MoveArgs {
    /// The empty bucket, by URL or cluster file. This command needs no credentials for the old one.
    /// Its own credentials and endpoint go in NETSY_TO_AWS_ACCESS_KEY_ID and so on.
    #[arg(long, value_name = "URL")]
    to: PathBuf,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// Claims the target bucket and announces the claim to the cluster. Copies no data.
pub fn run(args: MoveArgs) -> anyhow::Result<()> {
    // A bucket whose scheme was forgotten must not become a directory on this machine.
    ensure!(
        as_url(&args.to).is_some() || args.to.is_file(),
        "--to {:?} is neither a URL nor a cluster file: write s3://BUCKET/PREFIX, gs://…, az://… or file:///DIRECTORY",
        args.to
    );
    let loaded = ClusterArgs { config: None, cluster_id: None }.load_target(Some(&args.to))?.loaded;
    let target = location::prepared(loaded)?;

    let cluster: MoveBucketResponse = args.node.call(METHOD, &MoveBucketRequest::default())?;
    ensure!(cluster.next_number > 0, "the Primary runs an earlier release: finish the upgrade first");
    let uid = cluster.cluster_uid.parse().context("the cluster's identity")?;
    let claim = Claim::new(&cluster.cluster_id, uid, random_nonce()?, cluster.next_number);
    let url = block_on(check_target(&claim, &target.storage))?;
    ensure!(url.len() <= Destination::URL_BYTES_MAX, "--to has over {} bytes: shorten it", Destination::URL_BYTES_MAX);
    // Tests the target as `netsy config check --live` does, which writes and removes test objects.
    config_live::run(&target, None)?;

    say(&plan(&cluster, &url))?;
    ensure!(args.yes || confirms("Claim that bucket?")?, "nothing was done; confirm with y, or pass --yes");

    let claim = block_on(async {
        let bucket = netsy_objects::open(&target.storage).await?.data;
        Ok(claim.write(&*bucket, cluster.claim.parse().ok()).await?)
    })?;
    let request = MoveBucketRequest { claim: claim.claim.to_string(), url: url.clone(), number: claim.number };
    let announced: anyhow::Result<MoveBucketResponse> = args.node.call(METHOD, &request);
    announced
        .context("the nodes may not know of the claim. Run this command again before you change their settings")?;
    say(&next_steps(&url))
}

/// Fails unless the target is empty, or holds an unused claim of this cluster. Returns its URL, with the endpoint.
async fn check_target(claim: &Claim, storage: &BucketConfig) -> anyhow::Result<String> {
    let url = config::location::url(storage);
    if storage.directory().is_some_and(|directory| !directory.exists()) {
        return Ok(url);
    }

    let bucket = netsy_objects::open_read_only(storage).await?;
    claim.check_target(&*bucket).await?;
    Ok(bucket_location(url, &bucket.endpoint()))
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
        "\nCluster {cluster_id} will move from {store} to {url}.\n\n\
         - Nothing changes until a voter has restarted with the new bucket and can write to it. The cluster then leaves \
         the old bucket for good.\n\
         - From then until the new bucket has a snapshot, writes are only on the disks of {}, as in etcd. Every node must \
         keep its data directory.\n\
         - The history stays in the old bucket. The new one begins with the present state.\n",
        voters.join(", ")
    );
    if *spare_voters == 0 {
        text.push_str("- The cluster needs every voter, so writes pause while one restarts.\n");
    }
    text + "\n"
}

fn next_steps(url: &str) -> String {
    format!(
        "The bucket is claimed. The cluster still uses the old one.\n\n\
         1. Restart each node with the bucket {url} and its credentials, one at a time.\n\
         2. Run the backup job once more on the old bucket, and then point it at the new one.\n\n\
         `netsy status` lists the nodes that still need the new settings. The move has ended when `netsy status --check` \
         passes without a warning about it.\n"
    )
}
