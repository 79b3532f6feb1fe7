//! Copies objects into a backup and reads them back.

use super::head::{first_seal, hex};
use super::plaintext;
use crate::error::{Error, Result};
use crate::point::{Moment, Point};
use crate::timeline::RetryDecision;
use crate::timeline::{Base, Timeline, start_of};
use futures::{StreamExt, TryStreamExt, stream};
use netsy_api::ids::ChunkSeq;
use netsy_bucket::control::manifest::SnapshotManifest;
use netsy_bucket::control::placeholder::BackupState;
use netsy_bucket::encryption::{KeyObject, KeyedBucket, key_id_of, manage};
use netsy_bucket::log::{ObjectLog, Source};
use netsy_bucket::read::{ReadError, get, objects_parallel};
use netsy_bucket::snapshot::{load_snapshot, read_snapshot_manifest};
use netsy_bucket::verify::keyless::check_object;
use netsy_objects::layout::KeyId;
use netsy_objects::resolve::create_resolved;
use netsy_objects::retry::{delete_all, list_all};
use netsy_objects::{Bucket, layout};
use netsy_runtime::memory;
use std::collections::{HashMap, HashSet};
use tokio::sync::Mutex;

/// The most small objects in memory at a time. Their copies mostly wait for round trips.
const SMALL_COPIES_PARALLEL: usize = 64;
const SMALL_OBJECT_BYTES: u64 = 1 << 20;

/// Adds the source's data keys and their new wrappings, and returns their IDs.
async fn copy_data_keys(source: &Timeline, target: &dyn Bucket) -> Result<HashSet<KeyId>> {
    let bucket = &**source.log.bucket();
    let mut copied = HashSet::new();
    for id in KeyObject::list(bucket).await? {
        match KeyObject::read(bucket, id).await {
            // An object that needs this key cannot be copied either, but there may be none.
            Err(error) if !error.is_retryable() => {
                source.record_damage(ReadError::Bad { key: error.key, reason: error.reason })
            }
            read => {
                manage::merge(&read?.0, target).await?;
                copied.insert(id);
            }
        }
    }
    Ok(copied)
}

pub(super) struct Copier<'a> {
    pub(super) source: &'a Timeline,
    pub(super) target: ObjectLog,
    /// The source's first seal, if this run has already found it intact.
    pub(super) source_seal: Option<ChunkSeq>,
    /// The keys that are known to be in the target, with their sizes.
    present: HashMap<String, u64>,
    /// The keys that this run adds or relies on. Only these may be deleted from the target as damaged.
    read_back: HashSet<String>,
    recopied: HashSet<String>,
    /// The data keys that this run has found in the target, or copied to it.
    data_keys: Mutex<HashSet<KeyId>>,
    /// The number and size of the objects that were copied.
    pub(super) objects: usize,
    pub(super) bytes: u64,
    /// Objects that the backup had lost were among them.
    pub(super) repaired: bool,
}

impl<'a> Copier<'a> {
    pub(super) fn new(source: &'a Timeline, target: KeyedBucket) -> Self {
        let target = ObjectLog::new(target, source.cluster_id());
        Self {
            source,
            target,
            source_seal: None,
            present: HashMap::new(),
            read_back: HashSet::new(),
            recopied: HashSet::new(),
            data_keys: Mutex::default(),
            objects: 0,
            bytes: 0,
            repaired: false,
        }
    }

    /// Copies the data keys, and lists the target, so that what it has is not copied again.
    pub(super) async fn listing(source: &'a Timeline, target: KeyedBucket) -> Result<Self> {
        plaintext::leave_out(source).await?;
        let data_keys = Mutex::new(copy_data_keys(source, &*target).await?);
        let present = list_all(&*target, "", None).await?.into_iter().map(|object| (object.key, object.size)).collect();
        Ok(Self { present, data_keys, ..Self::new(source, target) })
    }

    /// Whether the target listed every object of the latest state of `backup`.
    pub(super) async fn has_latest_state(&self, backup: &Timeline) -> Result<bool> {
        let catalog = backup.catalog().await?;
        Ok(catalog.bases.iter().any(|base| self.has_parts(base) && catalog.plan(start_of(base).seq).gap.is_none()))
    }

    pub(super) fn has_parts(&self, base: &Base) -> bool {
        base.iter().flat_map(|snapshot| &snapshot.parts).all(|part| self.present.contains_key(&part.key))
    }

    pub(super) fn size_of(&self, key: &str) -> Option<u64> {
        self.present.get(key).copied()
    }

    /// Copies the source's first seal if the target lacks it, and returns its number in that case. The seal identifies
    /// the history, so the source keeps it even when no restore point needs it.
    pub(super) async fn copy_first_seal(&mut self) -> Result<Option<ChunkSeq>> {
        // A failed attempt forgets the seal, so that the retry notices if the source has lost it.
        let seal = match self.source_seal.take() {
            Some(seq) => Some(seq),
            None => first_seal(self.source).await?.map(|(seq, _)| seq),
        };

        let absent_seal = seal.filter(|seq| !self.present.contains_key(&layout::chunk(*seq)));
        self.copy_small(absent_seal.map(layout::chunk)).await?;
        self.source_seal = seal;
        Ok(absent_seal)
    }

