//! Reads etcd's write-ahead log, far enough to tell which of its entries change data.
//!
//! ```text
//! | 7 length, LE | 1 padding: 0, or 0x80 + its bytes | Record | padding |   …   | zeros up to the preallocated size |
//! ```

use super::effect::{ConfChange, Effect};
use crate::bolt::damaged;
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use prost::Message;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;
const NORMAL_ENTRY: i32 = 0;
const CONF_CHANGE_ENTRY: i32 = 1;
const LENGTH_BYTES: u64 = 8;
/// The low seven bytes. The eighth describes the padding.
const LENGTH_MASK: u64 = (1 << 56) - 1;
/// A write that a crash interrupted leaves whole sectors of zeros.
const SECTOR_BYTES: u64 = 512;
/// Further requests are not kept, and so count as writes.
const REQUEST_BYTES_MAX: usize = 256 << 20;

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    /// CRC-32C of the data of all records so far.
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
pub(super) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub(super) member_id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) cluster_id: u64,
}

#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

#[derive(Message)]
pub(super) struct HardState {
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) commit: u64,
}

#[derive(Message)]
struct SnapshotMark {
    #[prost(uint64, tag = "1")]
    index: u64,
}

/// What the WAL's files hold together.
#[derive(Default)]
pub(super) struct Wal {
    pub(super) metadata: Metadata,
    pub(super) state: HardState,
    /// The index of the newest Raft snapshot.
    pub(super) snapshot_index: u64,
    pub(super) last_index: u64,
    pub(super) conf_changes: Vec<ConfChange>,
    /// The entries after the index that was passed to [`Wal::read`], in order.
    pub(super) tail: Vec<(u64, Effect)>,
    /// The requests in `tail` whose effect is unknown, by index.
    pub(super) requests: BTreeMap<u64, Bytes>,
    request_bytes: usize,
    crc: u32,
}

impl Wal {
    /// `files` must be sorted by name.
    pub(super) fn read(files: &[PathBuf], after: u64) -> io::Result<Self> {
        let mut wal = Self::default();
        for (number, path) in files.iter().enumerate() {
            let named = |error: io::Error| io::Error::other(format!("its WAL file {}: {error}", name_of(path)));
            let file = File::open(path).map_err(named)?;
            let size = file.metadata()?.len();
            wal.read_file(BufReader::new(file), size, number + 1 == files.len(), after).map_err(named)?;
        }
        Ok(wal)
    }

    /// Applies the records of one WAL file. Only the last file may end in a truncated or torn record, which is dropped.
    /// A record counts as torn if its part of some disk sector is all zeros.
    fn read_file(&mut self, mut file: impl Read, size: u64, is_last: bool, after: u64) -> io::Result<()> {
        let mut offset = 0;
        while offset + LENGTH_BYTES <= size {
            let mut header = [0; LENGTH_BYTES as usize];
            file.read_exact(&mut header)?;
            let [.., padding] = header;
            let length = u64::from_le_bytes(header) & LENGTH_MASK;
            let padding = u64::from(padding & 7);
            offset += LENGTH_BYTES;
            if header == [0; LENGTH_BYTES as usize] {
                break;
            }

            if length + padding > size - offset {
                let mut rest = vec![];
                file.read_to_end(&mut rest)?;
                let lacks_only_padding = length <= size - offset;
                // A crash or a full disk cut the write short, so it was never synced. etcd drops it too.
                if is_last && (lacks_only_padding || !self.begins_with_record(&rest)) {
                    break;
                }
                return Err(damaged(format!("the record at byte {offset} is longer than the file")));
            }

            let mut bytes = vec![0; (length + padding) as usize];
            file.read_exact(&mut bytes)?;
            let bytes = Bytes::from(bytes);
            match Record::decode(bytes.slice(..length as usize)).ok().filter(|record| self.check(record)) {
                Some(record) => self.apply(record, after).map_err(|e| damaged(format!("at byte {offset}: {e}")))?,
                // It was never synced, so never acknowledged.
                None if is_last && is_torn(&bytes, offset) => break,
                None => return Err(damaged(format!("the record at byte {offset} does not match its checksum"))),
            }
            offset += length + padding;
        }
        Ok(())
    }

    /// Tells a record whose length is damaged, and which acknowledged writes may follow, from one that was cut short.
    fn begins_with_record(&mut self, bytes: &[u8]) -> bool {
        let mut rest = bytes;
        for fields in 1..=3 {
            let skipped = decode_key(&mut rest)
                .and_then(|(field, wire_type)| skip_field(wire_type, field, &mut rest, DecodeContext::default()));
            if skipped.is_err() {
                return false;
            }
            // A record has a kind and a checksum, and may have data.
            if fields > 1 && Record::decode(&bytes[..bytes.len() - rest.len()]).is_ok_and(|record| self.check(&record))
            {
                return true;
            }
        }
        false
    }

