//! Encrypted objects: their format, what they hide, and what readers refuse.
//!
//! `NETSY_WRITE_FIXTURES=1` writes the fixture bucket if it is missing.

use crate::support;
use netsy_bucket::encryption::KeyedBucket;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use netsy_api::ids::{ChunkSeq, LogIndex, UnixMillis};
use netsy_bucket::control::manifest::JsonObject;
use netsy_bucket::encryption::manage::{self, Others};
use netsy_bucket::encryption::wrapping::{Failure, LocalKey, WrappingKey, Zeroizing};
use netsy_bucket::encryption::{EncryptedSnapshotManifest, KeyObject, KeySettings, Keyring, Wrapping, key_id_of};
use netsy_bucket::format::chunk::decode_chunk_with;
use netsy_bucket::format::part::decode_part_with;
use netsy_bucket::format::segment::decode_segment_with;
use netsy_bucket::format::{DataKey, Fault, FormatError, crc, read_chunk_meta};
use netsy_bucket::inspect::{InspectFormat, inspect_with};
use netsy_bucket::log::{Created, ObjectLog};
use netsy_bucket::read::ReadError;
use netsy_bucket::snapshot::restore::{RestoreError, restore};
use netsy_bucket::snapshot::{SnapshotOptions, read_snapshot_manifest, write_snapshot};
use netsy_bucket::upkeep::gc::{GarbageCollector, GcPolicy};
use netsy_bucket::upkeep::merge::{MergePolicy, merge_all};
use netsy_bucket::verify::unwrap_check::{Tried, UnwrapCheck};
use netsy_bucket::verify::{keyless, usage};
use netsy_fuzz::Verdict;
use netsy_objects::layout::KeyId;
use netsy_objects::{ErrorKind, layout};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use support::{CLUSTER, Collect, MemBucket, Writer, dynamic, stream_of, unkeyed, uptime};

/// The wrapping key of the fixture.
const FIXTURE_KEY: u8 = 7;

fn settings(keys: &[u8]) -> KeySettings {
    let key = |byte: &u8| Arc::new(LocalKey::new([*byte; 32])) as Arc<dyn WrappingKey>;
    KeySettings { wrapping_keys: keys.iter().map(key).collect(), required: false }
}

fn log_of(bucket: &Arc<MemBucket>, settings: &KeySettings) -> ObjectLog {
    ObjectLog::new(settings.attach(dynamic(bucket)), CLUSTER)
}

fn keyring(log: &ObjectLog) -> &Arc<Keyring> {
    log.bucket().keyring().unwrap()
}

async fn rotate(writer: &Writer) {
    let keyring = keyring(&writer.log);
    keyring.set_current(
        manage::create(writer.log.bucket().plain(), keyring.settings(), None, Others::Keep).await.unwrap().id,
    );
}

fn writer(bucket: &Arc<MemBucket>) -> Writer {
    Writer { log: log_of(bucket, &settings(&[FIXTURE_KEY])), ..Writer::new(bucket) }
}

async fn snapshot(writer: &Writer) -> Vec<String> {
    let rows = stream_of(writer.rows());
    let options = SnapshotOptions { part_bytes_target: 256, parallel: 2 };
    let written = write_snapshot(writer.log.bucket(), writer.spec(0), rows, None, options).await.unwrap();
    written.manifest().parts.iter().map(|part| part.key.clone()).collect()
}

/// A seal, a snapshot, a segment and chunks. Returns the writer.
async fn fill(mut writer: Writer) -> Writer {
    writer.seal(1).await;
    writer.append(3).await;
    snapshot(&writer).await;
    for _ in 0..4 {
        writer.append(1).await;
    }
    merge_all(&writer.log, &MergePolicy { run_chunks_min: 2, ..MergePolicy::default() }).await.unwrap();
    writer
}

async fn encrypted() -> Writer {
    let writer = writer(&MemBucket::new());
    rotate(&writer).await;
    fill(writer).await
}

async fn restored(log: &ObjectLog) -> Result<usize, ReadError> {
    let mut sink = Collect::default();
    match restore(log, &mut sink).await {
        Ok(done) => Ok(done.end.last_index.0 as usize),
        Err(RestoreError::Read(error)) => Err(error),
        Err(other) => panic!("{other}"),
    }
}

fn fixture_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/encrypted-v3")
}

