//! Restores from a bucket of Go Netsy 1.x.

use crate::contract::default_target;
use netsy_api::legacy::{FileFooter, FileHeader, Record};
use netsy_backup::contract::Flags;
use netsy_backup::{Point, Prepared, RestoreSource, Restored, State, Target, Timeline};
use netsy_bucket::encryption::KeyedBucket;
use netsy_bucket::format::legacy_stream::LegacyReader;
use netsy_objects::BucketConfig;
use netsy_runtime::progress::Progress;
use prost::Message;
use std::path::Path;

fn file(records: &[Record]) -> Vec<u8> {
    let crc = |bytes: &[u8]| crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Xz, bytes);
    let header = FileHeader { kind: 2, compression: 1, records_count: records.len() as i64, ..Default::default() };
    let mut file = FileHeader { crc: crc(&header.encode_to_vec()), ..header }.encode_length_delimited_to_vec();
    for record in records {
        file.extend(Record { crc: crc(&record.encode_to_vec()), ..record.clone() }.encode_length_delimited_to_vec());
    }
    let all: Vec<_> = records.iter().flat_map(Record::encode_to_vec).collect();
    let footer = FileFooter { records_crc: crc(&all), ..Default::default() };
    file.extend(FileFooter { crc: crc(&footer.encode_to_vec()), ..footer }.encode_length_delimited_to_vec());
    file
}

fn records() -> Vec<Record> {
    // Key, create revision, version and lease. Version 0 deletes.
    let changes = [("_netsy", 1, 1, 0), ("a", 2, 1, 0), ("b", 3, 1, 0), ("a", 2, 2, 9), ("b", 3, 0, 0), ("c", 6, 1, 0)];
    let record = |((key, create_revision, version, lease), revision): ((&'static str, _, _, _), i64)| {
        let key = key.into();
        let value = revision.to_string().into();
        let deleted = version == 0;
        Record { revision, key, value, deleted, create_revision, version, lease, ..Default::default() }
    };
    changes.into_iter().zip(1..).map(record).collect()
}

async fn restore(objects: &[(&str, &[u8])]) -> netsy_backup::Result<(Restored, State)> {
    let directory = tempfile::tempdir().unwrap();
    let open = async |name: &Path| netsy_objects::open(&BucketConfig::file(name)).await.unwrap().data;
    let old = open(&directory.path().join("old")).await;
    let new = open(&directory.path().join("new")).await;
    for (key, bytes) in objects {
        old.create(key, bytes.to_vec().into()).await.unwrap();
    }
    let progress = Progress::default();
    let flags = Flags::default();
    let source = RestoreSource::bucket(KeyedBucket::without_keys(old), &flags, &progress).await?;
    let prepared = Prepared::new(&source, &default_target(), &flags, &progress).await?;
    assert_eq!(prepared.contents.at.revision.0, 6);
    let restored = Target::open(KeyedBucket::without_keys(new.clone())).await?.restore(prepared, &progress).await?;
    Ok((restored, Timeline::open(KeyedBucket::without_keys(new), &progress).await?.state(Point::Latest, b"").await?))
}

const SNAPSHOT: &str = "snapshots/0000000000000000003.netsy";
const CHUNK_5: &str = "chunks/0005/0000000000000000005.netsy";
const CHUNK_6: &str = "chunks/0006/0000000000000000006.netsy";

#[tokio::test]
async fn a_snapshot_and_overlapping_chunks_give_the_current_keys() {
    let [snapshot, fifth, sixth] = [0..3, 2..5, 5..6].map(|range| file(&records()[range]));
    let (restored, state) = restore(&[(SNAPSHOT, &snapshot), (CHUNK_5, &fifth), (CHUNK_6, &sixth)]).await.unwrap();
    let keys =
        state.keys.iter().map(|(key, v)| (&key[..], v.create_revision.0, v.mod_revision.0, v.version, v.lease.0));
    assert_eq!(keys.collect::<Vec<_>>(), [(&b"a"[..], 2, 4, 2, 0), (&b"c"[..], 6, 6, 1, 0)]);
    assert!(state.keys[&b"a"[..]].has_value(b"4"));
    assert_eq!(restored.detached_keys, 1);
    assert!(state.at.revision.0 > 1_000_000_000);

    let error = async |objects: &[(&str, &[u8])]| restore(objects).await.err().unwrap().to_string();
    assert!(
        error(&[(SNAPSHOT, &snapshot), (CHUNK_6, &sixth)]).await.contains("revisions 4 to 5 before it are missing")
    );
    let truncated = error(&[(SNAPSHOT, &snapshot[..snapshot.len() - 1])]).await;
    assert_eq!(truncated, format!("object {SNAPSHOT}: it is truncated"));
}

#[test]
fn fuzz_go_netsy_files() {
    let count = |input: &[u8]| {
        let mut reader = LegacyReader::new(input)?;
        std::iter::from_fn(|| reader.next_record().transpose()).try_fold(0, |count, record| record.map(|_| count + 1))
    };
    let compressed = include_bytes!("../../bucket/tests/fixtures/snapshot-v0-zstd.netsy").to_vec();
    assert_eq!(count(&compressed).unwrap(), 40);
    netsy_fuzz::run("Go Netsy file", &[file(&records()), compressed], 5_000, |input| (&count(input)).into());
}
