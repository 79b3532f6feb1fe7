//! Everything that needs a snapshot of etcd: the first copy, catching up after a compaction, users, and the comparison.

use super::blocking;
use super::connection::Failure;
use super::error::{MigrationError, refuse};
use super::follower::{Follower, transition};
use super::scratch_file::ScratchFile;
use super::spool::{SPOOL_BYTES_MAX, Spool};
use crate::migration::image::EtcdImage;
use crate::rpc::Rpc;
use futures::TryStreamExt;
use netsy_api::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use netsy_api::record::Migration;
use netsy_api::record::migration::State;
use netsy_mvcc::mirror::Step;
use netsy_node::export::StateExport;
use std::io;
use std::mem::{replace, take};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;

/// One proposal holds the store's lock, so it ends at whichever of these it reaches first.
pub(super) const BATCH_BYTES: usize = 2 << 20;
pub(super) const BATCH_REVISIONS: usize = 1024;
const BLOB_TIMEOUT: Duration = Duration::from_secs(20);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);

impl Follower<'_> {
    /// Appends what etcd has beyond this cluster's revision, and starts to follow.
    pub(super) async fn copy(&self, record: &Arc<Migration>) -> Result<(), MigrationError> {
        self.commit(vec![]).await?;
        let file = ScratchFile::create(&self.node.config().data_dir).await?;
        let spool = Spool { file, bytes_max: SPOOL_BYTES_MAX };
        let member = self.etcd.member().await?;
        let responses = member.watch_all(self.etcd.revision(&member, 0).await?).await?;
        let recording = async {
            let Err(error) = spool.record(responses.map_err(|status| Failure::Status(status.into()))).await;
            tracing::warn!(
                event = "migration_spool_ended",
                %error,
                "cannot record etcd's changes during the copy; reading the rest from its history afterwards"
            );
            std::future::pending::<!>().await
        };
        tokio::select! {
            biased;
            outcome = self.copy_and_replay(record, &spool) => outcome,
            never = recording => never,
        }
    }

    /// Copies a snapshot of etcd, replays the changes that `spool` has recorded meanwhile, and enters `Following`.
    async fn copy_and_replay(&self, record: &Arc<Migration>, spool: &Spool) -> Result<(), MigrationError> {
        let (mut image, file) = self.download().await?;
        self.shared.report("copy", Ok(()));
        self.commit(vec![Step::Grant(take(&mut image.leases))]).await?;

        let local = self.node.export_state().await?;
        let (batches, mut ready) = mpsc::channel(1);
        let is_first_copy = local.revision.0 == 1;
        let reading = blocking(move || read_batches(&image, local, &batches).map(|()| image));
        while let Some(batch) = ready.recv().await {
            self.commit(batch).await?;
        }
        let mut image = reading.await?;

        let compaction = Step::Compact(image.compact_revision);
        let auth = Step::Auth(take(&mut image.records));

        // etcd may have been restored since the earlier part was copied.
        if is_first_copy {
            drop(image);
        } else {
            let local = self.node.export_state().await?;
            if let Some(difference) = blocking(move || image.difference(&local)).await? {
                return Err(MigrationError::Diverged(format!("{difference}; start again on an empty bucket")));
            }
        }
        file.free().await;

        self.shared.progress.begin("applying the writes made during the copy");
        spool.replay(self.node.revision(), &self.shared.progress, |steps| self.commit_revisions(steps)).await?;

        // The revision from before the copy would show no lag. With 0, `follow` waits for the next poll.
        self.etcd.last_revision.store(0, Ordering::Relaxed);
        // Nothing is served before this commit.
        self.shared.auth_is_stale.store(false, Ordering::Relaxed);
        self.commit(vec![compaction, auth, transition(record, record.entering(State::Following))]).await
    }

    /// Only a snapshot has the password hashes.
    pub(super) async fn refresh_auth(&self) -> Result<(), MigrationError> {
        if self.etcd.trusted_member().await?.auth_differs(&self.node.auth()).await? {
            let (image, _file) =
                self.download().await.inspect_err(|_| self.shared.auth_is_stale.store(true, Ordering::Relaxed))?;
            self.commit(vec![Step::Auth(image.records)]).await?;
        }
        self.shared.auth_is_stale.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Fails unless both sides have the same keys. Users and lease TTLs are brought up to date instead.
    pub(super) async fn compare(&self) -> Result<(), MigrationError> {
        // Taken first, so that no compaction deletes the snapshot's revision.
        let mut local = self.node.export_state().await?;
        let (mut image, file) = self.download().await?;
        let leases = take(&mut image.leases);
        let records = take(&mut image.records);

        let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, self.node.wait_revision(image.revision));
        let Ok(caught_up) = caught_up.await else {
            return refuse(format!(
                "netsy has not reached etcd's revision {} within {CATCH_UP_TIMEOUT:?}",
                image.revision
            ));
        };
        caught_up.and(local.extend().await)?;

        if let Some(difference) = blocking(move || image.difference(&local)).await? {
            return Err(MigrationError::Diverged(format!(
                "{difference}; check etcd with `etcdctl endpoint hashkv --cluster`, and start again on an empty bucket"
            )));
        }

        // Before the fence, whose commits would wait for it.
        file.free().await;

        for (id, ttl_seconds) in leases {
            self.shared.grants.record(id, ttl_seconds);
        }
        self.commit(vec![Step::Auth(records)]).await?;
        self.shared.auth_is_stale.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// The image reads from the file.
    async fn download(&self) -> Result<(EtcdImage, ScratchFile), MigrationError> {
        let progress = self.shared.progress.clone();
        let directory = &self.node.config().data_dir;
        // A connection of its own, so that forwarded requests do not queue behind the snapshot.
        let member = self.etcd.connect(&self.etcd.member().await?.url).await?;
        progress.begin("downloading etcd's snapshot");
        let failed = |error: io::Error| {
            io::Error::other(format!("cannot store etcd's snapshot in {}: {error}", directory.display()))
        };
        let file = ScratchFile::create(directory).await?;
        let mut buffer = vec![];
        let mut blobs = member.within(BLOB_TIMEOUT, member.stream(Rpc::Snapshot, SnapshotRequest {})).await?;
        while let Some(SnapshotResponse { blob, .. }) = member.within(BLOB_TIMEOUT, member.next(&mut blobs)).await? {
            progress.add(blob.len());
            buffer.extend_from_slice(&blob);
            if buffer.len() >= BATCH_BYTES {
                file.append(replace(&mut buffer, Vec::with_capacity(BATCH_BYTES))).await.map_err(failed)?;
            }
        }
        file.append(buffer).await.map_err(failed)?;
        Ok((file.read(move |file| EtcdImage::read(file.try_clone()?, &progress)).await?, file))
    }
}

fn read_batches(image: &EtcdImage, local: StateExport, batches: &mpsc::Sender<Vec<Step>>) -> io::Result<()> {
    let send = |batch| batches.blocking_send(batch).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe));
    let mut batch = vec![];
    let mut bytes = 0;
    image.revisions_after(local, |revision, changes| {
        bytes += changes.iter().map(|change| change.payload_bytes()).sum::<usize>();
        batch.push(Step::Revision(revision, changes));
        if bytes >= BATCH_BYTES || batch.len() >= BATCH_REVISIONS {
            bytes = 0;
            send(take(&mut batch))?;
        }
        Ok(())
    })?;
    send(batch)
}
