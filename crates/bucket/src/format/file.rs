//! A file of schema 2: `frame(header) body crc`, where the body is `frame(record)… frame(footer)`,
//! plain or as one zstd frame.

use super::encrypted::{ENCRYPTED_SCHEMA_VERSION, decrypt_body, header_frame, with_checksum};
use super::error::FormatError;
use super::frame::{CRC_BYTES, FRAME_BYTES_MIN, FrameReader, put_frame};
use super::record::{entry_len, put_entry, put_row, row_len};
use super::{BODY_BYTES_MAX, COMPRESS_ABOVE_BYTES, HEADER_BYTES_MAX, SCHEMA_VERSION, crc};
use crate::format::DataKey;
use bytes::Bytes;
use netsy_api::file::{ChunkInfo, Compression, FileFooter, FileHeader};
use netsy_api::log::{Entry, Mutation, Row};
use netsy_runtime::low_priority::{in_pieces, yield_point};
use netsy_runtime::memory;
use parking_lot::Mutex;
use prost::Message;
use std::cell::RefCell;
use std::collections::TryReserveError;
use std::sync::Arc;
use zstd::stream::raw::{Decoder, InBuffer, Operation, OutBuffer};
use zstd::zstd_safe::zstd_sys::ZSTD_EndDirective;
use zstd::zstd_safe::{CCtx, CParameter, DParameter, ErrorCode, ResetDirective, compress_bound};

pub use netsy_api::file::Kind;

/// A file as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedFile {
    /// The whole file.
    pub bytes: Bytes,
    /// The value of the last 8 bytes: the CRC-64/NVME of everything before them.
    pub checksum: u64,
}

/// The zstd level. It is fixed per kind, so that equal content gives equal bytes.
///
/// Chunks are on the write path and live for a day; at level 1, compression would cost more than the rest of encoding.
/// Segments and parts are built in the background and kept longer.
fn zstd_level(kind: Kind) -> i32 {
    match kind {
        Kind::SnapshotPart | Kind::Segment => 1,
        _ => -5,
    }
}

/// A body being written: records, then the footer.
pub(super) struct BodyWriter {
    buf: Vec<u8>,
    records: u64,
}

impl BodyWriter {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self { buf: Vec::with_capacity(bytes), records: 0 }
    }

    pub(super) fn entry(&mut self, entry: &Entry) {
        yield_point();
        put_frame(&mut self.buf, entry_len(entry), |buf| put_entry(buf, entry));
        self.records += 1;
    }

    pub(super) fn row(&mut self, row: &Row) {
        yield_point();
        put_frame(&mut self.buf, row_len(row), |buf| put_row(buf, row));
        self.records += 1;
    }

    pub(super) fn records(&self) -> u64 {
        self.records
    }

    /// Bytes so far.
    pub(super) fn len(&self) -> usize {
        self.buf.len()
    }

    /// Writes the footer.
    pub(super) fn finish(mut self, chunks: Vec<ChunkInfo>) -> Result<Body, FormatError> {
        let records_crc = crc::checksum(&self.buf);
        let records_bytes = self.buf.len() as u64;
        let footer = FileFooter { records_crc, records_count: self.records as i64, chunks };
        put_frame(&mut self.buf, footer.encoded_len(), |buf| footer.encode_raw(buf));
        if self.buf.len() > BODY_BYTES_MAX {
            return Err(FormatError::too_large(format!(
                "a body of {} bytes, at most {BODY_BYTES_MAX} are written: use smaller transactions or fewer per file",
                self.buf.len()
            )));
        }
        Ok(Body { bytes: self.buf, records: self.records, records_crc, records_bytes })
    }
}

/// A whole body, uncompressed.
pub(super) struct Body {
    pub(super) bytes: Vec<u8>,
    pub(super) records: u64,
    pub(super) records_crc: u64,
    pub(super) records_bytes: u64,
}

/// Maximum size of a zstd block, compressed or not, in bytes.
const ZSTD_BLOCK_BYTES_MAX: usize = 128 << 10;
/// Maximum size of a zstd frame header, in bytes (RFC 8878, 3.1.1).
const ZSTD_HEADER_BYTES_MAX: usize = 18;

thread_local! {
    // Creating a compression context costs more than compressing a small chunk.
    static COMPRESSOR: RefCell<Option<CCtx<'static>>> = const { RefCell::new(None) };
}

