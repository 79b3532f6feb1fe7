//! A cluster that comes back from its bucket with empty disks.

use super::fit::BucketView;
use super::owner::survey_cluster;
use crate::cluster::manifest::store::ManifestStore;
use crate::handle::Node;
use crate::host::clock::unix_millis;
use crate::lifecycle::settings::NodeSettings;
use crate::membership::operator::end_at;
use crate::refusal::{Refusal, StartFailure};
use netsy_bucket::control::import::ImportRecord;
use netsy_bucket::control::manifest::Registration;

/// Keeps a node with an empty disk from reviving a cluster under CAs that none of its nodes trusted. That is what a
/// reinstallation looks like, and it would give the old data to the holders of new certificates.
pub(super) async fn check_cas(
    settings: &NodeSettings,
    store: &ManifestStore,
    view: &BucketView,
) -> Result<(), StartFailure> {
    // Without a manifest and an identity, the bucket has no cluster to revive.
    let (Some(_), Some(uid)) = (&view.manifest, view.uid) else { return Ok(()) };
    let operator_allows_resuming = settings.resume_cluster == Some(uid);
    if settings.trusted_cas.is_empty() || operator_allows_resuming {
        return Ok(());
    }

    let mut recorded: Vec<_> = view.registrations.iter().flat_map(Registration::trusted_cas).collect();
    recorded.sort();
    recorded.dedup();
    let shares_a_ca = recorded.iter().any(|ca| settings.trusted_cas.contains(ca));
    if recorded.is_empty() || shares_a_ca {
        return Ok(());
    }

    // Running nodes may have reloaded their CAs since they registered, and joining them revives nothing.
    let running_nodes = survey_cluster(settings, Some(uid), &view.registrations).await;
    if !running_nodes.is_empty() {
        return Ok(());
    }

    let refusal = Refusal::OtherCas {
        data_dir: settings.config.data_dir.clone(),
        store: store.describe(),
        name: settings.config.cluster_id.clone(),
        uid,
        recorded,
        own: settings.trusted_cas.clone(),
    };
    Err(refusal.into())
}

/// Logs what a node with an empty disk found in a used bucket, unless it only joined a running cluster or an import
/// has just filled the bucket. The node `was_alone` if no other node was registered as running when it started.
pub(super) async fn announce(node: Node, was_alone: bool) {
    let store = &node.components.registry.store;
    let manifest_at_start = store.newest();
    if node.serving().await.is_err() {
        return;
    }

    let has_only_joined = !was_alone && !node.is_primary();
    if has_only_joined {
        return;
    }

    if let Some(manifest) = manifest_at_start
        && ImportRecord::of(&manifest).is_some()
    {
        // An import writes term 1, and the first Primary may already have begun term 2.
        let is_first_start = manifest.term.0 == 1 || node.term().0 == 2;
        if is_first_start {
            return;
        }
    }

    let last_write = end_at(&node.components, node.components.driver.log_before(node.term())).await.time;
    let age_seconds = last_write.map(|time| unix_millis().0.saturating_sub(time.0).max(0) / 1_000);
    let keys = node.status().keys;
    let age = age_seconds.map_or_else(|| "unknown".to_owned(), ago);
    tracing::warn!(
        event = "cluster_resumed",
        cluster_uid = store.cluster_uid().map(tracing::field::display),
        store = store.describe(),
        revision = node.revision().0,
        keys,
        age_seconds,
        "started with an empty disk and resumed the cluster {:?} from the bucket: {keys} keys, last write {age}",
        node.components.config.cluster_id
    );
}

/// Formats an age in the largest unit that fits at least twice, so that the plural is right.
fn ago(seconds: i64) -> String {
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "seconds"));
    format!("{} {unit} ago", seconds / length)
}
