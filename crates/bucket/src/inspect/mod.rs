//! Prints any stored object, for `netsy inspect`.
//!
//! Handles chunks, seals, segments, snapshot parts, the JSON objects and Netsy 1.0's files. A damaged object is printed
//! as far as it is readable, followed by its errors.

mod lines;
mod values;

use crate::control::identity::IdentityObject;
use crate::control::import::{ImportLock, ImportReport};
use crate::control::manifest::{ClusterManifest, ElectorLock, JsonObject, Registration, SnapshotManifest};
use crate::control::placeholder::Placeholder;
use crate::encryption::{EncryptedSnapshotManifest, KeyObject, key_id_of};
use crate::format::encrypted::decrypt;
use crate::format::file::{read_header, verified_header};
use crate::format::{
    DataKey, FormatError, decode_chunk, decode_part, decode_segment, file::FileReader, file::Kind, legacy, record,
};
use bytes::Bytes;
use lines::Lines;
use netsy_api::file::{ChunkInfo, Compression, FileFooter, FileHeader};
use serde_json::{Value, json};
use std::io::{self, Write};
use values::time_of;

pub use lines::InspectFormat;

/// The result of inspecting an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// `chunk`, `seal`, `segment`, `snapshot part`, `manifest`, `elector lock`, `identity`, `registration`,
    /// `snapshot manifest`, `data key`, `netsy 1.0 chunk`, `netsy 1.0 snapshot`, `unknown`.
    pub kind: &'static str,
    /// The errors found; empty for a valid object.
    pub faults: Vec<String>,
}

/// Decides from a key and its value whether the value must not be printed.
pub type Hides<'a> = &'a dyn Fn(&[u8], &[u8]) -> bool;

/// Prints an object to `out`. `name` is its key or path. Fails only if writing fails.
pub fn inspect(name: &str, bytes: &Bytes, format: InspectFormat, out: &mut dyn Write) -> io::Result<Inspection> {
    inspect_with(name, bytes, None, &|_, _| false, format, out)
}

/// Like [`inspect`]. Of an encrypted object, it prints only the header unless it has the `key`.
pub fn inspect_with(
    name: &str,
    bytes: &Bytes,
    key: Option<&DataKey>,
    hides: Hides<'_>,
    format: InspectFormat,
    out: &mut dyn Write,
) -> io::Result<Inspection> {
    let mut lines = Lines::new(out, format);
    let key_id = key_id_of(bytes);
    lines.line(json!({"type": "object", "name": name, "bytes": bytes.len()}))?;
    if let Some(id) = key_id {
        lines.line(json!({"type": "encryption", "key_id": id, "decrypted": key.is_some()}))?;
    }

    let inspection = if is_json(bytes) {
        inspect_json(name, bytes, key, &mut lines)?
    } else if key_id.is_some() {
        inspect_encrypted(bytes, key, hides, &mut lines)?
    } else if legacy::is_legacy(bytes) {
        inspect_legacy(bytes, hides, &mut lines)?
    } else {
        inspect_file(bytes, hides, &mut lines)?
    };

    let sound = inspection.faults.is_empty();
    lines.line(json!({"type": "result", "kind": inspection.kind, "sound": sound, "faults": inspection.faults}))?;
    Ok(inspection)
}

fn inspect_encrypted(
    bytes: &Bytes,
    key: Option<&DataKey>,
    hides: Hides<'_>,
    lines: &mut Lines<'_>,
) -> io::Result<Inspection> {
    let fault = match verified_header(bytes).and_then(|_| key.map(|key| decrypt(bytes, key)).transpose()) {
        Ok(Some(decrypted)) => return inspect_file(&decrypted, hides, lines),
        Ok(None) => None,
        Err(fault) => Some(fault.to_string()),
    };
    let (header, _) = read_header(bytes).unwrap_or_default();
    lines.line(header_line(&header, kind_of(&header)))?;
    Ok(Inspection { kind: kind_of(&header), faults: fault.into_iter().collect() })
}

fn inspect_file(bytes: &Bytes, hides: Hides<'_>, lines: &mut Lines<'_>) -> io::Result<Inspection> {
    let (mut file, mut faults) = match FileReader::open_lenient(bytes) {
        Ok(opened) => opened,
        Err(fault) => return Ok(Inspection { kind: "unknown", faults: vec![fault.to_string()] }),
    };
    let kind = kind_of(&file.header);
    lines.line(header_line(&file.header, kind))?;

    let holds_rows = file.header.kind == Kind::SnapshotPart as i32;
    let footer = loop {
        match file.next_record() {
            Ok(Some((number, message))) => {
                let value = if holds_rows {
                    record::read_row(message, number).map(|row| values::row(number, &row, hides))
                } else {
                    record::read_entry(message, number).map(|entry| values::entry(number, &entry, hides))
                };
                match value {
                    Ok(value) => lines.line(value)?,
                    Err(fault) => faults.push(fault),
                }
            }
            Ok(None) => break file.finish(),
            Err(fault) => break Err(fault),
        }
    };

    match footer {
        Ok(footer) => lines.line(footer_line(&footer, file.checksum))?,
        Err(fault) => faults.push(fault),
    }

    if faults.is_empty() {
        // Only the strict decoder checks every rule.
        faults.extend(check(&file.header, bytes).err());
    }
    Ok(Inspection { kind, faults: faults.iter().map(FormatError::to_string).collect() })
}

fn check(header: &FileHeader, bytes: &Bytes) -> Result<(), FormatError> {
    match Kind::try_from(header.kind) {
        Ok(Kind::SnapshotPart) => decode_part(bytes).map(drop),
        Ok(Kind::Segment) => decode_segment(bytes).map(drop),
        _ => decode_chunk(bytes).map(drop),
    }
}

