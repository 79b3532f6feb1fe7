//! `netsy cluster`: displays or changes the replication settings and the bucket of a running cluster.

use super::cluster_move::{self, MoveArgs};
use super::member_names::MemberNames;
use super::node_client::{NodeArgs, describe_cluster};
use super::terminal::say;
use anyhow::ensure;
use clap::{Args, Subcommand};
use netsy_api::operator::{
    ClusterRequest, ClusterView, ElectionsRequest, ElectionsView, SetClusterRequest, SetElectionsRequest,
};
use netsy_node::Elections;

#[derive(Subcommand)]
pub enum ClusterCommand {
    /// Show the current quorum, copies_min and elections.
    Show(ShowArgs),
    /// Change quorum, copies_min and elections online. The cluster cannot become less durable than a member's settings
    /// state, so change those first.
    Set(SetArgs),
    /// Move the cluster to another bucket without stopping it. Then restart each node with the new settings.
    Move(MoveArgs),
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
    /// replication.elections: who elects the Primary. The voters can do so without object storage.
    #[arg(long, value_name = "WHO", value_parser = Elections::ALL.map(Elections::name))]
    elections: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(command: ClusterCommand) -> anyhow::Result<()> {
    match command {
        ClusterCommand::Move(args) => cluster_move::run(args),
        ClusterCommand::Show(ShowArgs { node }) => {
            show(&node, node.call("Cluster", &ClusterRequest {})?, &read_elections(&node)?)
        }
        ClusterCommand::Set(SetArgs { quorum, copies_min, elections, node }) => {
            let sets_numbers = quorum.is_some() || copies_min.is_some();
            ensure!(sets_numbers || elections.is_some(), "nothing to set: pass --quorum, --copies-min or --elections");

            let response = elections.map(|elections| node.call("SetElections", &SetElectionsRequest { elections }));
            let new_elections = match response.transpose() {
                Err(error) if sets_numbers => {
                    return Err(error.context("--elections was not confirmed, so the other settings were not sent"));
                }
                response => response?,
            };

            let view = if sets_numbers {
                node.call("SetCluster", &SetClusterRequest { quorum, copies_min })?
            } else {
                node.call("Cluster", &ClusterRequest {})?
            };
            show(&node, view, &new_elections.map_or_else(|| read_elections(&node), Ok)?)
        }
    }
}

fn show(node: &NodeArgs, view: ClusterView, elections: &ElectionsView) -> anyhow::Result<()> {
    let view = MemberNames::fetch(node).in_view(view);
    say(&format!("{}elections {}\n", describe_cluster(&view), elections.elections.escape_debug()))
}

fn read_elections(node: &NodeArgs) -> anyhow::Result<ElectionsView> {
    node.call("Elections", &ElectionsRequest {})
}