/// A body larger than this is compressed only if a sample of it compresses.
const SAMPLE_ABOVE_BYTES: usize = 64 << 10;
/// Number of evenly spaced pieces in the sample.
const SAMPLE_PIECES: usize = 4;
/// Size of each piece.
const SAMPLE_PIECE_BYTES: usize = 4 << 10;

/// Appends the compressed `bytes` to `out`. Returns `None` if that saves less than a sixteenth. Deterministic.
fn compress(bytes: &[u8], level: i32, out: Vec<u8>) -> Option<Vec<u8>> {
    if bytes.len() > SAMPLE_ABOVE_BYTES {
        let piece =
            |n: usize| bytes.get(bytes.len() / SAMPLE_PIECES * n..).and_then(|rest| rest.get(..SAMPLE_PIECE_BYTES));
        let sample: Vec<u8> = (0..SAMPLE_PIECES).filter_map(piece).flatten().copied().collect();
        compress_all(&sample, level, Vec::new())?;
    }
    compress_all(bytes, level, out)
}

fn compress_all(bytes: &[u8], level: i32, mut out: Vec<u8>) -> Option<Vec<u8>> {
    let start = out.len();
    COMPRESSOR.with_borrow_mut(|slot| {
        if slot.is_none() {
            *slot = CCtx::try_create();
        }
        compress_with(slot.as_mut()?, bytes, level, &mut out).ok()
    })?;
    (out.len() - start < bytes.len() - bytes.len() / 16).then_some(out)
}

/// Appends one frame that declares its content size. Works block by block, so that it can yield in between.
fn compress_with(context: &mut CCtx<'_>, mut bytes: &[u8], level: i32, out: &mut Vec<u8>) -> Result<(), ErrorCode> {
    context.reset(ResetDirective::SessionOnly)?;
    context.set_parameter(CParameter::CompressionLevel(level))?;
    context.set_pledged_src_size(Some(bytes.len() as u64))?;

    let start = out.len();
    out.reserve_exact(compress_bound(bytes.len()) + CRC_BYTES);
    let mut to = OutBuffer::around_pos(out, start);
    loop {
        let (block, rest) = bytes.split_at(bytes.len().min(ZSTD_BLOCK_BYTES_MAX));
        let then = if rest.is_empty() { ZSTD_EndDirective::ZSTD_e_end } else { ZSTD_EndDirective::ZSTD_e_continue };
        // The output has worst-case capacity, so one call consumes the whole block.
        context.compress_stream2(&mut to, &mut InBuffer::around(block), then)?;
        if rest.is_empty() {
            return Ok(());
        }
        bytes = rest;
        yield_point();
    }
}

/// Builds the file from header and body. Fills in the header fields that depend on the body.
pub(super) fn assemble(kind: Kind, mut header: FileHeader, body: &Body) -> EncodedFile {
    header.kind = kind as i32;
    header.records_count = body.records as i64;
    header.body_bytes = body.bytes.len() as u64;
    let begin = |compression: Compression| {
        header_frame(FileHeader { compression: compression as i32, ..header.clone() }, SCHEMA_VERSION)
    };

    if body.bytes.len() > COMPRESS_ABOVE_BYTES
        && let Some(mut compressed) = compress(&body.bytes, zstd_level(kind), begin(Compression::Zstd))
    {
        // The file may wait long for its upload, and has the capacity for an incompressible body.
        compressed.shrink_to(compressed.len() + CRC_BYTES);
        return with_checksum(compressed);
    }

    let mut plain = begin(Compression::None);
    plain.reserve_exact(body.bytes.len() + CRC_BYTES);
    in_pieces(&body.bytes).for_each(|piece| plain.extend_from_slice(piece));
    with_checksum(plain)
}

/// Reads the header at the start of `bytes`, which may be only a prefix of the file.
pub(crate) fn read_header(bytes: &Bytes) -> Result<(FileHeader, usize), FormatError> {
    let mut frames = FrameReader::new(bytes.clone());
    let message = frames.next(|| "header".to_string(), HEADER_BYTES_MAX)?;
    let header =
        FileHeader::decode(message).map_err(|e| FormatError::invalid(format!("invalid header message: {e}")))?;

    if ![SCHEMA_VERSION, ENCRYPTED_SCHEMA_VERSION].contains(&header.schema_version) {
        return Err(FormatError::unsupported(format!(
            "schema version {}, this binary reads {SCHEMA_VERSION} and {ENCRYPTED_SCHEMA_VERSION}: use a newer netsy",
            header.schema_version
        )));
    }
    if header.body_bytes > BODY_BYTES_MAX as u64 {
        return Err(FormatError::too_large(format!(
            "a body of {} bytes, at most {BODY_BYTES_MAX} are read",
            header.body_bytes
        )));
    }
    let records_max = header.body_bytes / FRAME_BYTES_MIN as u64;
    if header.records_count < 0 || header.records_count as u64 > records_max {
        return Err(FormatError::invalid(format!(
            "{} records in a body of {} bytes",
            header.records_count, header.body_bytes
        )));
    }

    Ok((header, frames.at()))
}