/// The fixture's files are its objects, with `+` for `/`.
fn fixture() -> Arc<MemBucket> {
    let bucket = MemBucket::new();
    for file in std::fs::read_dir(fixture_directory()).unwrap().map(Result::unwrap) {
        bucket.put(&file.file_name().to_string_lossy().replace('+', "/"), std::fs::read(file.path()).unwrap());
    }
    bucket
}

async fn data_key(bucket: &Arc<MemBucket>) -> Arc<DataKey> {
    let id = KeyObject::list(&**bucket).await.unwrap()[0];
    keyring(&log_of(bucket, &settings(&[FIXTURE_KEY]))).key(id).await.unwrap()
}

fn encrypted_files(bucket: &MemBucket) -> Vec<(String, Bytes)> {
    let files = bucket
        .keys()
        .into_iter()
        .filter(|name| name.ends_with(".netsy"))
        .map(|name| (name.clone(), bucket.bytes(&name)));
    files.filter(|(_, bytes)| key_id_of(bytes).is_some()).collect()
}

fn decode(name: &str, bytes: &Bytes, key: &DataKey) -> Result<(), FormatError> {
    match name {
        _ if name.starts_with(layout::LOG) => decode_chunk_with(bytes, Some(key)).map(drop),
        _ if name.starts_with(layout::SEGMENTS) => decode_segment_with(bytes, Some(key)).map(drop),
        _ => decode_part_with(bytes, Some(key)).map(drop),
    }
}

/// What a forger can do without a key.
fn with_new_checksum(content: &[u8]) -> Bytes {
    [content, &crc::checksum(content).to_le_bytes()].concat().into()
}

#[tokio::test]
async fn the_fixture_restores_what_was_written() {
    if std::env::var_os("NETSY_WRITE_FIXTURES").is_some() && !fixture_directory().exists() {
        let bucket = encrypted().await.bucket;
        std::fs::create_dir(fixture_directory()).unwrap();
        for name in bucket.keys() {
            std::fs::write(fixture_directory().join(name.replace('/', "+")), bucket.bytes(&name)).unwrap();
        }
    }
    let plain = fill(Writer::new(&MemBucket::new())).await;
    let log = log_of(&fixture(), &settings(&[FIXTURE_KEY]));
    let mut expected = Collect::default();
    let mut found = Collect::default();
    restore(&plain.log, &mut expected).await.unwrap();
    restore(&log, &mut found).await.unwrap();
    assert_eq!((found.rows, found.entries, found.base), (expected.rows, expected.entries, Some(LogIndex(3))));
    let digest =
        async |log: &ObjectLog| read_snapshot_manifest(log.bucket(), CLUSTER, LogIndex(3)).await.unwrap().state_digest;
    assert_eq!(digest(&log).await, digest(&plain.log).await);
    assert_eq!(read_chunk_meta(&fixture().bytes(&layout::chunk(ChunkSeq(2)))).unwrap().last_index, LogIndex(3));
}

#[tokio::test]
async fn no_content_or_hash_of_it_is_stored() {
    let plain = fill(Writer::new(&MemBucket::new())).await;
    let bucket = encrypted().await.bucket;
    let manifest = read_snapshot_manifest(&unkeyed(&plain.bucket), CLUSTER, LogIndex(3)).await.unwrap();
    let crcs = manifest.parts.iter().map(|part| part.rows_crc).chain([manifest.state_digest]);
    let mut secrets: Vec<Vec<u8>> =
        crcs.flat_map(|crc| [format!("{crc:016x}").into(), crc.to_le_bytes().into()]).collect();
    secrets.extend(manifest.parts.iter().map(|part| part.sha256.clone().into()));
    for row in plain.rows() {
        if let netsy_api::log::Mutation::Put { value, .. } = row.mutation {
            secrets.extend((value.len() >= 8).then(|| value.to_vec()));
        }
    }
    let shows = |bucket: &MemBucket, secret: &[u8]| {
        let holds = |bytes: &[u8]| bytes.windows(secret.len()).any(|window| window == secret);
        bucket.keys().iter().any(|name| holds(name.as_bytes()) || holds(&bucket.bytes(name)))
    };
    assert!(secrets.iter().filter(|secret| shows(&plain.bucket, secret)).count() > 5);
    assert!(!secrets.iter().any(|secret| shows(&bucket, secret)));
}

