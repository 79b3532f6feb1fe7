//! `netsy status`: the status page in a terminal. Any node serves the data, on its client or health port.

use super::member_names::MemberNames;
use super::node_client::NodeArgs;
use super::status_text::{format_status, problems_and_tolerance, restorable};
use super::terminal::say;
use super::usage;
use anyhow::{Context, bail};
use clap::Args;
use netsy_api::operator::{UsageRequest, UsageResponse};
use netsy_node::report::ClusterStatus;
use serde_json::Value;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between the two samples from which rates are computed.
const PAUSE: Duration = Duration::from_secs(1);
/// With authentication enabled, the request for prefixes waits for a Primary. The rest of the status must not.
const PREFIXES_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `--check` and `--can-stop` wait for their evidence. A new Primary begins its first bucket check after five
/// seconds, a rehearsal may wait five seconds for the one before it and take as long, and a replica reads the voters every
/// two seconds.
const VERDICT_WAIT_MAX: Duration = Duration::from_secs(20);
/// The status, with a request for a rehearsal that includes the bucket.
const REHEARSAL_PATH: &str = "/status?rehearse";

#[derive(Args)]
pub struct StatusArgs {
    /// Print the raw status as JSON, without sampling rates for a second.
    #[arg(long)]
    json: bool,
    /// Make every node rehearse a restart. Fail on any problem, or unless a recent check found the bucket restorable.
    #[arg(long)]
    check: bool,
    /// Fail unless the cluster keeps serving without this node, and the node passes the rehearsal of a restart.
    #[arg(long, value_name = "NODE", conflicts_with = "check")]
    can_stop: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
}

/// The verdict that the user wants.
#[derive(Clone, Copy, PartialEq)]
enum Question {
    Check,
    CanStop,
}

/// What a verdict rests on.
struct Evidence {
    status: ClusterStatus,
    /// The same status, with the fields that this release does not know.
    json: Value,
    /// An older rehearsal began before the command did.
    age_max: Duration,
}

pub fn run(args: &StatusArgs) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("starting the runtime")?;
    runtime.block_on(async {
        if args.check {
            return check(args).await;
        }
        if let Some(name) = &args.can_stop {
            return can_stop(args, name).await;
        }
        if args.json {
            let json = fetch_json(&args.node).await?;
            return say(&format!("{json:#}\n"));
        }
        print_status(&args.node).await
    })
}

async fn print_status(node: &NodeArgs) -> anyhow::Result<()> {
    let first = fetch(node).await?;
    tokio::time::sleep(PAUSE).await;
    let second = fetch(node).await?;
    say(&format_status(&with_member_names(&first), &with_member_names(&second)))?;

    // After the samples, so that the scan does not distort the latency.
    let largest = tokio::time::timeout(PREFIXES_TIMEOUT, largest_prefixes(node)).await;
    let late = format!("  unavailable: no response within {PREFIXES_TIMEOUT:?}; `netsy usage` waits longer\n");
    say(&format!("\nlargest prefixes\n{}", largest.unwrap_or(late)))
}

fn with_member_names(status: &ClusterStatus) -> ClusterStatus {
    MemberNames::of(status).in_status(status.clone())
}

async fn largest_prefixes(node: &NodeArgs) -> String {
    let fetch = async {
        let node = node.connect().await?;
        let response = node.call::<UsageResponse>(usage::PATH, &UsageRequest::default()).await?;
        anyhow::Ok(usage::prefix_table(&response))
    };
    fetch.await.unwrap_or_else(|error| {
        format!("  unavailable (needs the client port and permission to read every key): {error:#}\n")
    })
}

async fn check(args: &StatusArgs) -> anyhow::Result<()> {
    let Evidence { status, json, age_max } = await_evidence(&args.node, Question::Check).await?;
    if args.json {
        say(&format!("{json:#}\n"))?;
    } else {
        say(&problems_and_tolerance(&with_member_names(&status)))?;
    }

    status.check(age_max)?;
    if args.json { Ok(()) } else { say(&format!("no problems; restorable {}\n", restorable(&status.bucket))) }
}

async fn can_stop(args: &StatusArgs, name: &str) -> anyhow::Result<()> {
    let Evidence { status, json, age_max } = await_evidence(&args.node, Question::CanStop).await?;
    if args.json {
        say(&format!("{json:#}\n"))?;
    } else {
        say(&problems_and_tolerance(&status))?;
    }

    let id = MemberNames::of(&status).id(name);
    status.can_stop(&id, age_max)?;
    if args.json { Ok(()) } else { say(&format!("{name} can be stopped\n")) }
}

/// Polls until the status has all that the verdict needs, or for [`VERDICT_WAIT_MAX`]. Each request for the status makes
/// the nodes begin another rehearsal.
async fn await_evidence(node: &NodeArgs, question: Question) -> anyhow::Result<Evidence> {
    let began = Instant::now();
    if question == Question::CanStop {
        // A node keeps the reports of the others for a second, so those in the first status may predate this command.
        get(node, REHEARSAL_PATH).await?;
        tokio::time::sleep(PAUSE).await;
    }

    loop {
        let age_max = began.elapsed();
        let json = get(node, REHEARSAL_PATH).await?;
        let status = ClusterStatus::from_json(&json)?;

        let is_pending = match question {
            Question::Check => status.lacks_only_bucket_verdict(),
            Question::CanStop => status.is_unconfirmed(),
        };
        let is_complete = !is_pending && status.without_recent_restart_check(age_max).is_empty();
        if is_complete || began.elapsed() >= VERDICT_WAIT_MAX {
            return Ok(Evidence { status, json, age_max });
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn fetch(node: &NodeArgs) -> anyhow::Result<ClusterStatus> {
    Ok(ClusterStatus::from_json(&fetch_json(node).await?)?)
}

pub(super) async fn fetch_json(node: &NodeArgs) -> anyhow::Result<Value> {
    get(node, "/status").await
}

async fn get(node: &NodeArgs, path: &str) -> anyhow::Result<Value> {
    let (endpoint, code, body) = node.get(path).await?;
    let response: Option<Value> = serde_json::from_slice(&body).ok();
    if let Some(why) = response.as_ref().and_then(|response| response["starting"].as_str()) {
        bail!("node at {endpoint} has not started yet: {why}");
    }

    if code.is_success()
        && let Some(status) = response
    {
        return Ok(status);
    }
    bail!("node at {endpoint} returned {code} instead of its status: is it netsy?")
}