/// The memory that a chunk's or segment's entries need once decoded, in bytes, according to its header.
pub(crate) fn decoded_size(bytes: &Bytes) -> Result<u64, FormatError> {
    let (header, _) = read_header(bytes)?;
    let mutations = header.last_position.saturating_add(1).saturating_sub(header.first_position);
    let structs = (header.records_count as u64 * size_of::<Entry>() as u64)
        .saturating_add(mutations.saturating_mul(size_of::<Mutation>() as u64));
    Ok(header.body_bytes.saturating_add(structs))
}

/// A file whose checksum and header are valid, and whose records are still to be read.
pub(crate) struct FileReader {
    pub(crate) header: FileHeader,
    /// CRC-64/NVME of all bytes but the last 8, which hold it.
    pub(crate) checksum: u64,
    body: Bytes,
    frames: FrameReader,
    records: u64,
}

/// A pool of decompression buffers ("rooms") for reading many files in sequence.
///
/// Faulting in fresh memory costs more than decompressing into it.
#[derive(Default)]
pub struct BufferPool(Mutex<Vec<Vec<u8>>>);

/// Maximum number of idle buffers.
const IDLE_BUFFERS_MAX: usize = 4;
/// Minimum capacity of a buffer, in bytes. Nearly all snapshot parts fit into half of it.
const BUFFER_BYTES_MIN: usize = 64 << 20;

impl BufferPool {
    /// Returns an empty buffer with a capacity of at least `bytes`.
    fn take(&self, bytes: usize) -> Result<Vec<u8>, TryReserveError> {
        let mut idle = self.0.lock();
        // Prefer the most recently used buffer, which may still be in the CPU cache.
        let fits = idle.iter().rposition(|buffer| buffer.capacity() >= bytes);
        if let Some(buffer) = fits.map(|at| idle.remove(at)) {
            return Ok(buffer);
        }
        let mut buffer = Vec::new();
        // Large enough to be reused for other files. Unused capacity costs only address space.
        buffer.try_reserve_exact(bytes.max(BUFFER_BYTES_MIN))?;
        Ok(buffer)
    }
}

/// A body that returns its buffer to the pool when its last slice is dropped.
struct PooledBuffer {
    body: Vec<u8>,
    pool: Arc<BufferPool>,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let mut body = std::mem::take(&mut self.body);
        body.clear();
        let mut idle = self.pool.0.lock();
        if idle.len() < memory::READ_AHEAD.count(BUFFER_BYTES_MIN / 2, IDLE_BUFFERS_MAX) {
            idle.push(body);
        }
    }
}

impl FileReader {
    /// An encrypted file needs its `key`. The body goes into a buffer from `pool`, if given.
    pub(super) fn open(
        bytes: &Bytes,
        expected: Kind,
        key: Option<&DataKey>,
        pool: Option<&Arc<BufferPool>>,
    ) -> Result<Self, FormatError> {
        let reader = Self::open_any(bytes, key, pool)?;
        if reader.header.kind != expected as i32 {
            return Err(FormatError::invalid(format!(
                "a {} was expected, this is kind {} ({})",
                expected.as_str_name(),
                reader.header.kind,
                Kind::try_from(reader.header.kind).map_or("unknown", |kind| kind.as_str_name())
            )));
        }
        Ok(reader)
    }

