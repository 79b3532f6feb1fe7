//! Generates a cluster's life, with one write a minute, and the sources that it leaves.

use super::cluster::{self, Key, TERM};
use super::state::ModelState;
use netsy_api::destination::Destination;
use netsy_api::ids::{LogIndex, Nonce, Position, UnixMillis};
use netsy_api::log::Entry;
use netsy_backup::{KnownCluster, Timeline, Verification, backup, now};
use netsy_bucket::control::provenance::Provenance;
use netsy_bucket::control::replication::Replication;
use netsy_bucket::encryption::manage::{self, Others};
use netsy_bucket::encryption::{KeyObject, KeyedBucket};
use netsy_fuzz::Random;
use netsy_runtime::progress::Progress;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;

pub const MINUTES: usize = 30;
const MINUTE_MS: i64 = 60_000;
const DAY_MINUTES: i64 = 24 * 60;
const CLOCK_JUMPS_MINUTES: [i64; 8] =
    [7, -7, 25, -25, 7 * DAY_MINUTES, -7 * DAY_MINUTES, 400 * DAY_MINUTES, -400 * DAY_MINUTES];

#[derive(Clone)]
pub enum Kind {
    Bucket,
    /// The bucket that the cluster has moved out of.
    LeftBucket,
    Backup {
        is_damaged: bool,
    },
    DataDirectory {
        known: Box<KnownCluster>,
    },
    SnapshotFile,
    /// `has_quorum` is whether it serves a linearizable read.
    RunningMember {
        has_quorum: bool,
    },
}

#[derive(Clone)]
pub struct Source {
    pub kind: Kind,
    pub path: PathBuf,
    /// How many entries it has.
    pub entries: usize,
    /// The wrapping keys that open it, or its cluster when it was made.
    pub keys: Vec<Key>,
    pub replication: Replication,
}

pub struct Life {
    pub directory: TempDir,
    /// Element `n` is the state after entry `n`, which was acknowledged at minute `n`.
    pub states: Vec<ModelState>,
    pub log: Vec<(Position, Arc<Entry>)>,
    /// How many entries the cluster's bucket has.
    pub uploaded: usize,
    pub bucket_path: PathBuf,
    pub sources: Vec<Source>,
    start: UnixMillis,
    bucket: KeyedBucket,
    keys: Vec<Key>,
    replication: Replication,
    /// The Primary cannot reach the bucket.
    is_partitioned: bool,
    clock_error_minutes: i64,
}

impl Life {
    pub async fn generate(random: &mut Random) -> Self {
        let mut life = Self::begin(random).await;
        let clock_jumps_at = 2 + random.below(MINUTES as u64 - 2) as usize;
        let clock_returns_at = clock_jumps_at + 1 + random.below(5) as usize;
        let clock_jump = CLOCK_JUMPS_MINUTES[random.below(CLOCK_JUMPS_MINUTES.len() as u64) as usize];

        for minute in 1..=MINUTES {
            let is_clock_wrong = (clock_jumps_at..clock_returns_at).contains(&minute);
            life.clock_error_minutes = if is_clock_wrong { clock_jump } else { 0 };
            let has_rotated = life.operate_before_write(random).await;
            life.write(random).await;
            life.operate_after_write(random, has_rotated).await;
        }

        life.end(random).await;
        life
    }

    async fn begin(random: &mut Random) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let bucket_path = directory.path().join("bucket");
        let keys = if random.below(3) == 0 { vec![] } else { vec![Key::OfNodes] };
        let bucket = cluster::open(&bucket_path, &keys).await;
        bucket.keyring().unwrap().begin().await.unwrap();

