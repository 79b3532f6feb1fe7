//! A backup's placeholder: whose backup it is, and how far it is complete.

use super::plaintext;
use crate::error::{Error, Result};
use crate::restore::{check_empty, random};
use crate::retention::Retention;
use crate::timeline::{Catalog, Timeline};
use netsy_api::ids::{ChunkSeq, ClusterIdentity, Nonce};
use netsy_bucket::control::placeholder::{
    BackupDetails, BackupState, BackupUpkeep, ClusterObject, Contents, Placeholder,
};
use netsy_bucket::encryption::{KeyedBucket, lacks_key};
use netsy_bucket::log::ObjectLog;
use netsy_bucket::read::ReadError;
use netsy_objects::retry::retried;
use netsy_objects::{Version, layout};
use netsy_runtime::progress::Progress;

pub(super) struct Head {
    log: ObjectLog,
    origin: Option<String>,
    /// The source's first seal, as [`Head::claim`] found it.
    pub(super) source_seal: Option<ChunkSeq>,
    /// What the backup records about its source. A save takes `retention_ms` from `retention` instead.
    pub(super) details: BackupDetails,
    pub(super) retention: Retention,
    /// `None` until the first run has finished.
    pub(super) state: Option<BackupState>,
    pub(super) upkeep: BackupUpkeep,
    version: Option<Version>,
}

impl Head {
    /// Reads the backup of `source` in `target`, or starts one if that is empty. `retention` applies only to a new one.
    pub(super) async fn claim(source: &Timeline, target: KeyedBucket, retention: Option<Retention>) -> Result<Self> {
        // Refuses a source without encryption if a wrapping key is configured.
        plaintext::check_source(source).await?;

        // The backup is read back with its own copies of the data keys.
        let target = match source.log.bucket().keyring() {
            Some(keyring) => keyring.settings().attach(target.plain().clone()),
            None => target,
        };
        let (source_seal, checksum) = first_seal(source).await?.unzip();
        let origin = checksum.map(hex);

        let Some((ClusterObject::Placeholder(placeholder), version)) = ClusterObject::read(&*target).await? else {
            check_empty(&*target).await?;
            let log = ObjectLog::new(target, source.cluster_id());
            // The copy of a backup must not drop points that the original keeps.
            let retention = retention.or(source.claims.retention).unwrap_or(Retention::INITIAL);
            let details = BackupDetails {
                cluster_uid: source.cluster_uid(),
                retention_ms: retention.millis(),
                replication: source.claims.replication,
                location: source.claims.location.clone(),
                data_key: source.claims.data_key,
            };
            let upkeep = BackupUpkeep::default();
            let mut head = Self { log, origin, source_seal, details, retention, state: None, upkeep, version: None };
            head.save(None).await?;
            return Ok(head);
        };

        let details = placeholder.details();
        let Contents::Backup { origin: saved_origin, state } = placeholder.holds else {
            return Err(Error::unusable(target.describe(), placeholder.refusal()));
        };
        let has_other_origin = saved_origin.is_some() && origin.is_some() && saved_origin != origin;

        let log = ObjectLog::new(target, &placeholder.cluster_id);
        let retention = Retention::from_millis(details.retention_ms);
        let origin = saved_origin.or(origin);
        let upkeep = placeholder.upkeep;
        let mut head = Self { log, origin, source_seal, details, retention, state, upkeep, version: Some(version) };
        if has_other_origin {
            return Err(head.other_history(source));
        }
        // Also fails if the source has another cluster ID or identity than the backup.
        head.adopt_identity(source)?;
        Ok(head)
    }

    /// Fails for another cluster. The next save records the source's identity, if the backup predates it, and the
    /// source's replication settings, location and data key.
    pub(super) fn adopt_identity(&mut self, source: &Timeline) -> Result<()> {
        let differs = self.details.cluster_uid.zip(source.cluster_uid()).is_some_and(|(own, other)| own != other);
        if differs || self.log.cluster_id() != source.cluster_id() {
            return Err(self.other_history(source));
        }
        self.details.cluster_uid = self.details.cluster_uid.or(source.cluster_uid());
        self.details.replication = source.claims.replication.or(self.details.replication);
        self.details.location = source.claims.location.clone().or(self.details.location.take());
        self.details.data_key = source.claims.data_key;
        Ok(())
    }

