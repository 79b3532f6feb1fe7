//! Files as this version writes them, which later versions must read, and Netsy 1.0 files built from its documented
//! format.
//!
//! `cargo test -p netsy-bucket --test bucket -- --ignored --exact fixtures::write_fixtures` rewrites them. Do that
//! only for a new schema version, and under new names.

use crate::support;
use netsy_objects::layout::MemberId;

use bytes::Bytes;
use netsy_api::ids::{ChunkSeq, LogIndex, Nonce, Session, Term};
use netsy_api::legacy;
use netsy_api::log::Row;
use netsy_bucket::control::manifest::*;
use netsy_bucket::format::{
    PartBuilder, decode_chunk, decode_part, decode_segment, encode_chunk, encode_seal, encode_segment,
};
use netsy_bucket::inspect::{InspectFormat, Inspection, inspect};
use prost::Message;
use std::collections::BTreeMap;
use std::path::PathBuf;
use support::{CLUSTER, MemBucket, Writer, node, rows_of};

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

fn read(name: &str) -> Bytes {
    std::fs::read(path(name)).unwrap_or_else(|e| panic!("fixture {name}: {e}")).into()
}

/// Two chunks with a seal between them.
fn writer() -> (Writer, Vec<(netsy_bucket::format::ChunkMeta, Bytes)>) {
    let mut w = Writer::new(&MemBucket::new());
    let mut chunks = Vec::new();
    for count in [16, 0, 120] {
        if count == 0 {
            w.term = Term(4);
            w.session = Session(0x00ff_1234);
        }
        let chunk = w.next(w.make(count));
        chunks.push((chunk.meta, chunk.file.bytes));
    }
    (w, chunks)
}

fn rows() -> Vec<Row> {
    rows_of(&writer().0.entries).into_iter().filter(|row| row.position.0 % 3 > 0).collect()
}

fn part(count: usize) -> netsy_bucket::format::EncodedPart {
    let mut builder = PartBuilder::new(CLUSTER);
    for row in rows().iter().take(count) {
        builder.push(row).unwrap();
    }
    builder.finish().unwrap().encode()
}

fn primary() -> ProcessId {
    ProcessId { node_id: node(), incarnation: netsy_api::ids::Incarnation(11), session: Session(12) }
}

fn cluster() -> ClusterManifest {
    ClusterManifest {
        schema_version: 2,
        cluster_id: CLUSTER.to_string(),
        term: Term(4),
        primary: primary(),
        previous: None,
        released: Some(Session(7)),
        voters: vec![Voter { node_id: node(), incarnation: netsy_api::ids::Incarnation(11) }],
        quorum: -1,
        copies_min: 2,
        read_lease_ms: None,
        config_version: 9,
        nonce: Nonce(13),
        members: BTreeMap::from([(node(), MemberId(0xfeed_beef))]),
        recovered: Some(Recovered { term: Term(3), index: LogIndex(40) }),
        kept: None,
        extra: Extra::new(),
    }
}

/// Sets every optional field. A renamed field would otherwise go unnoticed: it would be preserved as unknown, and
/// ignored.
fn whole_cluster() -> ClusterManifest {
    let node_id = netsy_api::ids::NodeId::new("n2").unwrap();
    let incarnation = netsy_api::ids::Incarnation(21);
    ClusterManifest {
        previous: Some(ProcessId { node_id: node_id.clone(), incarnation, session: Session(22) }),
        read_lease_ms: Some(2_000),
        kept: Some(Voter { node_id, incarnation }),
        ..cluster()
    }
}

fn lock() -> ElectorLock {
    ElectorLock {
        schema_version: 2,
        cluster_id: CLUSTER.to_string(),
        node_id: node(),
        session: Session(12),
        address: "https://127.0.0.1:2380".to_string(),
        counter: 17,
        nonce: Nonce(14),
        extra: Extra::new(),
    }
}

