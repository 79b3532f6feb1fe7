//! `netsy member`: lists and removes members, and transfers leadership.

use super::member_names::MemberNames;
use super::node_client::{NodeArgs, describe_cluster, short};
use super::status_text::aligned;
use super::terminal::say;
use anyhow::bail;
use clap::{Args, Subcommand};
use netsy_api::operator::{ClusterRequest, ClusterView, MovePrimaryRequest, NodeView, RemoveNodeRequest};
use std::time::{Duration, Instant};

/// How long to wait for the new Primary after a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval for polling the cluster view.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Subcommand)]
pub enum MemberCommand {
    /// List the members, as seen by the contacted node.
    List(ListArgs),
    /// Transfer leadership to another node. Writes pause briefly and none is lost.
    MovePrimary(MoveArgs),
    /// Remove a permanently lost member. A running node leaves by itself on SIGTERM.
    Remove(RemoveArgs),
}

#[derive(Args)]
pub struct ListArgs {
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Args)]
pub struct MoveArgs {
    /// The new Primary; chosen automatically by default.
    to: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
}

#[derive(Args)]
pub struct RemoveArgs {
    /// The node's name.
    name: String,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(command: MemberCommand) -> anyhow::Result<()> {
    match command {
        MemberCommand::List(args) => {
            let view = args.node.call("Cluster", &ClusterRequest {})?;
            let view = MemberNames::fetch(&args.node).in_view(view);
            say(&format!("{}\n{}", describe_cluster(&view), table(&view)))
        }
        MemberCommand::MovePrimary(args) => {
            let names = MemberNames::fetch(&args.node);
            let request = MovePrimaryRequest { to: names.id(&args.to.unwrap_or_default()) };
            let mut view: ClusterView = args.node.call("MovePrimary", &request)?;

            // The contacted node may not have learned of the transfer yet.
            let started = Instant::now();
            let response_term = view.term;
            // `moved` succeeds once `to` is Primary, or any node if `to` is empty.
            let has_learned = |view: &ClusterView| moved(view, &request.to).is_ok() && view.term >= response_term;
            while !has_learned(&view) && started.elapsed() < TRANSFER_TIMEOUT {
                std::thread::sleep(POLL_INTERVAL);
                view = args.node.call("Cluster", &ClusterRequest {})?;
            }

            say(&moved(&names.in_view(view), names.name(&request.to))?)
        }
        MemberCommand::Remove(args) => {
            let names = MemberNames::fetch(&args.node);
            let view =
                names.in_view(args.node.call("RemoveNode", &RemoveNodeRequest { node_id: names.id(&args.name) })?);
            say(&format!("{} was removed from cluster {}\n\n{}", args.name, view.cluster_id, table(&view)))
        }
    }
}

/// Reports the current Primary. It is an error if that is not `to`, which may have gone down during its election.
fn moved(view: &ClusterView, to: &str) -> anyhow::Result<String> {
    match view.primary.as_str() {
        "" => bail!(
            "the Primary stepped down, and {} saw no other within {TRANSFER_TIMEOUT:?}: `netsy member list` shows \
             once there is one",
            view.seen_by
        ),
        primary if !to.is_empty() && primary != to => bail!(
            "{primary} is Primary, term {}, and not {to}: `netsy member list` shows whether {to} runs; then retry",
            view.term
        ),
        primary => Ok(format!("{primary} is Primary, term {}\n", view.term)),
    }
}

/// A node's role, as far as the contacted node knows it.
fn role(view: &ClusterView, node: &NodeView) -> &'static str {
    let votes = !node.voting_database.is_empty();
    if view.primary == node.node_id {
        "Primary"
    } else if votes && !node.database.is_empty() && node.voting_database != node.database {
        // R11: the voter's node runs with another incarnation. `database` is empty if its registration is unknown.
        "voter's database missing"
    } else if votes {
        "voter"
    } else if node.stopped {
        "stopped"
    } else {
        "learner"
    }
}

fn table(view: &ClusterView) -> String {
    let head = ["NODE", "ROLE", "CONNECTED", "DATABASE", "MEMBER ID", "CLIENTS"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for node in &view.nodes {
        rows.push(vec![
            node.node_id.clone(),
            role(view, node).to_owned(),
            if node.answers { "yes" } else { "no" }.to_owned(),
            short(&node.database).to_owned(),
            format!("{:x}", node.member_id),
            node.client_urls.join(","),
        ]);
    }
    aligned(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_that_elects_another_node_is_an_error() {
        let view = ClusterView { primary: "n3".into(), term: 7, ..ClusterView::default() };
        for to in ["", "n3"] {
            assert_eq!(moved(&view, to).expect("it is"), "n3 is Primary, term 7\n");
        }
        let refused = moved(&view, "n2").expect_err("n3 is").to_string();
        assert!(refused.contains("n3 is Primary, term 7, and not n2"), "{refused}");
        assert!(moved(&ClusterView::default(), "").is_err());
    }

    #[test]
    fn a_voters_database_is_missing_only_where_another_one_is_known_to_run() {
        let view = ClusterView { primary: "n1".into(), ..ClusterView::default() };
        let voter = |database: &str| NodeView {
            node_id: "n2".into(),
            voting_database: "a".into(),
            database: database.into(),
            ..NodeView::default()
        };
        assert_eq!(role(&view, &voter("a")), "voter");
        assert_eq!(role(&view, &voter("b")), "voter's database missing");
        assert_eq!(role(&view, &voter("")), "voter");
    }
}