        let life = Self {
            directory,
            states: vec![ModelState::empty()],
            log: vec![],
            uploaded: 0,
            bucket_path,
            sources: vec![],
            start: UnixMillis(now().0 - (MINUTES as i64 + 1) * MINUTE_MS),
            bucket,
            keys,
            replication: replication(random),
            is_partitioned: false,
            clock_error_minutes: 0,
        };
        cluster::upload_last(&life.bucket, &[], life.start).await;
        life.write_manifest().await;
        life
    }

    /// The true time, half a minute after entry `minute`.
    pub fn time_after(&self, minute: usize) -> UnixMillis {
        UnixMillis(self.start.0 + minute as i64 * MINUTE_MS + MINUTE_MS / 2)
    }

    /// The time on the Primary's clock at `minute`.
    fn clock(&self, minute: usize) -> UnixMillis {
        UnixMillis(self.start.0 + (minute as i64 + self.clock_error_minutes) * MINUTE_MS)
    }

    /// The minute that each of these `entries` carries.
    pub fn clock_minutes(&self, entries: usize) -> Vec<i64> {
        self.log[..entries].iter().map(|(_, entry)| (entry.time.0 - self.start.0) / MINUTE_MS).collect()
    }

    /// Whether the last of these `entries` carries a wrong time, so that no step back shows the jump.
    pub fn ends_with_wrong_clock(&self, entries: usize) -> bool {
        self.log[entries - 1].1.time.0 != self.start.0 + entries as i64 * MINUTE_MS
    }

    /// Whether any of these `entries` does.
    pub fn has_wrong_clock(&self, entries: usize) -> bool {
        (1..=entries).any(|entries| self.ends_with_wrong_clock(entries))
    }

    /// Returns whether the data key is new.
    async fn operate_before_write(&mut self, random: &mut Random) -> bool {
        let may_change_keys = !self.keys.is_empty() && !self.is_partitioned;
        match random.below(16) {
            0 if self.replication.quorum != 0 && !self.log.is_empty() => self.is_partitioned = true,
            1 | 2 => self.is_partitioned = false,
            3 if !self.is_partitioned => {
                self.replication = replication(random);
                self.write_manifest().await;
            }
            4 | 5 if may_change_keys => self.add_offline_key().await,
            6 if may_change_keys => {
                self.withdraw_offline_key().await;
                return true;
            }
            _ => {}
        }
        false
    }

    async fn write(&mut self, random: &mut Random) {
        let minute = self.log.len() + 1;
        let mut state = self.states[minute - 1].clone();
        let mutations = if minute == 1 { state.put("first".into(), random) } else { state.change(random) };
        let time = self.clock(minute);
        let entry = Entry { index: LogIndex(minute as u64), term: TERM, time, revision: state.revision, mutations };
        self.log.push((cluster::end_of(&self.log).next_position, Arc::new(entry)));
        self.states.push(state);

        while !self.is_partitioned && self.uploaded < minute {
            self.uploaded += 1;
            cluster::upload_last(&self.bucket, &self.log[..self.uploaded], time).await;
        }
    }

    async fn operate_after_write(&mut self, random: &mut Random, has_rotated: bool) {
        let minute = self.log.len();
        let event = random.below(24);
        if event == 0 {
            self.save_snapshot(Kind::SnapshotFile, minute).await;
        }
        if self.is_partitioned {
            return;
        }

        if has_rotated || (1..4).contains(&event) {
            cluster::upload_snapshot(&self.bucket, &self.log, self.clock(minute)).await;
        }
        match event {
            4..7 => self.back_up().await,
            7 => self.move_cluster().await,
            _ => {}
        }
    }

    async fn end(&mut self, random: &mut Random) {
        self.add_source(Kind::Bucket, self.bucket_path.clone(), self.uploaded);

        let has_quorum = random.below(2) == 0;
        let lag = if has_quorum { 0 } else { random.below(4) as usize };
        self.save_snapshot(Kind::RunningMember { has_quorum }, MINUTES - lag).await;
        self.save_disk(MINUTES - random.below(4) as usize).await;

        let backup = self.sources.iter().find(|source| matches!(source.kind, Kind::Backup { .. }));
        if let Some(backup) = backup.cloned() {
            let path = self.directory.path().join("damaged");
            copy_directory(&backup.path, &path);
            damage_a_chunk(&path, random);
            self.sources.push(Source { kind: Kind::Backup { is_damaged: true }, path, ..backup });
        }
    }

    fn add_source(&mut self, kind: Kind, path: PathBuf, entries: usize) {
        self.sources.retain(|source| source.path != path);
        self.sources.push(Source { kind, path, entries, keys: self.keys.clone(), replication: self.replication });
    }

    async fn write_manifest(&self) {
        let manifest = cluster::manifest(&self.bucket, self.replication, &self.log[..self.uploaded]);
        cluster::write_manifest(&self.bucket, manifest).await;
    }

    async fn data_key(&self) -> Option<KeyObject> {
        let current = self.bucket.keyring()?.current()?;
        Some(KeyObject::read(&*self.bucket, current).await.unwrap().0)
    }

    async fn add_offline_key(&mut self) {
        self.keys = vec![Key::OfNodes, Key::Offline];
        for id in KeyObject::list(&*self.bucket).await.unwrap() {
            manage::rewrap(&*self.bucket, &cluster::settings(&self.keys), id, Others::Keep).await.unwrap();
        }
    }

    /// The offline key has leaked, so the cluster gets a new data key without it.
    async fn withdraw_offline_key(&mut self) {
        self.keys = vec![Key::OfNodes];
        let created = manage::create(self.bucket.plain(), &cluster::settings(&self.keys), None, Others::Drop).await;
        self.bucket.keyring().unwrap().set_current(created.unwrap().id);
        self.write_manifest().await;
    }

    async fn back_up(&mut self) {
        let path = self.directory.path().join("backup");
        let node_keys = &self.keys[..self.keys.len().min(1)];
        let source = cluster::open_read_only(&self.bucket_path, node_keys).await;
        let source = Timeline::open(source, &Progress::default()).await.unwrap();
        backup(&source, cluster::open(&path, node_keys).await, None, Verification::Contents).await.unwrap();
        self.add_source(Kind::Backup { is_damaged: false }, path, self.uploaded);
    }

    /// The cluster keeps its path, and a marked copy stands for the bucket that it leaves.
    async fn move_cluster(&mut self) {
        let path = self.directory.path().join(format!("left-{}", self.uploaded));
        copy_directory(&self.bucket_path, &path);
        let mut manifest = cluster::manifest(&self.bucket, self.replication, &self.log);
        manifest.set_moved_to(&Destination { number: 1, claim: Nonce(1), url: self.bucket.describe() });
        cluster::write_manifest(&cluster::open(&path, &[]).await, manifest).await;
        self.add_source(Kind::LeftBucket, path, self.uploaded);
    }

    async fn save_snapshot(&mut self, kind: Kind, entries: usize) {
        let name = if matches!(kind, Kind::SnapshotFile) { "snapshot.db" } else { "served.db" };
        let path = self.directory.path().join(name);
        let provenance = Provenance {
            taken_at: self.clock(self.log.len()),
            location: self.bucket.describe(),
            replication: Some(self.replication),
            wrapped_by: self.data_key().await.iter().flat_map(KeyObject::wrapped_by).map(str::to_owned).collect(),
            members: vec![],
        };
        cluster::write_etcd_snapshot(&path, &self.log[..entries], &provenance);
        self.add_source(kind, path, entries);
    }

    async fn save_disk(&mut self, entries: usize) {
        let path = self.directory.path().join("disk");
        cluster::write_database(&path, &self.log[..entries]);

        let manifest = cluster::manifest(&self.bucket, self.replication, &self.log[..entries.min(self.uploaded)]);
        let known = KnownCluster { manifest, location: Some(self.bucket.describe()), data_key: self.data_key().await };
        self.add_source(Kind::DataDirectory { known: Box::new(known) }, path, entries);
    }
}

pub fn replication(random: &mut Random) -> Replication {
    let quorum = [-1, -1, 0, 1, 2][random.below(5) as usize];
    Replication { quorum, copies_min: 1 + random.below(3) as u32, voters_elect: None }
}

/// Leaves out the file store's own directory.
fn copy_directory(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in from.read_dir().unwrap().map(Result::unwrap).filter(|entry| entry.file_name() != ".netsy") {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_directory(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn damage_a_chunk(copy: &Path, random: &mut Random) {
    let mut chunks: Vec<_> = copy.join("log").read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    chunks.sort();

    // Without the seal and the first entry, no point might be left to restore.
    let candidates = chunks.get(2..).unwrap_or_default();
    if candidates.is_empty() {
        return;
    }

    let chunk = &candidates[random.below(candidates.len() as u64) as usize];
    if random.below(2) == 0 {
        return std::fs::remove_file(chunk).unwrap();
    }

    let mut bytes = std::fs::read(chunk).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(chunk, bytes).unwrap();
}
