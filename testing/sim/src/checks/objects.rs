//! Checks every change to the bucket (docs/internals/protocol.md, R1 to R4 and section 6).

use super::keys::KeyChecks;
use super::log::CommittedLog;
use crate::journal::Journal;
use bytes::Bytes;
use netsy_api::ids::{ChunkSeq, NodeId, Revision};
use netsy_api::log::{Entry, Mutation, Row};
use netsy_bucket::control::manifest::{ClusterManifest, JsonObject, SnapshotManifest, is_corrupt};
use netsy_bucket::encryption::EncryptedSnapshotManifest;
use netsy_bucket::format::chunk::decode_chunk_with;
use netsy_bucket::format::part::decode_part_with;
use netsy_bucket::format::segment::decode_segment_with;
use netsy_bucket::format::{ChunkFile, ChunkInfo};
use netsy_objects::layout::SnapshotKey;
use netsy_objects::{Object, layout};
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

type Checked = Result<(), Box<dyn Error>>;

pub(crate) struct ObjectChecks {
    journal: Arc<Journal>,
    /// Every chunk of the object log, deleted or not. Chunk `n` is at `n - 1`.
    chunks: Vec<ChunkFile>,
    pub(crate) keys: KeyChecks,
    /// The bucket has lost objects, so chunk numbers may be skipped or used again (R29). `chunks` is no longer kept.
    pub(crate) has_gaps: bool,
    /// The bucket holds another cluster for the moment.
    pub(crate) is_occupied: bool,
}

impl ObjectChecks {
    pub(crate) fn new(journal: Arc<Journal>) -> Self {
        Self { journal, chunks: vec![], keys: KeyChecks::default(), has_gaps: false, is_occupied: false }
    }

    /// `objects` does not include the write yet.
    pub(crate) fn written(
        &mut self,
        log: &mut CommittedLog,
        objects: &BTreeMap<String, Object>,
        key: &str,
        bytes: &Bytes,
    ) {
        let checked = if layout::parse_chunk(key).is_some() {
            if objects.contains_key(key) {
                Err("a chunk was overwritten".into())
            } else {
                self.chunk_written(log, bytes)
            }
        } else if layout::parse_segment(key).is_some() {
            self.segment_written(bytes)
        } else if let Some(SnapshotKey::Manifest(_)) = layout::parse_snapshot(key) {
            self.snapshot_written(log, objects, bytes)
        } else if layout::parse_snapshot(key).is_some() {
            self.part_written(bytes)
        } else if key == layout::CLUSTER {
            self.manifest_written(log, objects.get(key), bytes)
        } else {
            Ok(())
        };
        if let Err(error) = checked {
            self.journal.violation(format!("{key}: {error}"));
        }
    }

    /// R31: a deposed Primary that has not heard of a move may still extend the old bucket's log, but only with committed entries.
    pub(crate) fn chunk_written_to_old_bucket(&self, log: &mut CommittedLog, bytes: &Bytes) {
        match decode_chunk_with(bytes, self.keys.key_of(bytes)).map(|chunk| chunk.meta.last_index) {
            Ok(last) if last.0 == 0 || log.entries.contains_key(&last) => {
                log.uploaded_to_old_bucket = log.uploaded_to_old_bucket.max(last);
            }
            Ok(last) => self.journal.violation(format!("an old bucket got entry {last}, which is not committed")),
            Err(error) => self.journal.violation(format!("an old bucket got a bad chunk: {error}")),
        }
    }

    pub(crate) fn deleted(&self, key: &str) {
        let Some(seq) = layout::parse_chunk(key).filter(|_| !self.has_gaps) else { return };
        self.journal.count("chunk deleted");
        if self.chunk(seq).is_some_and(|chunk| chunk.meta.is_seal()) {
            self.journal.violation(format!("seal {seq} was deleted"));
        }
        if seq.0 == self.chunks.len() as u64 {
            self.journal.violation(format!("chunk {seq} was deleted although it is the newest"));
        }
    }

    /// How many seals of the object log `node` has written.
    pub(crate) fn seals_by(&self, node: &NodeId) -> usize {
        self.chunks.iter().filter(|chunk| chunk.meta.is_seal() && chunk.meta.node_id == *node).count()
    }

    fn chunk(&self, seq: ChunkSeq) -> Option<&ChunkFile> {
        self.chunks.get(seq.0.checked_sub(1)? as usize)
    }

    fn manifest_written(&mut self, log: &mut CommittedLog, before: Option<&Object>, bytes: &Bytes) -> Checked {
        let new = ClusterManifest::from_json(bytes)?;
        if let Some(before) = before.filter(|before| !is_corrupt(&before.bytes)) {
            log.manifest_written(&ClusterManifest::from_json(&before.bytes)?, &new);
        }
        Ok(self.keys.manifest_written(new.encryption().map(|state| state.key))?)
    }

    fn part_written(&self, bytes: &Bytes) -> Checked {
        let rows = decode_part_with(bytes, self.keys.key_of(bytes))?.rows;
        Ok(rows.last().map_or(Ok(()), |last| self.keys.check(bytes, last.index))?)
    }

