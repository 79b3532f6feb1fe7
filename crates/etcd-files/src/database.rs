//! Reads an etcd snapshot: a bbolt file followed by its SHA-256.

use crate::bolt::{BoltFile, Storage, damaged};
use crate::error::{Error, Result};
use crate::schema::{PROVENANCE, StoredLease, StoredMember, StoredRole, StoredUser, parse_revision_key};
use bytes::Bytes;
use netsy_api::ids::{LeaseId, Revision};
use netsy_api::log::{Mutation, Record};
use netsy_api::mvccpb::KeyValue;
use netsy_api::record::{AuthSettings, Role, User};
use netsy_bucket::control::provenance::Provenance;
use netsy_mvcc::auth::{ROLE_PREFIX, SETTINGS, USER_PREFIX};
use netsy_runtime::progress::Progress;
use prost::Message;
use ring::digest;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const HASH_BYTES: u64 = 32;
/// etcdutl's test for a trailing hash is the size modulo this.
const SECTOR_BYTES: u64 = 512;
const HASHED_BYTES_PER_READ: usize = 1 << 20;

/// Yields keys with their history, leases, users and roles, but no members or alarms.
#[derive(Clone)]
pub struct EtcdFile {
    pub name: String,
    pub(crate) bolt: Arc<BoltFile<File>>,
    /// A restore must still check the hash.
    pub is_unchecked: bool,
}

impl EtcdFile {
    /// Reads the whole file to check its hash, unless `skip_hash_check` is set. Blocks.
    pub fn open(file: File, name: &str, skip_hash_check: bool, progress: &Progress) -> Result<Self> {
        let open = || {
            let size = file.metadata()?.len();
            let bolt = BoltFile::open(file, size)?;
            if !skip_hash_check {
                check_hash(bolt.storage(), size, progress)?;
            }
            bolt.bucket("key")?.ok_or_else(|| io::Error::other("it is a bbolt file, but not etcd's"))?;
            Ok::<_, io::Error>(Arc::new(bolt))
        };
        Ok(Self {
            name: name.to_owned(),
            is_unchecked: false,
            bolt: open().map_err(|error| Error::unusable(name, error))?,
        })
    }

    /// Like [`open`](Self::open), but leaves the hash to a restore, which checks it while it reads the keys.
    pub fn open_for_restore(file: File, name: &str, progress: &Progress) -> Result<Self> {
        let unusable = |error: io::Error| Error::unusable(name, error);
        match Self::open(file.try_clone().map_err(unusable)?, name, true, progress) {
            Ok(opened) if file.metadata().map_err(unusable)?.len() % SECTOR_BYTES == HASH_BYTES => {
                Ok(Self { is_unchecked: true, ..opened })
            }
            // A missing or wrong hash is the clearer error.
            _ => Self::open(file, name, false, progress),
        }
    }

    pub async fn check_hash(&self, progress: &Progress) -> Result<()> {
        let bolt = self.bolt.clone();
        let progress = progress.clone();
        let check = move || check_hash(bolt.storage(), bolt.storage().metadata()?.len(), &progress);
        let checked = tokio::task::spawn_blocking(check).await.map_err(io::Error::other).flatten();
        checked.map_err(|error| Error::unusable(&self.name, error))
    }

    /// `None` unless netsy served the snapshot. The hash may be unchecked yet, so damage is left to the restore. Blocks.
    pub fn provenance(&self) -> Option<Provenance> {
        let mut found = None;
        let mut visit = |key: Bytes, value: Bytes| {
            if key == PROVENANCE {
                found = serde_json::from_slice(&value).ok();
            }
            Ok(())
        };
        self.bolt.for_each("meta", &mut visit).ok()?;
        found
    }

