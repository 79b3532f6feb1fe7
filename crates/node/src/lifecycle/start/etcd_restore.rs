//! Decides whether a restored etcd data directory may replace the cluster in a bucket.

use super::challenge::Challenge;
use crate::cluster::manifest::store::ManifestStore;
use crate::cluster::peers::description::survey;
use crate::error::StartError;
use crate::lifecycle::rules;
use crate::membership::{name_of, share_a_url};
use netsy_bucket::control::manifest::Registration;
use netsy_bucket::control::member::UNSTARTED;
use netsy_net::tls::PeerTls;
use netsy_objects::Buckets;
use std::time::Duration;

/// Fails unless the cluster has a member with this name or peer URL, and none of its nodes shows life. The caller must
/// not be listening for peers.
pub async fn check_replaceable(
    buckets: &Buckets,
    name: &str,
    peer_urls: &[String],
    tls: Option<&PeerTls>,
    leader_timeout: Duration,
) -> Result<(), StartError> {
    let store = ManifestStore::new(buckets.control.clone());

    // The challenge's deadline depends on the voters. A damaged manifest is a reason to restore, not to refuse.
    if let Err(error) = store.read().await {
        tracing::debug!(%error, "the manifest of the cluster to replace cannot be read");
    }

    let registrations = store.registrations().await?;
    let is_this_member = |member: &Registration| name_of(member) == name || share_a_url(&member.peer_urls, peer_urls);
    if !registrations.iter().any(is_this_member) {
        return Err(StartError::Config(format!(
            "{} holds a cluster whose members ({:?}) have neither the name {name:?} nor the peer URL {:?}, so the restored \
             snapshot does not replace it: set NETSY_STORAGE_URL to an empty prefix, or to this cluster's own",
            store.describe(),
            registrations.iter().map(name_of).collect::<Vec<_>>(),
            peer_urls.join(",")
        )));
    }

    if let Some(refusal) = survey_members(&store, &registrations, tls).await {
        return Err(refusal);
    }

    // There is no Elector to challenge if the lock is missing or every node has announced its stop.
    let is_stopped = rules::is_cluster_stopped(&registrations, &store.voters());
    let Some((lock, version)) = store.read_lock().await? else { return Ok(()) };
    if is_stopped {
        return Ok(());
    }

    // The cluster may be alive but unreachable from here. Its Elector then responds by raising the lock's counter.
    let challenge = Challenge::send(&store, lock, &version, &registrations, leader_timeout).await?;
    tokio::time::sleep_until(challenge.deadline).await;
    match store.read_lock().await? {
        Some((renewed, _)) if challenge.is_answered_by(&renewed) => {
            Err(refusal(&store, &format!("{} renews the elector lock", renewed.node_id)))
        }
        _ => Ok(()),
    }
}

/// The error that [`check_replaceable`] would return because a member responds at its peer URL. Writes nothing.
pub async fn refusal_if_running(buckets: &Buckets, tls: Option<&PeerTls>) -> Result<Option<StartError>, StartError> {
    let store = ManifestStore::new(buckets.control.clone());
    Ok(survey_members(&store, &store.registrations().await?, tls).await)
}

/// The refusal to replace the cluster, if a member responds at its peer URL. Members that have never run are not asked.
async fn survey_members(store: &ManifestStore, members: &[Registration], tls: Option<&PeerTls>) -> Option<StartError> {
    let started = members.iter().filter(|member| member.incarnation != UNSTARTED).collect();
    let member = survey(tls, started).await.first()?.registration;
    Some(refusal(store, &format!("{:?} responds at {}", name_of(member), member.peer_urls.join(","))))
}

fn refusal(store: &ManifestStore, evidence: &str) -> StartError {
    StartError::Config(format!(
        "the cluster in {} is running ({evidence}), so the restored snapshot does not replace it. To restore, stop all its \
         members first; to replace only this member, empty its data directory; for a separate cluster, set \
         NETSY_STORAGE_URL to an empty prefix",
        store.describe()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::{alone, buckets};
    use netsy_api::ids::{Incarnation, NodeId, Nonce};
    use netsy_bucket::control::manifest::{ElectorLock, Voter};

    const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

    /// The restoring member has stopped, and the bucket has lost the registrations of the two other voters.
    #[tokio::test]
    async fn voters_without_a_registration_keep_their_prefix_while_they_renew_the_lock() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = alone(directory.path(), |config| config.copies_min = 1).await;
        let name = node.config().node_id.clone();
        node.finish().await;
        let buckets = buckets(directory.path()).await;
        let store = ManifestStore::new(buckets.control.clone());
        let (mut manifest, version) = store.read_versioned().await.expect("read").expect("a manifest");
        let voter =
            |n| Voter { node_id: NodeId::new(format!("lost{n}")).expect("a name"), incarnation: Incarnation(n) };
        manifest.voters = vec![voter(1), voter(2)];
        manifest.nonce = Nonce(1);
        store.swap(Some(&version), &manifest).await.expect("swapped");
        store.amend(&name, |registration| registration.stopped = true).await.expect("amended");
        let name = name.to_string();
        let check = || check_replaceable(&buckets, &name, &[], None, LEADER_TIMEOUT);
        tokio::time::pause();

        // An Elector with peers may read the lock this late.
        let renew = async {
            tokio::time::sleep(LEADER_TIMEOUT / 2).await;
            let (lock, version) = store.read_lock().await.expect("read").expect("a lock");
            let renewed = ElectorLock { counter: lock.counter + 1, nonce: Nonce(2), ..lock };
            store.swap_lock(Some(&version), &renewed).await.expect("renewed");
        };
        let refusal = tokio::join!(check(), renew).0.expect_err("the cluster is running");
        assert!(refusal.to_string().contains("renews the elector lock"), "{refusal}");

        check().await.expect("nobody renews the lock");
    }
}
