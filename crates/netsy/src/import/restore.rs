//! Plans an import under the contract of every restore.

use super::error::{ImportError, Result};
use super::{Earlier, Import};
use netsy_backup::contract::{Flags, TargetFacts};
use netsy_backup::{Prepared, RestoreSource};
use netsy_bucket::control::replication::Replication;
use netsy_etcd_files::EtcdDirectory;
use netsy_objects::{Bucket, BucketConfig};
use netsy_runtime::progress::Progress;
use std::sync::Arc;

/// Up to this many copies follow the number of members.
const AUTOMATIC_COPIES_MAX: usize = 2;

impl Import<'_> {
    /// etcd's database, with what its snapshot and the `earlier` cluster show about revisions, users, keys and durability.
    pub(super) async fn source(
        &self,
        directory: &EtcdDirectory,
        earlier: Option<&Earlier>,
        progress: &Progress,
    ) -> Result<RestoreSource> {
        let database = directory.database.clone();
        if !directory.summary.restored {
            return Ok(RestoreSource::etcd_database(database));
        }

        // Without a location, the restore accepts the prefix that the snapshot's cluster used as its target.
        // The import has its own checks that the earlier cluster has stopped.
        let mut source = RestoreSource::snapshot(database);
        source.facts.location = None;
        if let Some(earlier) = earlier {
            // The snapshot stays the source, and inherits that cluster's encryption and replication settings.
            source.replace(self.keys.attach(self.open_earlier(earlier).await?), progress).await?;
        }

        // The new members decide how they elect. A second voting member raises `copies_min` to 2 automatically, so that
        // value is not inherited from a cluster of several.
        let had_several_members = source.had_several_members();
        if let Some(replication) = &mut source.facts.replication {
            replication.voters_elect = None;
            if had_several_members && replication.copies_min as usize <= AUTOMATIC_COPIES_MAX {
                replication.copies_min = 1;
            }
        }
        Ok(source)
    }

    async fn open_earlier(&self, earlier: &Earlier) -> Result<Arc<dyn Bucket>> {
        let Earlier::Moved { prefix } = earlier else { return Ok(self.buckets.data.clone()) };
        let key_prefix = format!("{}/{prefix}", self.storage.key_prefix).trim_start_matches('/').to_owned();
        Ok(netsy_objects::open_read_only(&BucketConfig { key_prefix, ..self.storage.clone() }).await?)
    }

    /// Unless the import `replaces_cluster`, etcd's revisions continue, as etcdutl's flags have left them.
    pub(super) async fn prepare<'a>(
        &self,
        source: &'a RestoreSource,
        replaces_cluster: bool,
        members: usize,
        progress: &Progress,
    ) -> Result<Prepared<'a>> {
        let store = self.buckets.data.describe();
        let copies_min = self.stated.copies_min.unwrap_or(members.min(AUTOMATIC_COPIES_MAX)) as u32;
        let target = TargetFacts {
            location: store.clone(),
            cluster_id: self.cluster_id.to_owned(),
            is_named: true,
            replication: Replication { quorum: self.quorum, copies_min, voters_elect: None },
            stated: self.stated,
            is_command_known: true,
            wrapping_keys: self.keys.usable_names().await?,
        };

        let flags = Flags { keep_revisions: !replaces_cluster, ..Flags::default() };
        match Prepared::new(source, &target, &flags, progress).await {
            Err(netsy_backup::Error::Refused { refusal, .. }) => Err(ImportError::Refused { store, refusal }),
            prepared => Ok(prepared?),
        }
    }
}
