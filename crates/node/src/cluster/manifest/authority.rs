//! Whether the voters' disks or the bucket are in charge of a cluster.
//!
//! [`Authority`] follows the cluster's configuration. Three facts about the moment are the engine's, and stay apart from it:
//! whether the voters could elect right now (`Driver::is_delegated`), whether this Primary's log is final
//! (`Driver::leads_from_disks`), and under which manifest a term may exist that the bucket does not show
//! (`Registry::leads_under`).

use netsy_bucket::control::manifest::ClusterManifest;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Authority {
    /// `replication.elections` is `"bucket"`, or there is no cluster yet.
    Bucket,
    /// The setting is `"voters"`, but the bucket commits and elects, because the voters are too few or `quorum` is 0.
    Suspended,
    /// The setting is `"voters"`, and the last node has given up its vote (R21).
    Stopped,
    /// The voters commit and elect, so the bucket is compared with what they know (R19).
    Disks,
}

impl Authority {
    /// Who is in charge according to `manifest`, which is `None` before the cluster exists.
    pub(crate) fn of(manifest: Option<&ClusterManifest>, holds_delegation: bool) -> Self {
        let Some(manifest) = manifest else { return Self::Bucket };

        // A delegation lets the voters elect without the bucket. It may stem from a later manifest that this node missed.
        if holds_delegation {
            return Self::Disks;
        }
        if !manifest.voters_elect() {
            return Self::Bucket;
        }

        // The last node to stop empties the voter set.
        if manifest.voters.is_empty() {
            return Self::Stopped;
        }

        let always_commits_through_bucket = manifest.quorum == 0;
        let has_too_few_voters = manifest.voters.len() < manifest.copies_min as usize;
        if always_commits_through_bucket || has_too_few_voters { Self::Suspended } else { Self::Disks }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_disks_are_in_charge_only_with_a_commit_quorum_or_a_delegation() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = crate::test_nodes::alone(directory.path(), |_| ()).await;
        let mut manifest = node.components.registry.store.newest().expect("a manifest");
        node.finish().await;
        let voter = netsy_bucket::control::manifest::Voter {
            node_id: manifest.primary.node_id.clone(),
            incarnation: manifest.primary.incarnation,
        };
        for (voters_elect, voters, quorum, expected) in [
            (false, 3, -1, Authority::Bucket),
            (true, 0, -1, Authority::Stopped),
            (true, 1, -1, Authority::Suspended),
            (true, 3, 0, Authority::Suspended),
            (true, 2, -1, Authority::Disks),
        ] {
            manifest.voters = vec![voter.clone(); voters];
            manifest.quorum = quorum;
            manifest.copies_min = 2;
            netsy_bucket::control::elections::record(voters_elect, &mut manifest.extra);
            assert_eq!(Authority::of(Some(&manifest), false), expected, "{voters} voters, quorum {quorum}");
            assert_eq!(Authority::of(Some(&manifest), true), Authority::Disks);
        }
        assert_eq!(Authority::of(None, true), Authority::Bucket);
    }
}