fn registration() -> Registration {
    Registration {
        schema_version: 2,
        cluster_id: CLUSTER.to_string(),
        node_id: node(),
        incarnation: netsy_api::ids::Incarnation(11),
        boot: 3,
        stopped: true,
        client_urls: vec!["http://127.0.0.1:2379".to_string()],
        peer_urls: vec!["https://127.0.0.1:2380".to_string()],
        version: "0.1.0".to_string(),
        nonce: Nonce(15),
        extra: Extra::new(),
    }
}

fn snapshot() -> SnapshotManifest {
    let (w, _) = writer();
    let encoded = part(rows().len());
    let index = w.at.last_index;
    let named = SnapshotPart {
        key: netsy_objects::layout::snapshot_part(index, encoded.rows.first_position, &encoded.sha256),
        sha256: encoded.sha256,
        // The fixture's size, as another zstd version may compress slightly differently.
        bytes: read("part-v2-zstd.netsy").len() as u64,
        first_position: encoded.rows.first_position,
        last_position: encoded.rows.last_position,
        rows: encoded.rows.rows,
        rows_crc: encoded.rows.rows_crc,
        rows_bytes: encoded.rows.rows_bytes,
    };
    SnapshotManifest {
        schema_version: 2,
        cluster_id: CLUSTER.to_string(),
        seq: w.at.seq,
        term: w.at.term,
        last_index: index,
        runs: w.runs.clone(),
        next_position: w.at.next_position,
        revision: w.at.revision,
        compact_revision: netsy_api::ids::Revision(3),
        state_digest: named.rows_crc,
        rows: named.rows,
        base: Some(LogIndex(2)),
        node_id: node(),
        session: w.session,
        created_at: netsy_api::ids::UnixMillis(1_700_000_000_000),
        version: "0.1.0".to_string(),
        parts: vec![named],
    }
}

/// A bitwise CRC-64/XZ, independent of the reader's implementation.
fn crc64_xz(bytes: &[u8]) -> u64 {
    let mut crc = !0u64;
    for byte in bytes {
        crc ^= u64::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { crc >> 1 ^ 0xc96c_5795_d787_0f42 } else { crc >> 1 };
        }
    }
    !crc
}

fn legacy_file(kind: i32, compression: i32, records: &[legacy::Record]) -> Bytes {
    let framed = |message: Vec<u8>| {
        let mut frame = Vec::new();
        prost::encoding::encode_varint(message.len() as u64, &mut frame);
        frame.extend(message);
        frame
    };
    let mut header = legacy::FileHeader {
        kind,
        compression,
        records_count: records.len() as i64,
        leader_id: "netsy-0".to_string(),
        created_at: Some(legacy::Timestamp { seconds: 1_700_000_000, nanos: 5_000_000 }),
        ..Default::default()
    };
    header.crc = crc64_xz(&header.encode_to_vec());
    let mut body = Vec::new();
    let mut all = Vec::new();
    for record in records {
        let plain = legacy::Record { crc: 0, ..record.clone() }.encode_to_vec();
        body.extend(framed(legacy::Record { crc: crc64_xz(&plain), ..record.clone() }.encode_to_vec()));
        all.extend(plain);
    }
    let mut footer = legacy::FileFooter {
        crc: 0,
        records_crc: crc64_xz(&all),
        first_revision: records.first().map_or(0, |record| record.revision),
        last_revision: records.last().map_or(0, |record| record.revision),
    };
    footer.crc = crc64_xz(&footer.encode_to_vec());
    body.extend(framed(footer.encode_to_vec()));
    if compression == 2 {
        body = zstd::stream::encode_all(&body[..], 3).unwrap();
    }
    let mut file = framed(header.encode_to_vec());
    file.extend(body);
    file.into()
}