    /// Fails if the source's log is shorter than the backup's, or has another chunk where that ends.
    pub(super) async fn check_history(&self, source: &Timeline, catalog: &Catalog) -> Result<()> {
        let Some(state) = &self.state else { return Ok(()) };
        let end = state.end.seq;
        let mut differs = catalog.end < end;
        if let Some(object) = catalog.plan(ChunkSeq(end.0.saturating_sub(1))).objects.first()
            && let Some(expected) = &state.end_checksum
        {
            let piece = source.read(*object).await?;
            differs |= piece.chunks.iter().any(|chunk| chunk.seq == end && hex(chunk.checksum) != *expected);
        }
        if differs { Err(self.other_history(source)) } else { Ok(()) }
    }

    pub(super) fn other_history(&self, source: &Timeline) -> Error {
        let named = |name: &str, uid: Option<ClusterIdentity>| match uid {
            Some(uid) => format!("{name} with identity {uid}"),
            None => name.to_owned(),
        };
        let reason = format!(
            "it is a backup of another cluster or history ({}) than that in {} ({}): correct --to or the source, or use a \
             new prefix, also after a restore",
            named(self.log.cluster_id(), self.details.cluster_uid),
            source.name(),
            named(source.cluster_id(), source.cluster_uid()),
        );
        Error::unusable(self.target().describe(), reason)
    }

    pub(super) fn target(&self) -> &KeyedBucket {
        self.log.bucket()
    }

    /// The backup as it was last saved.
    pub(super) fn timeline(&self, progress: &Progress) -> Timeline {
        Timeline::of(self.log.clone(), self.state.clone(), progress)
    }

    /// Whether the placeholder has been deleted.
    pub(super) async fn is_gone(&self) -> Result<bool> {
        let target = &**self.target();
        Ok(retried(target, || target.get(layout::CLUSTER)).await?.is_none())
    }

    /// Writes a deleted placeholder again. It names the same history, so that no other source is mixed into what is left.
    pub(super) async fn reinstate(&mut self) -> Result<()> {
        if !self.is_gone().await? {
            return Ok(());
        }

        let backup = self.timeline(&Progress::default());
        let is_emptied = backup.catalog().await.is_ok_and(|catalog| catalog.bases.is_empty());
        let state = if is_emptied { None } else { self.state.clone() };
        self.version = None;
        self.save(state).await
    }

    /// Fails if another command has written the placeholder since this one read it.
    pub(super) async fn save(&mut self, state: Option<BackupState>) -> Result<()> {
        let holds = Contents::Backup { origin: self.origin.clone(), state: state.clone() };
        let details = BackupDetails { retention_ms: self.retention.millis(), ..self.details.clone() };
        let mut placeholder = Placeholder::new(self.log.cluster_id(), Nonce(random()?), holds).with_details(details);
        placeholder.upkeep = self.upkeep.clone();
        let written = ClusterObject::Placeholder(placeholder).swap(&**self.target(), self.version.as_ref()).await?;
        if written.is_none() {
            return Err(Error::unusable(self.target().describe(), "another command wrote to it meanwhile: try again"));
        }
        self.state = state;
        self.version = written;
        Ok(())
    }
}

/// The number and checksum of the seal that began the cluster. An imported or restored cluster has it second.
pub(super) async fn first_seal(timeline: &Timeline) -> Result<Option<(ChunkSeq, u64)>> {
    for seq in [ChunkSeq(1), ChunkSeq(2)] {
        match timeline.log.read_chunk(seq).await {
            Ok(Some(chunk)) if chunk.meta.is_seal() => return Ok(Some((seq, chunk.checksum))),
            Ok(_) => {}
            // A seal is never encrypted.
            Err(ReadError::Store(error)) if lacks_key(&error) => {}
            Err(ReadError::Store(error)) => return Err(error.into()),
            Err(error) if timeline.damage().iter().any(|known| known.key() == error.key()) => break,
            Err(error) => return timeline.record_failed_read(error).map(|_| None),
        }
    }
    Ok(None)
}

pub(super) fn hex(checksum: u64) -> String {
    format!("{checksum:016x}")
}
