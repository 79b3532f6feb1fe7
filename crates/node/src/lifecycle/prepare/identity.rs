//! Whether the settings still describe the running node.

use super::files::is_same_directory;
use super::{NextStart, Running, StepFailure};
use crate::cluster::manifest::cache::ClusterCache;
use crate::cluster::manifest::name::accepts_name;
use crate::config::NodeConfig;
use crate::membership::MemberFlags;
use crate::telemetry::rehearsals::Step;

/// Fails if the settings now name another data directory, cluster or member than the running node's.
pub(super) async fn check(next: &NextStart, running: &Running) -> Result<(), StepFailure> {
    let Running { node, started, .. } = running;
    let node = &*node.components;
    let changed = |what: String| Err(StepFailure::new(Step::Settings, what));

    if let Some((next_dir, current_dir)) = next.data_dir.as_ref().zip(started.data_dir.as_ref())
        && !is_same_directory(next_dir, current_dir).await
    {
        return changed(format!(
            "the data directory is now {}, but this node's data is in {}: change it back, or stop the node and move the data",
            next_dir.display(),
            current_dir.display()
        ));
    }

    let own_id = &node.config.cluster_id;
    let manifest = node.registry.store.newest();
    let is_accepted =
        |id: &String| id == own_id || manifest.as_ref().is_some_and(|manifest| accepts_name(manifest, id));
    if let Some(next_id) = next.cluster_id.as_ref().filter(|id| !is_accepted(id)) {
        return changed(format!("cluster_id is now {next_id:?}, but the data belongs to {own_id:?}: change it back"));
    }

    // A member may be renamed or move, but must not take the place of another member.
    let name_and_urls = |flags: &MemberFlags| (flags.join.name.clone(), flags.join.peer_urls.clone());
    let has_changed = |flags: &&MemberFlags| Some(name_and_urls(flags)) != started.member.as_ref().map(name_and_urls);
    let Some((flags, manifest)) = next.member.as_ref().filter(has_changed).zip(manifest) else { return Ok(()) };

    let me = &node.config.node_id;
    let registrations = node.registry.known_registrations().to_vec();
    let cache = ClusterCache { node_id: me.clone(), manifest, registrations };
    let mut config = NodeConfig::clone(&node.config);
    flags.resolve_from_disk(&mut config, &cache).await.map_err(|refusal| StepFailure::new(Step::Settings, refusal))?;
    if config.node_id != *me {
        return changed(format!(
            "the name and peer URLs are now those of {}, not {me}: change them back",
            config.node_id
        ));
    }
    Ok(())
}