#[tokio::test]
async fn every_flipped_bit_and_truncation_is_refused() {
    let bucket = fixture();
    let key = data_key(&fixture()).await;
    let files = encrypted_files(&bucket);
    assert!(
        [layout::LOG, layout::SEGMENTS, layout::SNAPSHOTS]
            .iter()
            .all(|kind| files.iter().any(|(name, _)| name.starts_with(kind)))
    );
    for (name, bytes) in files {
        decode(&name, &bytes, &key).unwrap();
        let content = &bytes[..bytes.len() - 8];
        for bit in 0..bytes.len() * 8 {
            let mut changed = bytes.to_vec();
            changed[bit / 8] ^= 1 << (bit % 8);
            let forged = with_new_checksum(&changed[..content.len()]);
            assert!(forged == bytes || decode(&name, &forged, &key).is_err(), "{name}: forged bit {bit}");
            assert_eq!(decode(&name, &changed.into(), &key).unwrap_err().fault, Fault::Damaged, "{name}: bit {bit}");
        }
        for length in 0..content.len() {
            assert!(decode(&name, &with_new_checksum(&content[..length]), &key).is_err(), "{name}: {length} bytes");
        }
    }
}

#[tokio::test]
async fn an_object_under_another_name_is_refused() {
    let files = encrypted_files(&fixture());
    // These are merged, so a restore does not read them.
    let is_read = |name: &String| !(2..=5).any(|seq| *name == layout::chunk(ChunkSeq(seq)));
    for (name, _) in files.iter().filter(|(name, _)| is_read(name)) {
        for (other, bytes) in files.iter().filter(|(other, _)| other != name) {
            let bucket = fixture();
            (2..=5).for_each(|seq| bucket.remove(&layout::chunk(ChunkSeq(seq))));
            bucket.put(name, bytes.clone());
            let log = log_of(&bucket, &settings(&[FIXTURE_KEY]));
            let found = restore(&log, &mut Collect::default()).await;
            assert!(found.is_err(), "{other} passed as {name}");
            assert!(!keyless::verify(&dynamic(&bucket), &|_| {}).await.unwrap().is_empty(), "{other} as {name}");
        }
    }
}

#[tokio::test]
async fn a_changed_snapshot_manifest_is_refused() {
    let bucket = fixture();
    let key = data_key(&fixture()).await;
    let stored = EncryptedSnapshotManifest::from_json(&bucket.bytes(&layout::snapshot_manifest(LogIndex(3)))).unwrap();
    let mut changed = stored.clone();
    changed.snapshot.compact_revision.0 += 1;
    assert!(stored.decrypt(&key).is_ok() && changed.decrypt(&key).is_err());
}

#[tokio::test]
async fn a_missing_or_wrong_key_is_named_and_is_not_damage() {
    let bucket = fixture();
    let id = data_key(&fixture()).await.id();
    let wrapping_key = LocalKey::new([FIXTURE_KEY; 32]);
    let refusal = async |log: ObjectLog| match restored(&log).await {
        Err(ReadError::Store(error)) if error.kind == ErrorKind::Refused => error.to_string(),
        other => panic!("{other:?}"),
    };
    for keys in [&[][..], &[8]] {
        let error = refusal(log_of(&bucket, &settings(keys))).await;
        assert!(error.contains(&id.to_string()) && error.contains(wrapping_key.name()), "{error}");
        assert!(!error.contains(&BASE64_STANDARD.encode([8; 30])), "{error}");
    }
    assert!(refusal(ObjectLog::new(unkeyed(&bucket), CLUSTER)).await.contains("NETSY_ENCRYPTION_KEYS"));
    assert!(keyless::verify(&dynamic(&bucket), &|_| {}).await.unwrap().is_empty());

    let holder = log_of(&bucket, &settings(&[FIXTURE_KEY]));
    restored(&holder).await.unwrap();
    bucket.remove(&layout::data_key(id));
    assert!(refusal(log_of(&bucket, &settings(&[FIXTURE_KEY]))).await.contains("is missing"));
    assert_eq!(keyless::verify(&dynamic(&bucket), &|_| {}).await.unwrap().len(), 1);
    assert_eq!(keyring(&holder).repair(&*bucket).await.unwrap(), [id]);
    assert_eq!(restored(&log_of(&bucket, &settings(&[FIXTURE_KEY]))).await.unwrap(), 7);
}

