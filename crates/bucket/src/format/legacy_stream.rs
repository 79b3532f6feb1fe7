//! Reads a [Netsy 1.0 file](super::legacy) of any size, record by record, and stops at the first fault.

use super::legacy::{MESSAGE_BYTES_MAX, crc, xz};
use crc_fast::{CrcAlgorithm, Digest};
use netsy_api::legacy::{FileFooter, FileHeader, Record};
use prost::Message;
use std::io::{self, BufReader, Read};

/// Yields each record once its own checksum holds. The file is verified as a whole only when `next_record` returns `None`.
pub struct LegacyReader<'a> {
    body: Box<dyn Read + 'a>,
    records_left: i64,
    digest: Digest,
}

impl<'a> LegacyReader<'a> {
    /// Reads the header.
    pub fn new(file: impl Read + 'a) -> io::Result<Self> {
        let mut file = BufReader::new(file);
        let header: FileHeader = read_message(&mut file)?;
        check("the header", header.crc, crc(&FileHeader { crc: 0, ..header.clone() }))?;
        let body: Box<dyn Read> = match header.compression {
            1 => Box::new(file),
            2 => Box::new(BufReader::new(zstd::stream::read::Decoder::with_buffer(file)?)),
            other => return Err(io::Error::other(format!("compression {other} is unknown"))),
        };
        Ok(Self { body, records_left: header.records_count, digest: Digest::new(CrcAlgorithm::Crc64Xz) })
    }

    /// Must not be called again after it returned `None`.
    pub fn next_record(&mut self) -> io::Result<Option<Record>> {
        if self.records_left <= 0 {
            let footer: FileFooter = read_message(&mut self.body)?;
            check("the footer", footer.crc, crc(&FileFooter { crc: 0, ..footer }))?;
            check("the list of records", footer.records_crc, self.digest.finalize())?;
            return Ok(None);
        }
        self.records_left -= 1;
        let mut record: Record = read_message(&mut self.body)?;
        let stored = std::mem::take(&mut record.crc);
        let encoded = record.encode_to_vec();
        self.digest.update(&encoded);
        check("a record", stored, xz(&encoded))?;
        Ok(Some(record))
    }
}

fn check(what: &str, stored: u64, computed: u64) -> io::Result<()> {
    if stored == computed { Ok(()) } else { Err(io::Error::other(format!("{what} does not match its checksum"))) }
}

fn read_message<M: Message + Default>(input: &mut dyn Read) -> io::Result<M> {
    let mut read = |buffer: &mut [u8]| {
        input.read_exact(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => io::Error::other("it is truncated"),
            _ => error,
        })
    };
    let mut length = 0;
    let mut byte = [0x80];
    for shift in [0, 7, 14, 21] {
        if byte[0] >= 0x80 {
            read(&mut byte)?;
            length |= usize::from(byte[0] & 0x7f) << shift;
        }
    }
    if byte[0] >= 0x80 || length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other(format!("a message is longer than {MESSAGE_BYTES_MAX} bytes")));
    }
    let mut message = vec![0; length];
    read(&mut message)?;
    M::decode(bytes::Bytes::from(message)).map_err(io::Error::other)
}
