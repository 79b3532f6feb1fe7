//! `netsy recover`: recovery from permanent quorum loss (R12).

use super::node_client::{NodeArgs, RECOVER, describe_cluster, log_end, short};
use super::terminal::say;
use crate::input;
use anyhow::{Context, ensure};
use clap::Args;
use netsy_api::operator::{ClusterView, NodeView, RecoverRequest, RecoverResponse};
use netsy_node::RECOVERY_WARNING;

#[derive(Args)]
pub struct RecoverArgs {
    /// Voters whose data directories are permanently lost, including any that now run with a new database.
    #[arg(long, value_delimiter = ',', required = true, value_name = "NODE")]
    lost: Vec<String>,
    /// Run the recovery. Without this flag the command only prints the plan and this token, which is valid once, for
    /// these nodes and this term.
    #[arg(long, value_name = "WORD")]
    confirm: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(mut args: RecoverArgs) -> anyhow::Result<()> {
    let names = super::member_names::MemberNames::fetch(&args.node);
    args.lost = input::items(&args.lost).iter().map(|name| names.id(name)).collect();
    ensure!(!args.lost.is_empty(), "--lost is empty: name the voters whose data is lost");
    let confirm = args.confirm.clone().unwrap_or_default();
    ensure!(args.confirm.is_none() || !confirm.is_empty(), "--confirm is empty: run the command without it first");
    let question = RecoverRequest { lost: args.lost.clone(), confirm };
    let response: RecoverResponse = args.node.call(RECOVER, &question)?;
    let mut view = response.view.clone().context("the response has no cluster view")?;
    if args.confirm.is_some() {
        return say(&done(&view));
    }

    let warnings = take_warnings(&mut view);
    say(&waited_for(&args, &view))?;
    let needed = needed(&args.lost, &view);
    // Exit with an error, or a script would continue as if there were a plan.
    ensure!(
        needed.is_empty(),
        "that is not enough: {} must be reachable with the database listed above, or be added to --lost. Nothing was done",
        needed.join(", ")
    );
    say(&plan(&args, &view, &response, &warnings))
}

/// Removes the signs that the lost voters are running from the `view`, and returns a paragraph with them, or nothing.
fn take_warnings(view: &mut ClusterView) -> String {
    let text = std::mem::take(&mut view.quorum_lost);
    let (warnings, others): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| line.starts_with(RECOVERY_WARNING));
    view.quorum_lost = others.join("\n");
    if warnings.is_empty() {
        return String::new();
    }

    format!(
        "{RECOVERY_WARNING}the voters in --lost may still be running. If they are, a recovery needlessly \
         loses writes.\n{}\n\n",
        warnings.join("\n")
    )
}

/// Describes the state of a database that the cluster waits for.
fn database_state(node: &NodeView, wanted: &str, given_up: bool) -> String {
    let other = !node.database.is_empty() && node.database != wanted;
    match (given_up, node.answers) {
        (true, true) if other => {
            format!("lost; now runs with a different database, {}, which has no vote", short(&node.database))
        }
        (true, _) => "lost; does not respond".to_string(),
        (false, true) if !other => match node.log_end {
            Some(end) => format!("responds; its log ends at entry {end}"),
            None => "responds".to_string(),
        },
        (false, _) => "does not respond with this database: start it, or add it to --lost".to_string(),
    }
}

/// Whether the node has a voting or kept database, but is not reachable with it.
fn is_missing(node: &NodeView) -> bool {
    let wanted = [&node.voting_database, &node.kept_database];
    wanted.into_iter().any(|wanted| !wanted.is_empty() && (!node.answers || node.database != *wanted))
}

/// The nodes that the cluster waits for and that are neither reachable nor declared lost.
fn needed<'a>(lost: &[String], view: &'a ClusterView) -> Vec<&'a str> {
    view.nodes.iter().filter(|n| !lost.contains(&n.node_id) && is_missing(n)).map(|n| n.node_id.as_str()).collect()
}

/// Describes the cluster, and each database that it waits for.
fn waited_for(args: &RecoverArgs, view: &ClusterView) -> String {
    let mut out = format!("{}\nVoters, and the databases they vote with:\n", describe_cluster(view));
    for node in view.nodes.iter().filter(|n| !n.voting_database.is_empty()) {
        let given_up = args.lost.contains(&node.node_id);
        let state = database_state(node, &node.voting_database, given_up);
        out.push_str(&format!("  {}  {}  {state}\n", node.node_id, short(&node.voting_database)));
    }
    if let Some(node) = view.nodes.iter().find(|n| !n.kept_database.is_empty()) {
        let state = database_state(node, &node.kept_database, args.lost.contains(&node.node_id));
        out.push_str(&format!(
            "\nThis node stopped last, or a recovery kept its log. No Primary has served since, so it is \
             needed like a voter:\n  {}  {}  {state}\n",
            node.node_id,
            short(&node.kept_database),
        ));
    }
    out
}

/// Describes what the recovery would keep and lose, and the command that confirms it.
fn plan(args: &RecoverArgs, view: &ClusterView, response: &RecoverResponse, warnings: &str) -> String {
    let object_log = response.object_log.unwrap_or_default();
    let contacted_log = view.own_log.unwrap_or_default();
    let kept = response.kept.unwrap_or(object_log);
    format!(
        "\nIf {} {} declared lost, the cluster resumes from the longest remaining log:\n\
         \x20 object log  {} ({})\n\
         \x20 {}  {}\n\
         \x20 and the logs of the other nodes that respond then.\n\
         \n\
         Kept: everything up to {} at least.\n\
         Lost: later writes that were only on the lost disks, although clients saw them succeed. At most, that is \
         everything acknowledged between that entry and the loss of the quorum, including later terms if the remaining \
         log is of an older term. The revision then jumps and the history is compacted, so watchers relist. \
         A lost data directory that returns is quarantined, not merged.\n\
         \n\
         {warnings}\
         Nothing was done. If you can bring the disks back, do that instead. To continue without them:\n\
         \n\
         \x20 netsy recover --lost {} --confirm {} {}\n",
        args.lost.join(", "),
        if args.lost.len() == 1 { "is" } else { "are" },
        log_end(&object_log),
        view.store,
        view.seen_by,
        log_end(&contacted_log),
        log_end(&kept),
        args.lost.join(","),
        response.confirm,
        args.node.as_options(),
    )
}

fn done(view: &ClusterView) -> String {
    let recovered = view.recovered.unwrap_or_default();
    let kept = recovered.kept.unwrap_or_default();
    format!(
        "The cluster serves again: term {}, Primary {}.\n\
         Kept: everything up to {}.\n\
         Lost: writes acknowledged after entry {} in terms before {}, including any terms that the kept log lacks. \
         cluster.json records this as \"recovered\".\n",
        view.term,
        view.primary,
        log_end(&kept),
        kept.index,
        recovered.term,
    )
}