#[tokio::test]
async fn rewrapping_adds_keys_and_drops_others_only_on_request() {
    let bucket = fixture();
    let id = data_key(&fixture()).await.id();
    let opens = async |key: u8| restored(&log_of(&bucket, &settings(&[key]))).await.is_ok();
    manage::rewrap(&*bucket, &settings(&[FIXTURE_KEY, 8]), id, Others::Keep).await.unwrap();
    manage::rewrap(&*bucket, &settings(&[8, 9]), id, Others::Keep).await.unwrap();
    assert_eq!([opens(FIXTURE_KEY).await, opens(8).await, opens(9).await], [true; 3]);
    let without_offline_key = manage::create(&dynamic(&bucket), &settings(&[8, 9]), Some(id), Others::Keep).await;
    assert!(without_offline_key.unwrap_err().reason.contains(LocalKey::new([FIXTURE_KEY; 32]).name()));
    manage::rewrap(&*bucket, &settings(&[9]), id, Others::Drop).await.unwrap();
    assert_eq!([opens(FIXTURE_KEY).await, opens(8).await, opens(9).await], [false, false, true]);
}

#[tokio::test]
async fn a_rewrap_that_crashes_at_any_request_keeps_the_old_key_and_can_be_repeated() {
    let both = settings(&[FIXTURE_KEY, 8]);
    let mut applied = vec![];
    for (request, applies) in (1..).flat_map(|request| [(request, false), (request, true)]) {
        let bucket = fixture();
        let id = data_key(&fixture()).await.id();
        let opens = async |key: u8| restored(&log_of(&bucket, &settings(&[key]))).await.is_ok();
        bucket.last_call_applies.store(applies, SeqCst);
        bucket.stop_at.store(bucket.calls.load(SeqCst) + request, SeqCst);
        if manage::rewrap(&*bucket, &both, id, Others::Drop).await.is_ok() {
            break;
        }
        bucket.stop_at.store(0, SeqCst);
        assert!(opens(FIXTURE_KEY).await, "request {request}");
        applied.push(opens(8).await);
        let repeated = manage::rewrap(&*bucket, &both, id, Others::Drop).await.unwrap();
        assert_eq!((repeated.wrapped_by().len(), opens(FIXTURE_KEY).await, opens(8).await), (2, true, true));
    }
    assert!(applied.contains(&true) && applied.contains(&false), "{applied:?}");
}

#[tokio::test]
async fn a_chunk_in_flight_keeps_its_bytes_across_a_rotation() {
    let mut writer = encrypted().await;
    let chunk = writer.next(writer.make(1));
    writer.bucket.last_call_applies.store(true, SeqCst);
    writer.bucket.stop_at.store(writer.bucket.calls.load(SeqCst) + 1, SeqCst);
    writer.log.create(&chunk).await.unwrap_err();
    writer.bucket.stop_at.store(0, SeqCst);
    rotate(&writer).await;
    assert!(matches!(writer.log.create(&chunk).await.unwrap(), Created::Landed));
}

#[tokio::test]
async fn parts_are_reused_only_under_the_current_key() {
    let mut writer = writer(&MemBucket::new());
    writer.seal(1).await;
    let mut previous = vec![];
    for (rotates, reuses) in [(false, false), (true, false), (false, true), (true, false)] {
        if rotates {
            rotate(&writer).await;
        }
        writer.append(40).await;
        let parts = snapshot(&writer).await;
        assert_eq!(parts.iter().any(|part| previous.contains(part)), reuses);
        assert!(parts.iter().all(|part| key_id_of(&writer.bucket.bytes(part)) == keyring(&writer.log).current()));
        previous = parts;
    }
    assert_eq!(usage::by_key(&*writer.bucket, &|_| {}).await.unwrap().len(), 3);
    assert_eq!(usage::find_plaintext(&*writer.bucket).await.unwrap(), Some(layout::chunk(ChunkSeq(2))));
    assert_eq!(usage::find_plaintext(&*fixture()).await.unwrap(), None);
}

#[tokio::test]
async fn required_encryption_refuses_plaintext_but_not_seals() {
    let required = KeySettings { required: true, ..settings(&[FIXTURE_KEY]) };
    let bucket = fixture();
    let plain = fill(Writer::new(&MemBucket::new())).await;
    assert!(log_of(&bucket, &required).read_chunk(ChunkSeq(1)).await.unwrap().unwrap().meta.is_seal());
    assert_eq!(restored(&log_of(&bucket, &required)).await.unwrap(), 7);
    for name in [layout::chunk(ChunkSeq(6)), layout::snapshot_manifest(LogIndex(3))] {
        let bucket = fixture();
        bucket.put(&name, plain.bucket.bytes(&name));
        let error = restored(&log_of(&bucket, &required)).await.unwrap_err().to_string();
        assert!(error.contains(&name) && error.contains("storage.encryption_required"), "{error}");
    }
}