fn legacy_records() -> Vec<legacy::Record> {
    (1..=40i64)
        .map(|revision| legacy::Record {
            revision,
            key: if revision == 1 { "_netsy".into() } else { format!("/registry/x/{}", revision % 7).into() },
            created: revision < 9,
            deleted: revision % 10 == 0,
            create_revision: revision.min(8),
            prev_revision: (revision - 7).max(0),
            version: revision / 7,
            value: if revision == 3 { vec![0xff, 0x00].into() } else { "value".repeat(revision as usize % 9).into() },
            created_at: Some(legacy::Timestamp { seconds: 1_700_000_000 + revision, nanos: 0 }),
            leader_id: "netsy-0".to_string(),
            ..Default::default()
        })
        .collect()
}

fn legacy_chunk() -> Bytes {
    legacy_file(2, 1, &legacy_records()[4..5])
}

fn legacy_snapshot() -> Bytes {
    legacy_file(1, 2, &legacy_records())
}

#[test]
#[ignore = "writes the fixtures"]
fn write_fixtures() {
    let (_, chunks) = writer();
    let decoded: Vec<_> = chunks.iter().map(|(_, bytes)| decode_chunk(bytes).unwrap()).collect();
    let write = |name: &str, bytes: &[u8]| std::fs::write(path(name), bytes).unwrap();
    write("chunk-v2.netsy", &chunks[0].1);
    write("seal-v2.netsy", &chunks[1].1);
    write("chunk-v2-zstd.netsy", &chunks[2].1);
    write("segment-v2.netsy", &encode_segment(&decoded[..2]).unwrap().bytes);
    write("segment-v2-zstd.netsy", &encode_segment(&decoded).unwrap().bytes);
    write("part-v2.netsy", &part(9).file.bytes);
    write("part-v2-zstd.netsy", &part(rows().len()).file.bytes);
    write("cluster-v2.json", &cluster().to_json().unwrap());
    write("cluster-v2-whole.json", &whole_cluster().to_json().unwrap());
    write("elector-v2.json", &lock().to_json().unwrap());
    write("registration-v2.json", &registration().to_json().unwrap());
    write("snapshot-v2.json", &snapshot().to_json().unwrap());
    write("chunk-v0.netsy", &legacy_chunk());
    write("snapshot-v0-zstd.netsy", &legacy_snapshot());
}

#[test]
fn chunks_of_version_2_read() {
    let (_, chunks) = writer();
    for (name, (meta, _)) in ["chunk-v2.netsy", "seal-v2.netsy", "chunk-v2-zstd.netsy"].iter().zip(&chunks) {
        let chunk = decode_chunk(&read(name)).unwrap_or_else(|e| panic!("{name}: {e}"));
        assert_eq!(&chunk.meta, meta, "{name}");
        // This version still writes the same bytes, except that zstd's output may vary.
        if !name.contains("zstd") {
            assert_eq!(encode_chunk(meta, &chunk.entries).unwrap().bytes, read(name), "{name}");
        }
    }
    let all: Vec<_> = ["chunk-v2.netsy", "seal-v2.netsy", "chunk-v2-zstd.netsy"]
        .iter()
        .flat_map(|name| decode_chunk(&read(name)).unwrap().entries)
        .collect();
    assert_eq!(all, writer().0.entries);
    assert_eq!(encode_seal(&chunks[1].0).unwrap().bytes, read("seal-v2.netsy"));
}

#[test]
fn segments_of_version_2_read() {
    let plain = decode_segment(&read("segment-v2.netsy")).unwrap();
    assert_eq!(plain.chunks.iter().map(|c| c.seq).collect::<Vec<_>>(), [ChunkSeq(1), ChunkSeq(2)]);
    assert!(plain.chunks[1].is_seal());
    let whole = decode_segment(&read("segment-v2-zstd.netsy")).unwrap();
    assert_eq!(whole.entries, writer().0.entries);
    assert_eq!(whole.chunks[2].bytes, read("chunk-v2-zstd.netsy").len() as u64);
}