    /// Copies an object again whose copy is damaged.
    pub(super) async fn replace(&mut self, key: String) -> Result<()> {
        delete_all(&**self.target.bucket(), std::slice::from_ref(&key)).await?;
        self.present.remove(&key);
        self.copy_and_check(key).await
    }

    /// Copies an object that the target lacks, and reads it back.
    pub(super) async fn copy_and_check(&mut self, key: String) -> Result<()> {
        self.copy_small([key.clone()]).await?;
        Ok(check_object(&**self.target.bucket(), &key).await?)
    }

    /// Succeeds if another attempt, with a new listing of the source, may get further.
    pub(super) async fn recover_from(&mut self, error: ReadError) -> Result<()> {
        if let ReadError::Bad { key, .. } = &error
            && self.read_back.contains(key)
        {
            delete_all(&**self.target.bucket(), std::slice::from_ref(key)).await?;
            self.present.remove(key);
            // The copy may be damaged and the original intact.
            if self.recopied.insert(key.clone()) {
                return Ok(());
            }
        }
        if self.source.record_failed_read(error.clone())? == RetryDecision::ListAgain {
            return Ok(());
        }
        Err(self.source.unavailable(Point::Latest, Some(error)).await)
    }

    /// Adds the log objects that follow `state`, and moves its end. Returns their last entry.
    pub(super) async fn append(&mut self, state: &mut BackupState, objects: Vec<Source>) -> Result<Option<Moment>> {
        let (small, large): (Vec<&Source>, Vec<&Source>) =
            objects.iter().partition(|object| object.bytes() <= SMALL_OBJECT_BYTES);
        self.copy_small(small.into_iter().map(Source::key).collect::<Vec<_>>()).await?;
        self.copy(large.into_iter().map(Source::key).collect(), objects_parallel()).await?;
        state.log_bytes += objects.iter().map(Source::bytes).sum::<u64>();
        let mut pieces = self.target.read(objects);
        let mut end = None;
        while let Some(piece) = pieces.try_next().await? {
            state.end.follow(&piece)?;
            state.end_checksum = piece.chunks.last().map(|chunk| hex(chunk.checksum));
            end = piece.entries.last().map(|entry| Moment::of(entry)).or(end);
        }
        if let Some((_, last)) = state.stretches.last_mut() {
            *last = state.end.seq;
        }
        Ok(end)
    }

    pub(super) async fn copy_snapshot(&mut self, snapshot: &SnapshotManifest) -> Result<()> {
        self.copy(snapshot.parts.iter().map(|part| part.key.clone()).collect(), objects_parallel()).await?;
        load_snapshot(self.target.bucket().clone(), snapshot).try_for_each(async |_| Ok(())).await?;
        self.copy_small([layout::snapshot_manifest(snapshot.last_index)]).await?;
        read_snapshot_manifest(self.target.bucket(), self.target.cluster_id(), snapshot.last_index).await?;
        Ok(())
    }

    pub(super) async fn copy_small(&mut self, keys: impl IntoIterator<Item = String>) -> Result<()> {
        self.copy(
            keys.into_iter().collect(),
            memory::READ_AHEAD.count(SMALL_OBJECT_BYTES as usize, SMALL_COPIES_PARALLEL),
        )
        .await
    }

    /// Skips objects that are present: reading back checks them too.
    async fn copy(&mut self, mut keys: Vec<String>, parallel: usize) -> Result<()> {
        self.read_back.extend(keys.iter().cloned());
        keys.retain(|key| !self.present.contains_key(key));
        let timeline = self.source;
        let source = timeline.log.bucket();
        let target = self.target.bucket();
        let data_keys = &self.data_keys;
        let copy = async |key: String| {
            let bytes = get(&**source, &key).await?;
            plaintext::check_object(timeline, &key, &bytes)?;

            // After a rotation during this run.
            if let Some(id) = key_id_of(&bytes)
                && let mut copied_data_keys = data_keys.lock().await
                && !copied_data_keys.contains(&id)
            {
                manage::merge(&KeyObject::read(&**source, id).await?.0, &**target).await?;
                copied_data_keys.insert(id);
            }
            create_resolved(&**target, &key, bytes.clone(), &|stored| stored == bytes).await?;
            Ok::<_, Error>((key, bytes.len()))
        };
        let mut in_flight = stream::iter(keys).map(copy).buffer_unordered(parallel);
        while let Some((key, bytes)) = in_flight.try_next().await? {
            self.present.insert(key, bytes as u64);
            self.source.progress.add(bytes);
            self.objects += 1;
            self.bytes += bytes as u64;
        }
        Ok(())
    }
}