    fn chunk_written(&mut self, log: &mut CommittedLog, bytes: &Bytes) -> Checked {
        let chunk = decode_chunk_with(bytes, self.keys.key_of(bytes))?;
        if self.has_gaps {
            return Ok(log.upload_after_gap(&chunk.entries, chunk.meta.last_index)?);
        }
        if let Some(first) = self.chunk(chunk.meta.seq) {
            // Garbage collection left a gap. Only a late retry or a stale seal may fill it.
            self.journal.count("write into a gap");
            let is_harmless = chunk.meta.is_seal() || chunk.checksum == first.checksum;
            return if is_harmless { Ok(()) } else { Err("other entries replaced a deleted chunk".into()) };
        }
        let (meta, term) = (&chunk.meta, self.chunks.last().map(|last| last.meta.term));
        let (seq, index) = (self.chunks.len() as u64, log.uploaded.len() as u64);
        if meta.seq.0 != seq + 1 || meta.first_index.0 != index + 1 || Some(meta.term) < term {
            let ends = format!("ends at chunk {seq}, entry {index} and term {term:?}");
            return Err(
                format!("it starts at entry {} in term {}, but the log {ends}", meta.first_index, meta.term).into()
            );
        }
        if !meta.is_seal() {
            self.keys.chunk_written(bytes, meta.first_index)?;
        }
        log.upload(&chunk.entries);
        self.chunks.push(chunk);
        Ok(())
    }

    fn segment_written(&self, bytes: &Bytes) -> Checked {
        self.journal.count("segment written");
        let is_foreign = |info: &&ChunkInfo| self.chunk(info.seq).is_none_or(|chunk| ChunkInfo::of(chunk) != **info);
        let segment = decode_segment_with(bytes, self.keys.key_of(bytes))?;
        segment.entries.last().map_or(Ok(()), |last| self.keys.check(bytes, last.index))?;
        match segment.chunks.iter().find(is_foreign).filter(|_| !self.has_gaps) {
            Some(info) => Err(format!("its chunk {} is not the object log's", info.seq).into()),
            None => Ok(()),
        }
    }

    fn snapshot_written(&self, log: &CommittedLog, objects: &BTreeMap<String, Object>, bytes: &Bytes) -> Checked {
        let manifest = match self.keys.key_of(bytes) {
            Some(key) => EncryptedSnapshotManifest::from_json(bytes)?.decrypt(key)?,
            None => SnapshotManifest::from_json(bytes)?,
        };
        if !self.has_gaps && self.chunk(manifest.seq).is_none_or(|chunk| chunk.meta.last_index != manifest.last_index) {
            return Err(format!("chunk {} does not end at entry {}", manifest.seq, manifest.last_index).into());
        }
        let mut rows = vec![];
        for part in &manifest.parts {
            // A manifest that arrives late may have lost parts. Loaders skip it.
            let Some(object) = objects.get(&part.key) else { return Ok(()) };
            rows.extend(decode_part_with(&object.bytes, self.keys.key_of(&object.bytes))?.rows);
        }
        let entries =
            log.uploaded.get(..manifest.last_index.0 as usize).ok_or("it has entries that were never uploaded")?;
        check_rows(&rows, entries, manifest.compact_revision)
    }
}

/// Whether `rows` are mutations of `entries`, and give the same keys at every revision from `compacted` on.
fn check_rows(rows: &[Row], entries: &[Arc<Entry>], compacted: Revision) -> Checked {
    let log: Vec<_> =
        entries.iter().flat_map(|entry| entry.numbered().map(|(revision, _, mutation)| (revision, mutation))).collect();
    let logged = |row: &Row| log.get(row.position.0 as usize - 1).copied();
    if let Some(row) = rows.iter().find(|row| logged(row) != Some((row.revision, &row.mutation))) {
        return Err(format!("{row:?} differs from the log's {:?}", logged(row)).into());
    }
    let (found, expected) = (
        history(rows.iter().map(|row| (row.revision, &row.mutation)), compacted),
        history(log.iter().copied(), compacted),
    );
    if found == expected {
        Ok(())
    } else {
        Err(format!("its rows give {found:?}, but the log gives {expected:?}").into())
    }
}

/// The revision of each key at `compacted`, and the revisions of all later changes.
fn history<'a>(
    mutations: impl Iterator<Item = (Revision, &'a Mutation)>,
    compacted: Revision,
) -> (BTreeMap<&'a Bytes, i64>, Vec<i64>) {
    let (mut keys, mut later) = (BTreeMap::new(), vec![]);
    for (revision, mutation) in mutations.filter(|(_, mutation)| mutation.is_key_change()) {
        match mutation {
            _ if revision > compacted => later.push(revision.0),
            Mutation::Put { key, .. } => drop(keys.insert(key, revision.0)),
            Mutation::Delete { key } => drop(keys.remove(key)),
            _ => {}
        }
    }
    (keys, later)
}
