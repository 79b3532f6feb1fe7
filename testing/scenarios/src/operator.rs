//! Operator commands of the netsy binary.

use anyhow::{Context, Result, bail};
use netsy_harness::{Cluster, name};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

/// A backstop for a command that hangs. Those that wait for the cluster have their own timeouts.
const COMMAND_WITHIN: Duration = Duration::from_secs(90);

/// R12: declares these nodes' databases lost. Gets the plan from `netsy recover`, then confirms it.
pub async fn recover(cluster: &Cluster, netsy: &Path, at: usize, lost: &[usize]) -> Result<()> {
    let lost: Vec<String> = lost.iter().map(|node| name(*node)).collect();
    let endpoint = cluster.nodes[at].view.address.to_string();
    let ask = ["recover", "--lost", &lost.join(","), "--endpoints", &endpoint].map(str::to_owned);
    let explained = run(netsy, &ask).await?;
    // The plan's last line is the command that confirms it.
    let command = explained.trim_end().lines().last().unwrap_or_default();
    let Some(args) = command.trim().strip_prefix("netsy ").filter(|args| args.contains("--confirm")) else {
        bail!("netsy recover does not say how it is confirmed: {explained}");
    };
    run(netsy, &args.split_whitespace().map(str::to_owned).collect::<Vec<_>>()).await?;
    Ok(())
}

pub async fn run(netsy: &Path, args: &[String]) -> Result<String> {
    let done = Command::new(netsy).args(args).kill_on_drop(true).output();
    let output =
        tokio::time::timeout(COMMAND_WITHIN, done).await.with_context(|| format!("netsy {args:?}: no end"))??;
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        bail!("netsy {}: {}: {out}{}", args.join(" "), output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(out)
}