#[tokio::test]
async fn fuzz_encrypted_objects() {
    let bucket = fixture();
    let key = data_key(&fixture()).await;
    let without_checksum = |name: &String| {
        bucket.bytes(name)[..bucket.bytes(name).len() - 8 * usize::from(name.ends_with(".netsy"))].to_vec()
    };
    let seeds: Vec<_> = bucket.keys().iter().map(without_checksum).collect();
    let files = encrypted_files(&bucket);
    netsy_fuzz::run("encrypted objects", &seeds, 6_000, |input| {
        let file = with_new_checksum(input);
        let json = Bytes::copy_from_slice(input);
        let decodes =
            [layout::LOG, layout::SEGMENTS, layout::SNAPSHOTS].iter().any(|kind| decode(kind, &file, &key).is_ok());
        assert!(!decodes || key_id_of(&file).is_none() || files.iter().any(|(_, bytes)| *bytes == file), "a forgery");
        for (bytes, key) in [(&file, Some(&*key)), (&file, None), (&json, Some(&*key))] {
            let _ = inspect_with("input", bytes, key, &|_, _| false, InspectFormat::JsonLines, &mut std::io::sink());
        }
        let is_json = KeyObject::from_json(input).is_ok() || EncryptedSnapshotManifest::from_json(input).is_ok();
        if decodes || is_json { Verdict::Accepted } else { Verdict::Refused }
    });
}

/// A wrapping key that may only unwrap.
struct UnwrapOnly(LocalKey);

#[async_trait::async_trait]
impl WrappingKey for UnwrapOnly {
    fn name(&self) -> &str {
        self.0.name()
    }

    async fn wrap(&self, _: KeyId, _: &[u8; 32]) -> Result<Wrapping, Failure> {
        Err(Failure::refused("it may not wrap"))
    }

    async fn unwrap(&self, id: KeyId, wrapping: &Wrapping) -> Result<Zeroizing<Vec<u8>>, Failure> {
        self.0.unwrap(id, wrapping).await
    }
}

#[tokio::test]
async fn a_rewrap_leaves_a_key_that_only_unwraps_and_includes_replaced_clusters() {
    let bucket = fixture();
    let id = data_key(&fixture()).await.id();
    let name = layout::data_key(id);
    let prefix = "replaced/20260101T000000.000Z/";
    bucket.put(&format!("{prefix}{name}"), bucket.bytes(&name));
    let listed = manage::list_with_replaced(&*bucket).await.unwrap();
    assert_eq!(listed, [(String::new(), id), (prefix.to_owned(), id)]);
    let with_old = |old: u8, others: &[u8]| {
        let mut all = settings(others);
        all.wrapping_keys.push(Arc::new(UnwrapOnly(LocalKey::new([old; 32]))));
        all
    };
    // Nothing wraps, or a key neither wraps nor opens the data key.
    for useless in [with_old(FIXTURE_KEY, &[]), with_old(9, &[FIXTURE_KEY])] {
        assert!(manage::rewrap(&*bucket, &useless, id, Others::Drop).await.is_err());
    }
    for (prefix, id) in listed {
        let both = with_old(FIXTURE_KEY, &[8]);
        let done = manage::rewrap_below(&*bucket, &prefix, &both, id, Others::Drop).await.unwrap();
        assert_eq!((done.object.wrappings.len(), done.not_renewed.len(), done.dropped.len()), (2, 1, 0));
        let done = manage::rewrap_below(&*bucket, &prefix, &settings(&[8]), id, Others::Drop).await.unwrap();
        assert_eq!(done.dropped, [LocalKey::new([FIXTURE_KEY; 32]).name()]);
        assert_eq!(KeyObject::from_json(&bucket.bytes(&format!("{prefix}{name}"))).unwrap(), done.object);
    }
}

#[tokio::test]
async fn no_change_of_the_source_takes_a_wrapping_from_its_backup() {
    let source = fixture();
    let backup = fixture();
    let id = data_key(&fixture()).await.id();
    let mut before = KeyObject::read(&*backup, id).await.unwrap().0.wrappings;
    for key in FIXTURE_KEY..FIXTURE_KEY + 20 {
        let mut object = manage::rewrap(&*source, &settings(&[key, key + 1]), id, Others::Drop).await.unwrap();
        if key.is_multiple_of(3) {
            object.wrappings.iter_mut().for_each(|wrapping| wrapping.wrapped.clear());
        }
        manage::merge(&object, &*backup).await.unwrap();
        let after = KeyObject::read(&*backup, id).await.unwrap().0.wrappings;
        assert!(after.starts_with(&before), "{key}");
        before = after;
    }
    for key in [FIXTURE_KEY, FIXTURE_KEY + 1] {
        assert_eq!(restored(&log_of(&backup, &settings(&[key]))).await.unwrap(), 7);
    }
}