#[test]
fn parts_of_version_2_read() {
    assert_eq!(decode_part(&read("part-v2.netsy")).unwrap().rows, rows()[..9]);
    assert_eq!(part(9).file.bytes, read("part-v2.netsy"));
    assert_eq!(decode_part(&read("part-v2-zstd.netsy")).unwrap().rows, rows());
}

#[test]
fn json_objects_of_version_2_read() {
    assert_eq!(ClusterManifest::from_json(&read("cluster-v2.json")).unwrap(), cluster());
    assert_eq!(ClusterManifest::from_json(&read("cluster-v2-whole.json")).unwrap(), whole_cluster());
    assert_eq!(whole_cluster().to_json().unwrap(), read("cluster-v2-whole.json"));
    assert_eq!(ElectorLock::from_json(&read("elector-v2.json")).unwrap(), lock());
    assert_eq!(Registration::from_json(&read("registration-v2.json")).unwrap(), registration());
    assert_eq!(SnapshotManifest::from_json(&read("snapshot-v2.json")).unwrap(), snapshot());
}

fn inspected(name: &str, bytes: &Bytes, format: InspectFormat) -> (Inspection, String) {
    let mut out = Vec::new();
    let inspection = inspect(name, bytes, format, &mut out).unwrap();
    (inspection, String::from_utf8(out).unwrap())
}

const ALL: [(&str, &str, usize); 13] = [
    ("chunk-v2.netsy", "chunk", 16),
    ("seal-v2.netsy", "seal", 0),
    ("chunk-v2-zstd.netsy", "chunk", 120),
    ("segment-v2.netsy", "segment", 16),
    ("segment-v2-zstd.netsy", "segment", 136),
    ("part-v2.netsy", "snapshot part", 9),
    ("part-v2-zstd.netsy", "snapshot part", usize::MAX),
    ("cluster-v2.json", "manifest", 0),
    ("elector-v2.json", "elector lock", 0),
    ("registration-v2.json", "registration", 0),
    ("snapshot-v2.json", "snapshot manifest", 0),
    ("chunk-v0.netsy", "netsy 1.0 chunk", 1),
    ("snapshot-v0-zstd.netsy", "netsy 1.0 snapshot", 40),
];