    /// Each file begins with the checksum that the one before ended with, so a missing file is noticed too.
    fn check(&mut self, record: &Record) -> bool {
        if record.kind == CRC {
            return [0, record.crc].contains(&std::mem::replace(&mut self.crc, record.crc));
        }
        let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!self.crc));
        digest.update(&record.data);
        self.crc = digest.finalize() as u32;
        self.crc == record.crc
    }

    fn apply(&mut self, record: Record, after: u64) -> Result<(), prost::DecodeError> {
        match record.kind {
            METADATA => self.metadata = Metadata::decode(record.data)?,
            HARD_STATE => self.state = HardState::decode(record.data)?,
            SNAPSHOT => self.snapshot_index = self.snapshot_index.max(SnapshotMark::decode(record.data)?.index),
            ENTRY => self.append(Entry::decode(record.data)?, after)?,
            _ => {}
        }
        Ok(())
    }

    /// Keeps the entry's effect only if its index is above `after`.
    fn append(&mut self, Entry { kind, index, data }: Entry, after: u64) -> Result<(), prost::DecodeError> {
        // A new leader's entry replaces the uncommitted ones from its index on.
        self.tail.truncate(self.tail.partition_point(|(earlier, _)| *earlier < index));
        drop(self.requests.split_off(&index));
        self.last_index = index;

        let change = (kind == CONF_CHANGE_ENTRY).then(|| ConfChange::decode(data.clone())).transpose()?;
        if index > after {
            let effect = match &change {
                Some(change) => change.effect(),
                None if kind == NORMAL_ENTRY => Effect::of_request(data.clone()),
                None => Effect::Unknown,
            };
            if kind == NORMAL_ENTRY && effect == Effect::Unknown && self.request_bytes < REQUEST_BYTES_MAX {
                self.request_bytes += data.len();
                self.requests.insert(index, data);
            }
            self.tail.push((index, effect));
        }
        self.conf_changes.extend(change);
        Ok(())
    }
}

fn name_of(path: &Path) -> impl std::fmt::Display {
    path.file_name().unwrap_or_default().display()
}

fn is_torn(bytes: &[u8], offset: u64) -> bool {
    let (first, rest) = bytes.split_at(bytes.len().min((SECTOR_BYTES - offset % SECTOR_BYTES) as usize));
    [first].into_iter().chain(rest.chunks(SECTOR_BYTES as usize)).any(|sector| sector.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use netsy_fuzz::Verdict;

    /// A file with these entries: each is an index and the size of a put's value.
    fn file(entries: &[(u64, usize)]) -> Vec<u8> {
        let mut file = vec![];
        let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
        for &(index, bytes) in entries {
            let mut put = vec![];
            prost::encoding::bytes::encode(4, &vec![7u8; bytes], &mut put);
            let data = Entry { kind: NORMAL_ENTRY, index, data: put.into() }.encode_to_vec();
            digest.update(&data);
            let record = Record { kind: ENTRY, crc: digest.finalize() as u32, data: data.into() }.encode_to_vec();
            let padding = record.len().next_multiple_of(8) - record.len();
            let mark = if padding == 0 { 0 } else { (0x80 + padding as u64) << 56 };
            file.extend((record.len() as u64 | mark).to_le_bytes());
            file.extend(record.into_iter().chain(vec![0; padding]));
        }
        file
    }

    fn indexes(file: &[u8], is_last: bool) -> io::Result<Vec<u64>> {
        let mut wal = Wal::default();
        wal.read_file(file, file.len() as u64, is_last, 1)?;
        Ok(wal.tail.iter().map(|(index, _)| *index).collect())
    }

    #[test]
    fn later_entries_replace_earlier_ones_from_their_index_on() {
        assert_eq!(indexes(&file(&[(1, 1), (2, 2), (3, 3), (4, 4), (3, 5)]), true).unwrap(), [2, 3]);
    }

    #[test]
    fn only_a_torn_write_may_end_the_log_early() {
        let whole = file(&[(2, 10), (3, 2000)]);
        let mut torn = whole.clone();
        let mut flipped = whole;
        torn[1024..1536].fill(0);
        flipped[1024] ^= 1;
        assert_eq!(indexes(&torn, true).unwrap(), [2]);
        for (file, is_last) in [(&torn, false), (&flipped, true)] {
            assert!(indexes(file, is_last).unwrap_err().to_string().contains("does not match its checksum"));
        }
    }

    #[test]
    fn the_last_file_may_end_anywhere_in_a_record() {
        let first = file(&[(2, 10)]).len();
        let whole = file(&[(2, 10), (3, 200)]);
        for end in first..whole.len() {
            assert_eq!(indexes(&whole[..end], true).unwrap(), [2], "{end}");
        }
        assert!(indexes(&whole[..first + 20], false).is_err());
    }

    #[test]
    fn a_damaged_length_does_not_hide_later_records() {
        let mut damaged = file(&[(2, 10), (3, 200), (4, 10)]);
        damaged[file(&[(2, 10)]).len() + 3] = 1;
        assert!(indexes(&damaged, true).unwrap_err().to_string().contains("longer than the file"));
    }

    #[test]
    fn fuzz_etcd_wal() {
        let seed = file(&[(2, 10), (3, 600), (4, 0)]);
        let report = netsy_fuzz::run("etcd WAL", &[seed], 20_000, |input| Verdict::from(&indexes(input, true)));
        assert!(report.accepted > 0 && report.accepted < report.inputs);
    }
}
