//! Reads the data directory of a stopped etcd member, 3.4 to 3.7, and changes nothing in it.

mod digest;
mod effect;
mod members;
mod request;
mod wal;

use crate::bolt::{BoltFile, damaged};
use crate::database::EtcdFile;
use crate::error::{Error, Result};
use crate::schema::StoredLease;
use effect::{Coverage, Item};
use netsy_api::etcdserverpb::{AlarmMember, AlarmType};
use netsy_api::ids::UnixMillis;
use netsy_bucket::control::import::{Digests, DirectorySummary, EtcdMember, KeysDigest, Span};
use netsy_objects::layout::MemberId;
use netsy_runtime::progress::Progress;
use prost::Message;
use request::Database;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use wal::Wal;
use xxhash_rust::xxh3::Xxh3;

/// The buckets that a restore reads, except `meta`.
const DATA_BUCKETS: [&str; 5] = ["key", "lease", "auth", "authUsers", "authRoles"];

/// Where etcd keeps its files.
#[derive(Clone, Debug)]
pub struct EtcdPaths {
    /// `DATA_DIR/member`.
    pub member: PathBuf,
    /// `--wal-dir`, or `member/wal`.
    pub wal: PathBuf,
}

impl EtcdPaths {
    /// The paths for these values of etcd's flags.
    pub fn new(data_dir: &Path, wal_dir: Option<&Path>) -> Self {
        Self::at(data_dir.join("member"), wal_dir)
    }

    /// For a `member` directory that may have been renamed.
    pub fn at(member: PathBuf, wal_dir: Option<&Path>) -> Self {
        Self { wal: wal_dir.map_or_else(|| member.join("wal"), Path::to_owned), member }
    }

    /// Whether etcd has left a database, a WAL or a Raft snapshot there.
    pub fn has_data(&self) -> io::Result<bool> {
        let others = [(self.wal.clone(), "wal"), (self.member.join("wal"), "wal"), (self.member.join("snap"), "snap")];
        for (directory, extension) in others {
            if !files_in(&directory, extension)?.is_empty() {
                return Ok(true);
            }
        }
        self.database().try_exists()
    }

    /// When the WAL was last modified. 0 if there is none.
    pub fn written_at(&self) -> io::Result<UnixMillis> {
        let mut newest = 0;
        for file in files_in(&self.wal, "wal")? {
            let metadata = file.metadata()?;
            newest = newest.max(metadata.mtime() * 1000 + metadata.mtime_nsec() / 1_000_000);
        }
        Ok(UnixMillis(newest))
    }

    fn database(&self) -> PathBuf {
        self.member.join("snap/db")
    }
}

/// An opened data directory. etcd cannot start on it until this is dropped.
pub struct EtcdDirectory {
    /// What it holds.
    pub summary: DirectorySummary,
    /// The voting members, as far as this member knows.
    pub voters: Vec<EtcdMember>,
    pub database: EtcdFile,
    /// The member for which etcd had raised the CORRUPT alarm when the restored snapshot was taken.
    pub corrupt_member: Option<u64>,
    pub hasher: DatabaseHasher,
}

/// Computes what members compare. Its methods read the whole database, and block.
#[derive(Clone)]
pub struct DatabaseHasher {
    name: String,
    bolt: Arc<BoltFile<File>>,
    progress: Progress,
}

impl DatabaseHasher {
    pub fn outline(&self) -> Result<Digests> {
        digest::outline(&*self.bolt, &self.progress).map_err(|error| Error::unusable(&self.name, error))
    }

    pub fn keys(&self, span: Span) -> Result<KeysDigest> {
        let hash =
            digest::keys(&*self.bolt, span, &self.progress).map_err(|error| Error::unusable(&self.name, error))?;
        Ok(KeysDigest { span, hash })
    }
}

impl EtcdDirectory {
    /// Fails while etcd runs on the directory. Blocks.
    pub fn open(paths: &EtcdPaths, progress: &Progress) -> Result<Self> {
        let name = paths.member.display().to_string();
        let unusable = |error: io::Error| Error::unusable(&name, error);
        let file = lock(paths).map_err(unusable)?;
        let database = EtcdFile::open(file, &paths.database().display().to_string(), true, progress)?;
        let (summary, voters) = describe(paths, &database.bolt, progress).map_err(unusable)?;

        let corrupt_member = corrupt_member(&database.bolt).map_err(unusable)?;
        // A snapshot keeps the alarm, so the remedy would otherwise end here again.
        if let Some(member) = corrupt_member
            && !summary.restored
        {
            return Err(unusable(io::Error::other(format!(
                "etcd has raised the CORRUPT alarm for member {member:x}: start etcd, replace that member and run `etcdctl \
                 alarm disarm`; or restore a healthy member's snapshot with etcdutl"
            ))));
        }

        let hasher = DatabaseHasher { name: name.clone(), bolt: database.bolt.clone(), progress: progress.clone() };
        Ok(Self { summary, voters, database, corrupt_member, hasher })
    }
}