#[test]
fn inspect_prints_every_kind() {
    for (name, kind, records) in ALL {
        let records = if records == usize::MAX { rows().len() } else { records };
        let bytes = read(name);
        let (inspection, text) = inspected(name, &bytes, InspectFormat::JsonLines);
        assert_eq!((inspection.kind, inspection.faults), (kind, vec![]), "{name}");
        let lines: Vec<serde_json::Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let printed = lines.iter().filter(|line| line.get("record").is_some()).count();
        assert_eq!(printed, records, "{name}");
        assert_eq!(lines.last().unwrap()["sound"], true);
        let (inspection, text) = inspected(name, &bytes, InspectFormat::Text);
        assert_eq!(inspection.kind, kind);
        assert!(text.contains("sound=true"), "{text}");
    }
    let (_, text) = inspected("chunk-v2.netsy", &read("chunk-v2.netsy"), InspectFormat::Text);
    for expected in ["/registry/pods/", "seq=1", "created_at=\"2023-11-14T22:13:20.000Z\"", "\n    put key="] {
        assert!(text.contains(expected), "{expected} in {text}");
    }
    let (_, text) = inspected("snapshot-v0-zstd.netsy", &read("snapshot-v0-zstd.netsy"), InspectFormat::JsonLines);
    assert!(text.contains(r#""key":"_netsy""#) && text.contains(r#""value_hex":"ff00""#), "{text}");
}

#[test]
fn inspect_prints_damaged_files_up_to_the_damage() {
    for (name, kind, _) in ALL {
        let good = read(name);
        for at in (0..good.len()).step_by(1 + good.len() / 500) {
            let mut bytes = good.to_vec();
            bytes[at] ^= 0x04;
            let (inspection, _) = inspected(name, &bytes.into(), InspectFormat::Text);
            // A changed JSON object may still be valid, and schema 0's checksums cover the re-encoded messages, not the
            // stored bytes.
            let covered = !name.ends_with("json") && !name.contains("v0");
            assert!(!covered || !inspection.faults.is_empty(), "{name}: byte {at} of a {kind}");
        }
        for len in [0, 1, good.len() / 2, good.len() - 1] {
            let (inspection, _) = inspected(name, &good.slice(..len), InspectFormat::JsonLines);
            // A JSON object is still valid without its last byte, a newline.
            assert!(!inspection.faults.is_empty() || name.ends_with("json"), "{name}: cut to {len}");
        }
    }
    // The records before the damage are printed.
    let good = read("chunk-v2.netsy");
    let mut bytes = good.to_vec();
    let at = good.len() * 3 / 4;
    bytes[at] ^= 1;
    let (inspection, text) = inspected("x", &bytes.into(), InspectFormat::JsonLines);
    assert!(text.matches("\"type\":\"entry\"").count() > 5);
    assert!(inspection.faults.iter().any(|fault| fault.contains("checksum")), "{:?}", inspection.faults);
}

#[test]
fn a_manifest_keeps_what_a_newer_netsy_added_and_refuses_a_newer_version() {
    let text = String::from_utf8(cluster().to_json().unwrap()).unwrap();
    let more = text.replacen("\"term\": 4", "\"term\": 4, \"colour\": {\"of\": \"later\"}", 1);
    let read = ClusterManifest::from_json(more.as_bytes()).unwrap();
    assert_eq!(read.extra["colour"]["of"], "later");
    let next = ClusterManifest { term: Term(5), ..read };
    assert_eq!(ClusterManifest::from_json(&next.to_json().unwrap()).unwrap().extra["colour"]["of"], "later");

    let newer = text.replacen("\"schema_version\": 2", "\"schema_version\": 4", 1);
    assert!(matches!(ClusterManifest::from_json(newer.as_bytes()), Err(ManifestError::Unsupported(_))));
    // A snapshot manifest must not have unknown fields.
    let text = String::from_utf8(snapshot().to_json().unwrap()).unwrap();
    let more = text.replacen("\"rows\"", "\"colour\": 1, \"rows\"", 1);
    assert!(SnapshotManifest::from_json(more.as_bytes()).unwrap_err().to_string().contains("colour"));
}

#[test]
fn invalid_manifests_are_refused() {
    let refused = |change: &dyn Fn(&mut ClusterManifest), reason: &str| {
        let mut manifest = cluster();
        change(&mut manifest);
        let error = manifest.to_json().unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    };
    refused(&|m| m.quorum = -2, "quorum is -2");
    refused(&|m| m.copies_min = 0, "copies_min is 0");
    refused(&|m| m.term = Term(0), "begin at 1");
    refused(&|m| m.voters.push(m.voters[0].clone()), "stands twice");
    refused(
        &|m| {
            let other = netsy_api::ids::NodeId::new("n2").unwrap();
            m.members.insert(other, MemberId(0xfeed_beef));
        },
        "member id 00000000feedbeef stands twice",
    );
    refused(&|m| m.cluster_id = "Bad".to_string(), "cluster_id");

    let refused = |change: &dyn Fn(&mut SnapshotManifest), reason: &str| {
        let mut manifest = snapshot();
        change(&mut manifest);
        let error = manifest.to_json().unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    };
    refused(&|m| m.runs.swap(0, 1), "out of order");
    refused(&|m| m.runs[1].last_index = LogIndex(5), "out of order");
    refused(&|m| m.runs.truncate(1), "runs end at index 16");
    refused(&|m| m.parts[0].key = "log/00000000000000000001.netsy".to_string(), "key that does not fit");
    refused(&|m| m.parts[0].rows += 1, "it names others");
    refused(&|m| m.state_digest ^= 1, "it names others");
    refused(&|m| m.next_position.0 = m.parts[0].last_position.0, "next_position is");
    refused(&|m| m.base = Some(m.last_index), "base is not older");
}