fn kind_of(header: &FileHeader) -> &'static str {
    match Kind::try_from(header.kind) {
        Ok(Kind::SnapshotPart) => "snapshot part",
        Ok(Kind::Segment) => "segment",
        Ok(Kind::Chunk) if header.records_count == 0 => "seal",
        Ok(Kind::Chunk) => "chunk",
        _ => "unknown",
    }
}

fn header_line(header: &FileHeader, kind: &str) -> Value {
    let compression = Compression::try_from(header.compression).map_or("unknown", |c| c.as_str_name());
    let mut line = json!({
        "type": "header",
        "kind": kind,
        "schema_version": header.schema_version,
        "compression": compression.to_lowercase(),
        "cluster_id": header.cluster_id,
        "records": header.records_count,
        "body_bytes": header.body_bytes,
        "first_index": header.first_index,
        "last_index": header.last_index,
        "first_position": header.first_position,
        "last_position": header.last_position,
    });

    let fields_of_kind = match Kind::try_from(header.kind) {
        Ok(Kind::SnapshotPart) => json!({}),
        Ok(Kind::Segment) => json!({
            "first_seq": header.first_seq,
            "last_seq": header.seq,
            "first_term": header.first_term,
            "last_term": header.term,
        }),
        _ => json!({
            "seq": header.seq,
            "term": header.term,
            "node_id": header.node_id,
            "session": hex::encode(&header.session),
            "created_at": time_of(header.created_at_ms),
        }),
    };

    if let (Value::Object(line), Value::Object(fields_of_kind)) = (&mut line, fields_of_kind) {
        line.extend(fields_of_kind);
    }
    line
}

fn footer_line(footer: &FileFooter, checksum: u64) -> Value {
    let mut line = json!({
        "type": "footer",
        "records": footer.records_count,
        "records_crc": format!("{:016x}", footer.records_crc),
        "checksum": format!("{checksum:016x}"),
    });
    if !footer.chunks.is_empty() {
        line["chunks"] = footer.chunks.iter().map(chunk_info).collect();
    }
    line
}

fn chunk_info(chunk: &ChunkInfo) -> Value {
    json!({"chunk": {
        "seq": chunk.seq,
        "term": chunk.term,
        "node_id": chunk.node_id,
        "session": hex::encode(&chunk.session),
        "first_index": chunk.first_index,
        "last_index": chunk.last_index,
        "seal": chunk.last_index < chunk.first_index,
        "bytes": chunk.bytes,
        "checksum": format!("{:016x}", chunk.checksum),
        "created_at": time_of(chunk.created_at_ms),
    }})
}

/// A binary file whose header has 123 bytes also starts with `{`, but continues with a field tag.
fn is_json(bytes: &[u8]) -> bool {
    const SCHEMA_VERSION_TAG: u8 = 0x10;
    bytes.trim_ascii_start().starts_with(b"{") && bytes.get(1) != Some(&SCHEMA_VERSION_TAG) && !legacy::is_legacy(bytes)
}

fn inspect_json(name: &str, bytes: &Bytes, key: Option<&DataKey>, lines: &mut Lines<'_>) -> io::Result<Inspection> {
    let value: Value = match serde_json::from_slice(bytes) {
        Ok(value) => value,
        Err(e) => return Ok(Inspection { kind: "unknown", faults: vec![format!("damaged: no JSON: {e}")] }),
    };

    let has = |field: &str| value.get(field).is_some();
    let (kind, checked) = if has("key_id") {
        let stored = EncryptedSnapshotManifest::from_json(bytes);
        ("snapshot manifest", stored.and_then(|stored| key.map_or(Ok(()), |key| stored.decrypt(key).map(drop))))
    } else if has("wrappings") {
        ("data key", KeyObject::from_json(bytes).map(drop))
    } else if has("parts") || name.ends_with("/manifest.json") {
        ("snapshot manifest", SnapshotManifest::from_json(bytes).map(drop))
    } else if has("holds") {
        ("placeholder", Placeholder::from_json(bytes).map(drop))
    } else if has("directory") {
        ("import report", ImportReport::from_json(bytes).map(drop))
    } else if has("archive") {
        ("import lock", ImportLock::from_json(bytes).map(drop))
    } else if has("voters") || name.ends_with(netsy_objects::layout::CLUSTER) {
        ("manifest", ClusterManifest::from_json(bytes).map(drop))
    } else if has("counter") || name.ends_with(netsy_objects::layout::ELECTOR) {
        ("elector lock", ElectorLock::from_json(bytes).map(drop))
    } else if has("cluster_uid") || name.ends_with(netsy_objects::layout::IDENTITY) {
        ("identity", IdentityObject::from_json(bytes).map(drop))
    } else {
        ("registration", Registration::from_json(bytes).map(drop))
    };

    lines.document(kind, value)?;
    Ok(Inspection { kind, faults: checked.err().iter().map(ToString::to_string).collect() })
}

fn inspect_legacy(bytes: &Bytes, hides: Hides<'_>, lines: &mut Lines<'_>) -> io::Result<Inspection> {
    let file = match legacy::read_legacy(bytes) {
        Ok(file) => file,
        Err(fault) => return Ok(Inspection { kind: "unknown", faults: vec![fault.to_string()] }),
    };
    let kind = if file.header.kind == 1 { "netsy 1.0 snapshot" } else { "netsy 1.0 chunk" };
    lines.line(values::legacy_header(kind, &file.header))?;
    for (number, record) in file.records.iter().enumerate() {
        lines.line(values::legacy_record(number, record, hides))?;
    }
    if let Some(footer) = &file.footer {
        lines.line(values::legacy_footer(footer))?;
    }
    Ok(Inspection { kind, faults: file.faults })
}