fn lock(paths: &EtcdPaths) -> io::Result<File> {
    let file = File::open(paths.database()).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => io::Error::other(format!(
            "it has no snap/db, but etcd has left other files there or in {}: to start without etcd's data, move both \
             directories away; otherwise restore a snapshot with etcdutl",
            paths.wal.display()
        )),
        _ => io::Error::other(format!("cannot open snap/db ({error}): make it readable")),
    })?;
    match file.try_lock_shared() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(io::Error::other("etcd is running on it: stop etcd first")),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns the summary and the voting members.
fn describe(
    paths: &EtcdPaths,
    bolt: &BoltFile<File>,
    progress: &Progress,
) -> io::Result<(DirectorySummary, Vec<EtcdMember>)> {
    let files = files_in(&paths.wal, "wal")?;
    if files.is_empty() {
        return Err(io::Error::other(format!(
            "{} has no WAL, so the database may lack acknowledged writes: set --wal-dir as for etcd, or restore a snapshot \
             with etcdutl",
            paths.wal.display()
        )));
    }

    progress.begin("reading etcd's WAL");
    let recorded = consistent_index(bolt)?;
    let wal = Wal::read(&files, recorded)?;
    if wal.metadata.member_id == 0 || wal.metadata.cluster_id == 0 {
        return Err(damaged("its WAL ends before it names its member"));
    }

    // etcd elects its first leader in term 2, and only etcdutl writes a snapshot before that.
    let restored = wal.state.term == 1 && wal.snapshot_index > 0;
    let members = if restored { members::restored(&wal)? } else { members::current(paths, bolt, &wal)? };
    let mut present: BTreeSet<_> = members.iter().map(|member| Item::Member(member.id)).collect();
    bolt.for_each("lease", &mut |_, value| {
        present.insert(Item::Lease(StoredLease::decode(value).map_err(damaged)?.id));
        Ok(())
    })?;

    // Read only for a request whose effect is unknown. Most directories have none.
    let database: OnceCell<io::Result<Database>> = OnceCell::new();
    let changes_nothing = |index: u64, has_lease: &dyn Fn(i64) -> bool| {
        let Some(request) = wal.requests.get(&index) else { return false };
        let database = database.get_or_init(|| Database::read(bolt));
        database.as_ref().is_ok_and(|database| database.is_unchanged_by(request.clone(), has_lease))
    };
    let Coverage { applied, last_pending } =
        effect::compare(recorded, &present, &wal.tail, wal.state.commit, &changes_nothing);
    database.into_inner().transpose()?;

    let summary = DirectorySummary {
        cluster_id: MemberId(wal.metadata.cluster_id),
        member_id: MemberId(wal.metadata.member_id),
        restored,
        contents: if restored {
            hash_data(bolt, progress)?
        } else {
            format!("term {}, entry {}", wal.state.term, wal.last_index)
        },
        written_at: paths.written_at()?,
        applied,
        last_pending: if wal.snapshot_index > applied { last_pending.max(wal.snapshot_index) } else { last_pending },
    };
    Ok((summary, members.into_iter().filter(|member| !member.is_learner).map(Into::into).collect()))
}

fn consistent_index(bolt: &BoltFile<File>) -> io::Result<u64> {
    let mut index = 0;
    bolt.for_each("meta", &mut |key, value| {
        if key == "consistent_index" {
            index = u64::from_be_bytes(value[..].try_into().map_err(|_| damaged("its consistent index is malformed"))?);
        }
        Ok(())
    })?;
    Ok(index)
}

fn corrupt_member(bolt: &BoltFile<File>) -> io::Result<Option<u64>> {
    let mut member = None;
    bolt.for_each("alarm", &mut |key, _| {
        let alarm = AlarmMember::decode(key).map_err(damaged)?;
        if alarm.alarm() == AlarmType::Corrupt {
            member = Some(alarm.member_id);
        }
        Ok(())
    })?;
    Ok(member)
}

/// The files of two restores of one snapshot differ, but not this.
fn hash_data(bolt: &BoltFile<File>, progress: &Progress) -> io::Result<String> {
    progress.begin("reading etcd's database");
    let mut hash = Xxh3::new();
    for bucket in DATA_BUCKETS {
        bolt.for_each(bucket, &mut |key, value| {
            progress.add(key.len() + value.len());
            for part in [bucket.as_bytes(), &key, &value] {
                hash.update(&(part.len() as u64).to_le_bytes());
                hash.update(part);
            }
            Ok(())
        })?;
    }
    Ok(format!("{:032x}", hash.digest128()))
}

/// Sorted by name, which for etcd's files is by age.
fn files_in(directory: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let entries = match directory.read_dir() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(vec![]),
        entries => entries?,
    };
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|found| found == extension));
    files.sort();
    Ok(files)
}