    fn open_any(bytes: &Bytes, key: Option<&DataKey>, pool: Option<&Arc<BufferPool>>) -> Result<Self, FormatError> {
        let checksum = verify_file_checksum(bytes)?;
        let (header, header_bytes) = read_header(bytes)?;
        let end = bytes.len() - CRC_BYTES;
        if header_bytes > end {
            return Err(FormatError::damaged("header and checksum overlap"));
        }

        let stored = match header.schema_version {
            ENCRYPTED_SCHEMA_VERSION => {
                fill_buffer(end, pool, |body| decrypt_body(&bytes.slice(..end), header_bytes, key, body))?
            }
            _ => bytes.slice(header_bytes..end),
        };

        let body = match Compression::try_from(header.compression) {
            Ok(Compression::None) => stored,
            Ok(Compression::Zstd) => decompress(&stored, header.body_bytes, pool)?,
            _ => return Err(FormatError::unsupported(format!("compression number {}", header.compression))),
        };
        if body.len() as u64 != header.body_bytes {
            return Err(FormatError::damaged(format!(
                "the body has {} bytes, the header says {}",
                body.len(),
                header.body_bytes
            )));
        }

        Ok(Self { header, checksum, frames: FrameReader::new(body.clone()), body, records: 0 })
    }

    /// A lenient `open` for `netsy inspect`: continues past errors, and returns them.
    pub(crate) fn open_lenient(bytes: &Bytes) -> Result<(Self, Vec<FormatError>), FormatError> {
        let mut faults = Vec::new();
        let (header, header_bytes) = read_header(bytes)?;
        let checksum = verify_file_checksum(bytes).unwrap_or_else(|fault| {
            faults.push(fault);
            0
        });
        let end = bytes.len().saturating_sub(CRC_BYTES).max(header_bytes);
        let stored = bytes.slice(header_bytes..end);
        let body = match Compression::try_from(header.compression) {
            Ok(Compression::Zstd) => decompress(&stored, header.body_bytes, None),
            _ => Ok(stored),
        };
        let body = body.unwrap_or_else(|fault| {
            faults.push(fault);
            Bytes::new()
        });
        Ok((Self { header, checksum, frames: FrameReader::new(body.clone()), body, records: 0 }, faults))
    }

    /// The record count in the header.
    pub(crate) fn records_count(&self) -> u64 {
        self.header.records_count as u64
    }

    /// Bytes of the body read so far.
    pub(super) fn body_at(&self) -> usize {
        self.frames.at()
    }

    /// The uncompressed body.
    pub(super) fn body(&self) -> &Bytes {
        &self.body
    }

    /// The next record's zero-based number and message; `None` after the last.
    pub(crate) fn next_record(&mut self) -> Result<Option<(u64, Bytes)>, FormatError> {
        if self.records == self.records_count() {
            return Ok(None);
        }
        yield_point();
        let number = self.records;
        let message = self.frames.next(|| format!("record {number}"), BODY_BYTES_MAX)?;
        self.records += 1;
        Ok(Some((number, message)))
    }

    /// Reads and verifies the footer, which must end the body. Call it after the last record.
    pub(crate) fn finish(&mut self) -> Result<FileFooter, FormatError> {
        let records_end = self.frames.at();
        let message = self.frames.next(|| "footer".to_string(), BODY_BYTES_MAX)?;
        let footer =
            FileFooter::decode(message).map_err(|e| FormatError::invalid(format!("invalid footer message: {e}")))?;
        if self.frames.remaining() > 0 {
            return Err(FormatError::damaged(format!("{} bytes after the footer", self.frames.remaining())));
        }
        if footer.records_count != self.header.records_count {
            return Err(FormatError::invalid(format!(
                "the header names {} records, the footer {}",
                self.header.records_count, footer.records_count
            )));
        }
        let computed = crc::checksum(&self.body[..records_end]);
        if footer.records_crc != computed {
            return Err(FormatError::damaged(format!(
                "the records' checksum is {computed:016x}, expected {:016x}",
                footer.records_crc
            )));
        }
        Ok(footer)
    }
}

/// The header of a file whose checksum is valid.
pub(crate) fn verified_header(bytes: &Bytes) -> Result<FileHeader, FormatError> {
    verify_file_checksum(bytes)?;
    Ok(read_header(bytes)?.0)
}

/// Verifies the checksum of the whole file, and returns it.
fn verify_file_checksum(bytes: &Bytes) -> Result<u64, FormatError> {
    if bytes.len() < FRAME_BYTES_MIN + CRC_BYTES {
        return Err(FormatError::damaged(format!("only {} bytes: truncated or not a netsy file", bytes.len())));
    }
    let (all, stored) = bytes.split_at(bytes.len() - CRC_BYTES);
    let stored = u64::from_le_bytes(stored.try_into().unwrap_or_default());
    let computed = crc::checksum(all);
    if stored == computed {
        return Ok(computed);
    }
    // A newer schema may have another trailer: report it as unsupported, not as damaged.
    if let Err(e) = read_header(bytes)
        && e.fault == super::Fault::Unsupported
    {
        return Err(e);
    }
    Err(FormatError::damaged(format!(
        "the file's checksum is {computed:016x}, expected {stored:016x}: modified, truncated or not a netsy file"
    )))
}