    /// etcd's members, as the entries of `--initial-cluster`. Empty if they cannot be read. Blocks.
    pub fn initial_cluster(&self) -> Vec<String> {
        let mut entries = vec![];
        let mut visit = |_: Bytes, value: Bytes| {
            let member: StoredMember = serde_json::from_slice(&value)?;
            entries.extend(member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
            Ok(())
        };
        let read = self.bolt.for_each("members", &mut visit);
        if read.is_ok() { entries } else { vec![] }
    }

    /// Visits the contents in the order of a log, and returns the store's revision. Blocks.
    pub fn for_each(&self, visit: &mut Visitor<'_>) -> io::Result<Revision> {
        read(&*self.bolt, visit)
    }
}

fn check_hash(file: &File, size: u64, progress: &Progress) -> io::Result<()> {
    if size % SECTOR_BYTES != HASH_BYTES {
        return Err(io::Error::other(
            "it does not end with a SHA-256, so it is truncated or was copied from etcd's data directory, where it may \
             lack the last writes: take it with `etcdctl snapshot save`, or pass --skip-hash-check",
        ));
    }
    progress.begin("checking the hash");
    let mut hash = digest::Context::new(&digest::SHA256);
    let mut buffer = vec![0; HASHED_BYTES_PER_READ];
    let end = size - HASH_BYTES;
    for offset in (0..end).step_by(HASHED_BYTES_PER_READ) {
        let piece = &mut buffer[..(end - offset).min(HASHED_BYTES_PER_READ as u64) as usize];
        file.read_exact_at(piece, offset)?;
        hash.update(piece);
        progress.add(piece.len());
    }
    let mut stored = [0; HASH_BYTES as usize];
    file.read_exact_at(&mut stored, end)?;
    if hash.finish().as_ref() != stored {
        return Err(io::Error::other("it does not match its SHA-256, so it is damaged: use another copy"));
    }
    Ok(())
}

type Visitor<'a> = dyn FnMut(Revision, u32, Mutation) -> io::Result<()> + 'a;

/// Visits the contents in the order of a log. Returns the store's revision.
fn read<S: Storage>(bolt: &BoltFile<S>, visit: &mut Visitor<'_>) -> io::Result<Revision> {
    bolt.for_each("lease", &mut |_, value| {
        let lease: StoredLease = decode("a lease", value)?;
        let id = LeaseId(lease.id);
        ensure(id.0 != 0, || "a lease has the id 0".to_owned())?;
        visit(Revision(1), 0, Mutation::LeaseGrant { id, ttl_seconds: lease.ttl })?;
        visit(Revision(1), 0, Mutation::LeaseCheckpoint { id, remaining_seconds: lease.remaining_ttl })
    })?;

    read_auth(bolt, &mut |name, value| visit(Revision(1), 0, Record { name: name.as_bytes(), value: &value }.into()))?;

    let mut last_revision = Revision(1);
    let mut last_sub = 0;
    bolt.for_each("key", &mut |key, value| {
        let parsed = parse_revision_key(&key).filter(|&(revision, sub, _)| (revision, sub) > (last_revision, last_sub));
        let (revision, sub, is_tombstone) = parsed
            .ok_or_else(|| damaged(format!("the revision after {last_revision} is malformed or out of order")))?;
        last_revision = revision;
        last_sub = sub;

        let kv: KeyValue = decode(format_args!("revision {revision}"), value)?;
        let KeyValue { key, value, version, .. } = kv;
        // `etcdutl snapshot restore --bump-revision` stores an empty value.
        if key.is_empty() {
            return Ok(());
        }
        if is_tombstone {
            return visit(revision, sub, Mutation::Delete { key });
        }

        let is_consistent =
            kv.mod_revision == revision.0 && version > 0 && (1..=revision.0).contains(&kv.create_revision);
        ensure(is_consistent && version < i64::MAX, || {
            format!("revision {revision} holds a key with impossible revisions or version")
        })?;
        let create_revision = Revision(kv.create_revision);
        let lease = LeaseId(kv.lease);
        visit(revision, sub, Mutation::Put { key, value, create_revision, version, lease })
    })?;

    // etcd resumes a scheduled compaction when it starts.
    let mut compacted = Revision(0);
    bolt.for_each("meta", &mut |key, value| {
        if matches!(&key[..], b"scheduledCompactRev" | b"finishedCompactRev") {
            let parsed = parse_revision_key(&value).ok_or_else(|| damaged("the compaction revision is malformed"))?;
            compacted = compacted.max(parsed.0);
        }
        Ok(())
    })?;

    let revision = last_revision.max(compacted);
    visit(revision, 0, Mutation::Compact { revision: compacted })?;
    Ok(revision)
}

/// Visits the names and values of the equivalent system records.
fn read_auth<S: Storage>(bolt: &BoltFile<S>, visit: &mut dyn FnMut(&str, Vec<u8>) -> io::Result<()>) -> io::Result<()> {
    let mut settings = AuthSettings { revision: 1, ..AuthSettings::default() };
    bolt.for_each("auth", &mut |key, value| {
        match &key[..] {
            b"authEnabled" => settings.enabled = value[..] == [1],
            b"authRevision" => {
                let bytes = value[..].try_into().map_err(|_| damaged("the auth revision is malformed"))?;
                settings.revision = u64::from_be_bytes(bytes).max(1);
            }
            _ => {}
        }
        Ok(())
    })?;
    let revision = settings.revision;
    settings.enabled_revision = if settings.enabled { revision } else { 0 };
    visit(SETTINGS, settings.encode_to_vec())?;

    bolt.for_each("authUsers", &mut |_, value| {
        let StoredUser { name, password_hash, mut roles, options } = decode("a user", value)?;
        roles.sort();
        let no_password = options.is_some_and(|options| options.no_password);
        let user = User { password_hash, no_password, roles, password_revision: revision };
        visit(&format!("{USER_PREFIX}{name}"), user.encode_to_vec())
    })?;

    bolt.for_each("authRoles", &mut |_, value| {
        let StoredRole { name, mut permissions } = decode("a role", value)?;
        permissions.sort_by(|a, b| a.key.cmp(&b.key));
        visit(&format!("{ROLE_PREFIX}{name}"), Role { create_revision: revision, permissions }.encode_to_vec())
    })
}

fn decode<M: Message + Default>(what: impl std::fmt::Display, value: Bytes) -> io::Result<M> {
    M::decode(value).map_err(|error| damaged(format!("{what} cannot be decoded: {error}")))
}

fn ensure(condition: bool, reason: impl FnOnce() -> String) -> io::Result<()> {
    if condition { Ok(()) } else { Err(damaged(reason())) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bolt::{FilePlan, TreePlan};
    use crate::schema::revision_key;
    use netsy_fuzz::Verdict;

    impl Storage for Bytes {
        fn read_at(&self, offset: u64, bytes: usize) -> io::Result<Bytes> {
            Ok(self.slice(offset as usize..offset as usize + bytes))
        }
    }

    /// Has a branch page, an overflow page and every bucket that is read.
    fn file() -> Vec<u8> {
        let put = |revision: i64| {
            let key = "key".into();
            let value = vec![1; if revision == 9 { 5000 } else { 100 }].into();
            let kv =
                KeyValue { key, value, create_revision: 2, mod_revision: revision, version: revision - 1, lease: 7 };
            (revision_key(Revision(revision), 0).into(), kv.encode_to_vec())
        };
        let named = |name: &str, value: Vec<u8>| vec![(name.as_bytes().to_vec(), value)];
        let buckets = std::collections::BTreeMap::from([
            ("auth", named("authEnabled", vec![1])),
            ("authRoles", named("role", StoredRole { name: "role".into(), permissions: vec![] }.encode_to_vec())),
            ("authUsers", named("user", StoredUser { name: "user".into(), ..Default::default() }.encode_to_vec())),
            ("key", (2..40).map(put).collect()),
            ("lease", named("7", StoredLease { id: 7, ttl: 60, remaining_ttl: 5 }.encode_to_vec())),
            ("meta", named("scheduledCompactRev", revision_key(Revision(20), 0).into())),
        ]);
        let plan = |items: &Vec<(Vec<u8>, Vec<u8>)>| {
            TreePlan::new(|add| items.iter().try_for_each(|(key, value)| add(key, value.len()))).unwrap()
        };
        let mut file = vec![];
        FilePlan::new(buckets.iter().map(|(name, items)| (*name, plan(items))))
            .write(&mut file, |name, bucket| {
                buckets[name].iter().try_for_each(|(key, value)| bucket.push(key, &[value]))
            })
            .unwrap();
        file
    }

    fn mutations(file: &[u8]) -> io::Result<(Revision, Vec<Mutation>)> {
        let bolt = BoltFile::open(Bytes::copy_from_slice(file), file.len() as u64)?;
        let mut all = vec![];
        let revision = read(&bolt, &mut |_, _, mutation| {
            all.push(mutation);
            Ok(())
        })?;
        Ok((revision, all))
    }

    #[test]
    fn fuzz_etcd_database() {
        let (revision, all) = mutations(&file()).unwrap();
        assert_eq!((revision, all.len()), (Revision(39), 2 + 3 + 38 + 1));
        let report = netsy_fuzz::run("etcd database", &[file()], 20_000, |input| Verdict::from(&mutations(input)));
        assert!(report.accepted > 0 && report.accepted < report.inputs);
    }

    /// A file that ends in a gigabyte of unused pages, and fails the test on any large read.
    struct Padded(Vec<u8>);

    impl Padded {
        const PAGES: u64 = 1 << 18;
    }

    impl Storage for Padded {
        fn read_at(&self, offset: u64, bytes: usize) -> io::Result<Bytes> {
            assert!(bytes <= self.0.len(), "{bytes} bytes are read at {offset}");
            let stored = self.0.iter().copied().skip(offset as usize);
            Ok(stored.chain(std::iter::repeat(0)).take(bytes).collect())
        }
    }

    #[test]
    fn a_damaged_length_allocates_nothing() {
        let mut file = file();
        for meta in file.chunks_mut(4096).take(2) {
            meta[56..64].copy_from_slice(&Padded::PAGES.to_le_bytes());
            let checksum = netsy_api::hash::fnv1a(&meta[16..72]);
            meta[72..80].copy_from_slice(&checksum.to_le_bytes());
        }
        let read_all =
            |file: Vec<u8>| read(&BoltFile::open(Padded(file), Padded::PAGES * 4096)?, &mut |_, _, _| Ok(()));
        assert_eq!(read_all(file.clone()).unwrap(), Revision(39));
        // A page's overflow count, and its first element's key and value lengths.
        for (field, length) in [(12, 1u32 << 17), (24, 1 << 29), (28, 1 << 29)] {
            for page in 2..file.len() / 4096 {
                let mut damaged = file.clone();
                damaged[page * 4096 + field..][..4].copy_from_slice(&length.to_le_bytes());
                let _ = read_all(damaged);
            }
        }
    }

    /// Random changes rarely hit the few bytes that give a page its structure.
    #[test]
    fn fuzz_page_headers_and_elements() {
        let mut refused = 0;
        let mut file = file();
        for at in (0..file.len()).filter(|at| at % 4096 < 128) {
            let original = file[at];
            for value in (0..=16).chain([0x7f, 0xff]) {
                file[at] = value;
                refused += usize::from(mutations(&file).is_err());
            }
            file[at] = original;
        }
        assert!(refused > 1000, "{refused}");
    }
}
