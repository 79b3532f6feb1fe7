//! Asks a running cluster whether the source of a restore has every write that it has acknowledged.

use crate::command::node_client::{NoNodeResponds, NodeArgs};
use crate::command::node_connection::{CallError, Connected};
use anyhow::{Context, anyhow, ensure};
use futures::FutureExt;
use futures::future::select_ok;
use netsy_api::etcdserverpb::{RangeRequest, RangeResponse, SnapshotRequest, SnapshotResponse};
use netsy_api::ids::{ClusterIdentity, LogIndex, Revision};
use netsy_backup::contract::{Currency, Encryption};
use netsy_backup::{RestoreSource, Timeline};
use netsy_bucket::control::replication::Replication;
use netsy_etcd_files::EtcdFile;
use netsy_node::Elections;
use netsy_runtime::progress::Progress;
use serde_json::Value;
use std::io::Write;
use std::time::Duration;
use tokio::time::Instant;
use tokio::time::error::Elapsed;

/// More than a cluster has voters. The registrations of stopped nodes come last.
const ASKED_URLS_MAX: usize = 16;
/// A healthy Primary uploads every second.
const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(15);
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Saves a member's snapshot in an unnamed file, because a bbolt file cannot be read front to back.
pub async fn download(name: &str, node: &NodeArgs, progress: &Progress) -> anyhow::Result<RestoreSource> {
    let member = node.connect().await.map_err(without_advice)?;
    let currency = confirm_revision(&member).await?;

    let no_space =
        || format!("{}: set TMPDIR to a directory with free space for the snapshot", std::env::temp_dir().display());
    let mut file = tempfile::tempfile().with_context(no_space)?;
    progress.begin("downloading the snapshot");
    let save = |response: SnapshotResponse| {
        progress.add(response.blob.len());
        file.write_all(&response.blob).with_context(no_space)
    };
    let saved = member.stream("/etcdserverpb.Maintenance/Snapshot", &SnapshotRequest::default(), save).await;
    saved.with_context(|| format!("snapshot of {}", member.endpoint))?;

    let mut source = RestoreSource::running_member(EtcdFile::open_for_restore(file, name, progress)?, currency);
    if source.facts.replication.is_none() {
        add_status(&mut source, node).await?;
    }
    Ok(source)
}

/// `netsy restore` takes no `--endpoints`, so it must not advise them.
fn without_advice(error: anyhow::Error) -> anyhow::Error {
    match error.downcast::<NoNodeResponds>() {
        Ok(unreachable) => anyhow!("no node responds: {}", unreachable.problems),
        Err(other) => other,
    }
}

/// A member serves its snapshot even without a quorum, but no linearizable read.
async fn confirm_revision(member: &Connected) -> anyhow::Result<Currency> {
    let request = RangeRequest { key: vec![0].into(), count_only: true, ..RangeRequest::default() };
    match member.call::<RangeResponse>("/etcdserverpb.KV/Range", &request).await {
        Ok(response) => Ok(Currency::CompleteAt(Revision(response.header.unwrap_or_default().revision))),
        Err(error) if error.downcast_ref().is_some_and(CallError::is_about_request) => Err(error),
        Err(error) => Ok(Currency::Doubtful(format!("it serves no linearizable read ({error:#})"))),
    }
}

/// For a snapshot that records nothing about its cluster. etcd has no status, and its 3.4 resets the request. A node that
/// is only slow or unavailable is an error, because it may encrypt.
async fn add_status(source: &mut RestoreSource, node: &NodeArgs) -> anyhow::Result<()> {
    const REMEDY: &str = "the source's status shows whether it encrypts, and how it replicates: try again";

    let (endpoint, code, body) = match node.get("/status").await {
        Err(error) if error.is::<Elapsed>() => return Err(error.context(REMEDY)),
        Err(_) => return Ok(()),
        Ok(response) => response,
    };
    let status: Value = serde_json::from_slice(&body).unwrap_or_default();
    let cluster = &status["cluster"];
    ensure!(
        cluster.is_object() || !code.is_server_error(),
        "{endpoint} responded to /status with {code}, but {REMEDY}"
    );

    source.facts.replication = replication(cluster);
    source.facts.location = status["bucket"]["place"].as_str().map(str::to_owned);
    if cluster["encryption"].is_object() {
        source.facts.encryption = Encryption::ByUnknownKeys;
    }
    Ok(())
}

fn replication(cluster: &Value) -> Option<Replication> {
    Some(Replication {
        quorum: cluster["quorum"].as_i64()?.try_into().ok()?,
        copies_min: cluster["copies_min"].as_u64()?.try_into().ok()?,
        voters_elect: cluster["elections"].as_str().map(|name| name == Elections::Voters.name()),
    })
}

/// Waits until the bucket `source` has all that its cluster has committed by now. `node` has the certificates.
pub async fn await_uploads(source: &RestoreSource, node: &NodeArgs, progress: &Progress) -> anyhow::Result<Currency> {
    let unconfirmed = |why: String| {
        Ok(Currency::Doubtful(format!("its cluster acknowledges writes before it uploads them, and {why}")))
    };
    let Some(timeline) = source.timeline() else { return Ok(source.facts.currency.clone()) };
    if let Some(departure) = timeline.moved_to() {
        return Ok(Currency::Doubtful(departure.to_string()));
    }

    progress.begin("asking the cluster for its last write");
    let committed = match ask_any_node(timeline, node).await {
        Ok(committed) => committed,
        // The cluster has stopped gracefully, and the bucket has every entry that a voter had then.
        Err(_) if timeline.is_complete_until_stop().await? => return Ok(Currency::Copy),
        Err(error) => return unconfirmed(format!("no node confirms its last write ({:#})", without_advice(error))),
    };

    progress.begin("waiting for the cluster's uploads");
    let deadline = Instant::now() + UPLOAD_WAIT_MAX;
    while !source.has_entry(committed).await? {
        if Instant::now() >= deadline {
            return unconfirmed(format!("it has not uploaded entry {committed} within {UPLOAD_WAIT_MAX:?}"));
        }
        tokio::time::sleep(UPLOAD_POLL_INTERVAL).await;
    }
    Ok(Currency::Complete)
}

async fn ask_any_node(timeline: &Timeline, node: &NodeArgs) -> anyhow::Result<LogIndex> {
    let urls = timeline.client_urls();
    ensure!(!urls.is_empty(), "none is registered");

    let members = urls.iter().take(ASKED_URLS_MAX).map(|url| node.for_member(std::slice::from_ref(url)));
    let (committed, _) =
        select_ok(members.map(|member| commit_index(member, timeline.cluster_uid()).boxed_local())).await?;
    Ok(committed)
}

/// A commit index that covers every acknowledged write. It needs no user, so no password goes to a URL that a bucket names.
async fn commit_index(member: NodeArgs, cluster_uid: Option<ClusterIdentity>) -> anyhow::Result<LogIndex> {
    let (endpoint, code, _) = member.get("/readyz/linearizable_read").await?;
    ensure!(code.is_success(), "{endpoint} serves no linearizable read");

    let (_, _, body) = member.get("/status").await?;
    let status: Value = serde_json::from_slice(&body).unwrap_or_default();
    let cluster = &status["cluster"];
    let running_uid = cluster["uid"].as_str().and_then(|uid| uid.parse().ok());
    ensure!(cluster_uid.is_some() && running_uid == cluster_uid, "{endpoint} serves another cluster");
    cluster["committed"].as_u64().map(LogIndex).with_context(|| format!("{endpoint} reports no commit index"))
}