fn decompress(stored: &[u8], body_bytes: u64, pool: Option<&Arc<BufferPool>>) -> Result<Bytes, FormatError> {
    // Require exactly one frame, whose declared content size matches the header. That size determines the allocation,
    // which is at most a few times as large.
    let frame_bytes = zstd::zstd_safe::find_frame_compressed_size(stored)
        .map_err(|e| FormatError::damaged(format!("the compressed body: {}", zstd::zstd_safe::get_error_name(e))))?;
    if frame_bytes != stored.len() {
        return Err(FormatError::damaged(format!(
            "the compressed body has {} bytes, {frame_bytes} belong to it",
            stored.len()
        )));
    }
    let content = zstd::zstd_safe::get_frame_content_size(stored).ok().flatten();
    if content != Some(body_bytes) {
        return Err(FormatError::invalid(format!(
            "the compressed body says {content:?} bytes, the header {body_bytes}"
        )));
    }
    fill_buffer(body_bytes as usize, pool, |body| {
        decompress_to(stored, body).map_err(|e| FormatError::damaged(format!("the compressed body: {e}")))
    })
}

/// Lets `fill` write at most `bytes` into a buffer from `pool`, or into a new one.
fn fill_buffer(
    bytes: usize,
    pool: Option<&Arc<BufferPool>>,
    fill: impl FnOnce(&mut Vec<u8>) -> Result<(), FormatError>,
) -> Result<Bytes, FormatError> {
    let mut exact = Vec::new();
    let buffer = match pool {
        Some(pool) => pool.take(bytes),
        None => exact.try_reserve_exact(bytes).map(|()| exact),
    };
    let mut body = buffer.map_err(|_| FormatError::too_large(format!("no memory for a body of {bytes} bytes")))?;
    fill(&mut body)?;
    Ok(match pool {
        Some(pool) => Bytes::from_owner(PooledBuffer { body, pool: pool.clone() }),
        None => body.into(),
    })
}

/// Decompresses into `body`, which must have enough capacity. Works block by block, so that it can yield in between.
fn decompress_to(mut stored: &[u8], body: &mut Vec<u8>) -> std::io::Result<()> {
    let mut decoder = Decoder::new()?;
    // The output buffer never moves, so zstd can write into it without an intermediate copy.
    decoder.set_parameter(DParameter::StableOutBuffer(true))?;
    let mut body = OutBuffer::around(body);
    // Feed only the decoder's size hint, which reaches to the end of a block. Given the whole frame, it would
    // decompress all of it in one call, and 100 kB can expand to 8 MB of text.
    let mut wanted = ZSTD_HEADER_BYTES_MAX;
    while wanted > 0 {
        let (piece, _) = stored.split_at(wanted.min(stored.len()));
        let mut piece = InBuffer::around(piece);
        let before = body.pos();
        wanted = decoder.run(&mut piece, &mut body)?;
        if wanted > 0 && piece.pos() == 0 && body.pos() == before {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        stored = &stored[piece.pos()..];
        yield_point();
    }
    Ok(())
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    #![allow(unsafe_code, reason = "reads a thread's resource usage")]

    use super::*;
    use netsy_runtime::low_priority::throttled;

    /// The calling thread's voluntary context switches, which include its sleeps.
    fn rests() -> i64 {
        // SAFETY: numbers only, for which zero is a value.
        let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
        // SAFETY: it is written to during the call only.
        assert_eq!(unsafe { libc::getrusage(libc::RUSAGE_THREAD, &mut usage) }, 0);
        usage.ru_nvcsw
    }

    #[test]
    fn highly_compressed_input_yields_during_decompression() {
        let text = vec![b'a'; 32 << 20];
        let packed = zstd::bulk::compress(&text, 1).expect("packed");
        assert!(packed.len() < ZSTD_BLOCK_BYTES_MAX);
        let mut body = Vec::with_capacity(text.len());
        let before = rests();
        throttled(|| decompress_to(&packed, &mut body)).expect("unpacked");
        // The work takes milliseconds, with a sleep every 250 µs.
        assert!(rests() - before >= 3, "{} sleeps", rests() - before);
        assert!(body == text);
    }
}