#[tokio::test]
async fn garbage_collection_and_merges_continue_after_a_wrapping_key_is_lost() {
    let mut writer = encrypted().await;
    let lost = keyring(&writer.log).current();
    writer.log = log_of(&writer.bucket, &settings(&[8]));
    rotate(&writer).await;
    let mut newest = None;
    for _ in 0..2 {
        writer.append(2).await;
        let rows = stream_of(writer.rows());
        let options = SnapshotOptions { part_bytes_target: 256, parallel: 2 };
        newest = Some(write_snapshot(writer.log.bucket(), writer.spec(0), rows, None, options).await.unwrap());
    }
    merge_all(&writer.log, &MergePolicy { run_chunks_min: 2, ..MergePolicy::default() }).await.unwrap();
    let policy = GcPolicy { retention_ms: 0, now: UnixMillis(1), uptime: uptime(0) };
    let report = GarbageCollector::new(writer.log.clone()).run(newest.as_ref(), &policy).await.unwrap();
    assert_eq!((report.snapshots, report.bad.len()), (1, 0));
    assert!(!usage::by_key(&*writer.bucket, &|_| {}).await.unwrap().contains_key(&lost));
    assert_eq!(restored(&writer.log).await.unwrap(), 11);
}

#[tokio::test]
async fn plaintext_after_encrypted_chunks_is_found() {
    let mut writer = encrypted().await;
    writer.log = log_of(&writer.bucket, &settings(&[FIXTURE_KEY]));
    let seq = writer.append(1).await;
    assert_eq!(usage::find_plaintext(&*writer.bucket).await.unwrap(), Some(layout::chunk(seq)));
}

#[tokio::test]
async fn without_a_snapshot_a_restore_needs_earlier_keys_but_not_that_of_a_refused_rotation() {
    let bucket = dynamic(&MemBucket::new());
    let first = manage::create(&bucket, &settings(&[8]), None, Others::Drop).await.unwrap().id;
    tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    let second = manage::create(&bucket, &settings(&[9]), None, Others::Drop).await.unwrap().id;
    for (current, wrapping_key, is_restorable) in [(first, 8, true), (second, 9, false)] {
        let mut check = UnwrapCheck::default();
        let keys = settings(&[wrapping_key]);
        let found = check.run(&KeyedBucket::without_keys(bucket.clone()), &keys, current, Tried::Any).await.unwrap();
        assert_eq!(found.unusable.is_none(), is_restorable, "{found:?}");
    }
}

/// A wrapping key whose service throttles this many further requests.
struct Throttled(LocalKey, AtomicUsize);

#[async_trait::async_trait]
impl WrappingKey for Throttled {
    fn name(&self) -> &str {
        self.0.name()
    }

    async fn wrap(&self, id: KeyId, secret: &[u8; 32]) -> Result<Wrapping, Failure> {
        self.0.wrap(id, secret).await
    }

    async fn unwrap(&self, id: KeyId, wrapping: &Wrapping) -> Result<Zeroizing<Vec<u8>>, Failure> {
        if self.1.load(SeqCst) > 0 {
            self.1.fetch_sub(1, SeqCst);
            return Err(Failure::unavailable("throttled"));
        }
        self.0.unwrap(id, wrapping).await
    }
}

#[tokio::test]
async fn a_transient_failure_of_a_wrapping_key_counts_only_if_it_persists() {
    let bucket = dynamic(&MemBucket::new());
    let id = manage::create(&bucket, &settings(&[8]), None, Others::Drop).await.unwrap().id;
    for (tried, failures, works) in [(Tried::Each, 2, true), (Tried::Any, 1, true), (Tried::Any, 100, false)] {
        let key: Arc<dyn WrappingKey> = Arc::new(Throttled(LocalKey::new([8; 32]), AtomicUsize::new(failures)));
        let mut check = UnwrapCheck::default();
        let keys = KeySettings { wrapping_keys: vec![key], required: false };
        let found = check.run(&KeyedBucket::without_keys(bucket.clone()), &keys, id, tried).await.unwrap();
        assert_eq!((found.unusable.is_none(), found.failing.len()), (works, 0), "{found:?}");
    }
}
