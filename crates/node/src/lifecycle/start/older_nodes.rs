//! Keeps a starting process from running beside a live node of a release that is too old (decision 0046).
//!
//! A registration is no evidence of life, because a node that is killed never marks its own as stopped.

use super::challenge::Challenge;
use super::fit::{BucketView, check_hold};
use super::owner::POLL_INTERVAL;
use crate::cluster::manifest::store::ManifestStore;
use crate::lifecycle::settings::NodeSettings;
use crate::refusal::{Refusal, StartFailure};
use futures::future::join_all;
use netsy_api::ids::{Incarnation, NodeId, Session};
use netsy_bucket::control::feature_level::FeatureLevel;
use netsy_bucket::control::manifest::{ClusterManifest, Registration};
use netsy_peer::{DialError, is_too_old};
use serde::Deserialize;
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// What every release that describes itself reports.
#[derive(Deserialize)]
struct Responder {
    node_id: NodeId,
    incarnation: Incarnation,
    session: Session,
    #[serde(default)]
    unregistered: bool,
    /// Absent from 0.5.0 and earlier.
    #[serde(default)]
    feature_level_max: u32,
}

/// Fails if the settings hold the cluster below [`FeatureLevel::MIN`], or if a node that is too old runs. `cached` is the
/// manifest that this node saw last.
pub(super) async fn check(
    settings: &NodeSettings,
    store: &ManifestStore,
    view: &BucketView,
    cached: Option<&ClusterManifest>,
) -> Result<(), StartFailure> {
    let max = settings.feature_level_max;
    // The bucket may have lost its manifest.
    let level = view.manifest.iter().chain(cached).map(ClusterManifest::feature_level).max();
    check_hold(max, level)?;

    if let Some(level) = level.filter(|level| *level > max) {
        tracing::warn!(
            event = "feature_level_not_held",
            current = level.0,
            max = max.0,
            "NETSY_FEATURE_LEVEL_MAX has no effect: the cluster is already at a higher level, which cannot be lowered"
        );
    }
    refuse_live_older_node(settings, store, view.registrations.clone()).await
}

/// Probes the nodes that last registered with an older release. If one of them holds the elector lock, waits for
/// it to answer a challenge.
async fn refuse_live_older_node(
    settings: &NodeSettings,
    store: &ManifestStore,
    registrations: Vec<Registration>,
) -> Result<(), StartFailure> {
    let mut challenge: Option<Challenge> = None;
    let mut older = registrations;
    loop {
        older.retain(|node| !node.stopped && !node.is_removed() && is_too_old(&node.version));
        if older.is_empty() {
            return Ok(());
        }

        let responses = join_all(older.iter().map(|node| responds(settings, node))).await;
        if let Some((node, _)) = older.iter().zip(responses).find(|(_, responds)| *responds) {
            return Err(refusal(node, "it responds at its peer address"));
        }

        let Some((lock, version)) = store.read_lock().await? else { return Ok(()) };
        let Some(holder) = older.iter().find(|node| node.node_id == lock.node_id) else { return Ok(()) };
        match &challenge {
            Some(sent) if sent.lock.session == lock.session => {
                if sent.is_answered_by(&lock) {
                    return Err(refusal(holder, "it renews the elector lock"));
                }
                if sent.has_expired() {
                    return Ok(());
                }
            }
            _ => {
                challenge = Some(Challenge::send(store, lock, &version, &older, settings.config.leader_timeout).await?)
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        older = store.registrations().await?;
    }
}

/// Whether an older process of `node` responds. Its address may now be that of its upgraded process, or of another node.
async fn responds(settings: &NodeSettings, node: &Registration) -> bool {
    let is_older_process = |responder: Responder| {
        // The first release records no session, and sends no description either.
        let has_session = node.feature_level_max() > FeatureLevel::FIRST;
        let is_registered_process = has_session && node.names_process(responder.incarnation, responder.session);

        // A process that starts without the bucket leaves the registration of its database as it is.
        let runs_from_disk = responder.unregistered && responder.incarnation == node.incarnation;
        let is_upgraded = FeatureLevel(responder.feature_level_max) >= FeatureLevel::MIN;
        responder.node_id == node.node_id && !is_upgraded && (is_registered_process || runs_from_disk)
    };

    // This process listens at its own address, but does not respond yet.
    let urls = node.peer_urls.iter().filter(|url| !settings.config.advertise_peer.contains(url));
    let probes = urls.map(|url| netsy_peer::probe(settings.tls(), url, PROBE_TIMEOUT));
    join_all(probes).await.into_iter().any(|response| match response {
        Ok(description) => serde_json::from_slice(&description).is_ok_and(is_older_process),
        Err(error) => matches!(error, DialError::NoDescription { .. }),
    })
}

fn refusal(node: &Registration, evidence: &'static str) -> StartFailure {
    Refusal::OlderNodeRuns { node: node.node_id.clone(), version: node.version.clone(), evidence }.into()
}
