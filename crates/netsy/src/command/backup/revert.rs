//! `netsy revert`.

use super::location::{self, BucketArgs};
use super::output::{count, text};
use super::revert_plan::{Plan, Step};
use super::{point, progress};
use crate::command::node_client::{NodeArgs, say};
use crate::command::node_connection::Connected;
use crate::logs;
use anyhow::{Context, bail, ensure};
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy_api::etcdserverpb::request_op::Request;
use netsy_api::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, TxnResponse};
use netsy_backup::{Moment, Point, Progress, Values};
use std::ffi::OsString;
use std::io::Write;

const WRITES_PARALLEL: usize = 32;

#[derive(Args)]
pub struct RevertArgs {
    /// Revert the keys that start with this; '' means all keys.
    #[arg(long)]
    prefix: OsString,
    /// A revision, a time like 2027-01-05T10:00Z, or "15m ago".
    #[arg(long, value_name = "POINT", value_parser = point::parse)]
    to: Point,
    /// Apply the plan without asking.
    #[arg(long, short)]
    yes: bool,
    /// Only print the plan.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    #[command(flatten)]
    source: BucketArgs,
    #[command(flatten)]
    node: NodeArgs,
}

pub fn run(args: &RevertArgs) -> anyhow::Result<()> {
    let (prefix, storage) = (args.prefix.as_encoded_bytes(), args.source.storage()?);
    let (plan, values, at) = progress::run(async |progress| {
        let timeline = location::open_timeline(&storage, progress).await?;
        let earlier = timeline.state(args.to, prefix).await?;
        let at = earlier.at;
        let plan = Plan::make(&args.node.connect().await?, prefix, earlier, progress).await?;
        ensure!(
            plan.cluster.cluster_id == netsy_node::Identity::etcd_cluster_id(timeline.cluster_id()),
            "{} holds cluster {}, and the endpoint belongs to another: correct --endpoints or the bucket",
            timeline.name(),
            timeline.cluster_id()
        );
        // Otherwise writes from before the point that the bucket lacks would be undone.
        let is_end = timeline.ranges().await?.last().is_some_and(|range| range.last.revision == at.revision);
        ensure!(
            matches!(args.to, Point::Revision(_)) || !is_end || plan.cluster.revision <= at.revision.0,
            "{} ends at {at}, and the cluster is at revision {}: wait for the upload, correct the bucket, or give --to \
             as a revision",
            timeline.name(),
            plan.cluster.revision
        );
        let values = Values::fetch(&timeline, at, plan.steps.iter().flat_map(|step| &step.wanted)).await?;
        progress::warn_of_damage(&timeline);
        Ok((plan, values, at))
    })?;
    say(&describe(&plan, prefix, at))?;
    if plan.steps.is_empty() || args.dry_run {
        return Ok(());
    }
    ensure!(args.yes || confirmed()?, "nothing was changed; confirm with y, or pass --yes");
    // A new connection, because the question may have outlasted the token.
    let changed = progress::run(async |progress| apply(&args.node.connect().await?, &plan, &values, progress).await)
        .context("some keys may be reverted already; run the command again for the rest")?;
    say(&format!("Reverted {}.\n", count(plan.steps.len() - changed.len(), "key")))?;
    for step in &changed {
        logs::on_stderr(&format!("not reverted: {}", text(&step.key)));
    }
    if !changed.is_empty() {
        bail!("{} changed after the plan was made: run the command again for a new plan", count(changed.len(), "key"));
    }
    Ok(())
}

fn describe(plan: &Plan, prefix: &[u8], at: Moment) -> String {
    let mut lines = format!("Reverting {} to {at}:\n", text(prefix));
    for step in &plan.steps {
        let action = match (step.wanted, step.mod_revision) {
            (None, _) => "delete",
            (Some(_), 0) => "create",
            (Some(_), _) => "update",
        };
        lines += &format!("  {action}  {}\n", text(&step.key));
    }
    for step in &plan.skipped {
        lines += &format!("  skip    {} (its lease has ended)\n", text(&step.key));
    }
    lines + &format!("{} to revert.\n", count(plan.steps.len(), "key"))
}

fn confirmed() -> anyhow::Result<bool> {
    let _ = write!(std::io::stderr(), "Apply this plan? [y/N] ");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).context("reading the confirmation")?;
    Ok(matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

/// Returns the steps whose key has changed since the plan. Each key gets its own revision, as Kubernetes expects.
async fn apply<'a>(
    node: &Connected,
    plan: &'a Plan,
    values: &Values,
    progress: &Progress,
) -> anyhow::Result<Vec<&'a Step>> {
    progress.begin("writing");
    let write = async |step: &'a Step| {
        let request = transaction(step, values)?;
        progress.add(prost::Message::encoded_len(&request));
        let response = node.ask::<TxnResponse>("/etcdserverpb.KV/Txn", &request).await;
        Ok((!response.with_context(|| format!("key {}", text(&step.key)))?.succeeded).then_some(step))
    };
    stream::iter(&plan.steps)
        .map(write)
        .buffered(WRITES_PARALLEL)
        .try_filter_map(async |step| Ok(step))
        .try_collect()
        .await
}

fn transaction(step: &Step, values: &Values) -> anyhow::Result<TxnRequest> {
    let key = bytes::Bytes::copy_from_slice(&step.key);
    let unchanged = Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::ModRevision(step.mod_revision)),
        ..Compare::default()
    };
    let request = match &step.wanted {
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        Some(wanted) => {
            let (value, lease) = (values.get(wanted)?.into(), wanted.lease.0);
            Request::RequestPut(PutRequest { key, value, lease, ..Default::default() })
        }
    };
    Ok(TxnRequest { compare: vec![unchanged], success: vec![RequestOp { request: Some(request) }], failure: vec![] })
}
