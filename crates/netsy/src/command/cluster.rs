//! `netsy cluster`: displays or changes the replication settings of a running cluster.

use super::node_client::{NodeArgs, describe_cluster, say};
use anyhow::ensure;
use clap::{Args, Subcommand};
use netsy_api::operator::{ClusterRequest, ClusterView, SetClusterRequest};

#[derive(Subcommand)]
pub enum ClusterCommand {
    /// Show the current quorum and copies_min.
    Show(ShowArgs),
    /// Change quorum and copies_min online. Update the cluster file to match: it sets them only when the cluster is
    /// created.
    Set(SetArgs),
}

#[derive(Args)]
pub struct ShowArgs {
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Args)]
pub struct SetArgs {
    /// replication.quorum: -1 majority, 0 object storage, N replica receipts.
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    quorum: Option<i32>,
    /// replication.copies_min: minimum disks that must hold a write to acknowledge it before upload.
    #[arg(long, value_name = "N")]
    copies_min: Option<u32>,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(command: ClusterCommand) -> anyhow::Result<()> {
    let view: ClusterView = match command {
        ClusterCommand::Show(args) => args.node.call("Cluster", &ClusterRequest {})?,
        ClusterCommand::Set(SetArgs { quorum, copies_min, node }) => {
            ensure!(quorum.is_some() || copies_min.is_some(), "nothing to set: pass --quorum or --copies-min");
            node.call("SetCluster", &SetClusterRequest { quorum, copies_min })?
        }
    };
    say(&describe_cluster(&view))
}
