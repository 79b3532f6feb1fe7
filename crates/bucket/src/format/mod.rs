//! Encoders and decoders for chunks, segments and snapshot parts (docs/internals/file-format.md), and a reader for Netsy 1.0's
//! files.
//!
//! Files are encoded and decoded whole, as `Bytes`. Their size is bounded ([`BODY_BYTES_MAX`]), and decoded keys and
//! values are slices of the body. Decoders accept untrusted input: they never panic, and allocate no more than the
//! input justifies.

pub mod chunk;
pub mod crc;
pub(crate) mod crypto;
mod data_key;
pub(crate) mod encrypted;
mod error;
pub(crate) mod file;
mod frame;
pub mod legacy;
pub mod legacy_stream;
mod log_point;
pub mod part;
pub(crate) mod record;
pub mod segment;
pub(crate) mod stream;

pub use chunk::{ChunkFile, ChunkMeta, decode_chunk, encode_chunk, encode_seal, read_chunk_meta};
pub use crypto::CryptoError;
pub use data_key::DataKey;
pub use error::{Fault, FormatError};
pub use file::{EncodedFile, Kind};
pub use log_point::LogPoint;
pub use part::{EncodedPart, PartBuilder, PartFile, decode_part};
pub use segment::{ChunkInfo, SegmentFile, decode_segment, encode_segment};

/// The schema version of files that are not encrypted.
pub const SCHEMA_VERSION: u32 = 2;
/// The largest header message read, in bytes.
pub const HEADER_BYTES_MAX: usize = 64 << 10;
/// The largest body (records and footer, uncompressed) written and read, in bytes. One entry may
/// delete millions of keys, and an entry is never split.
pub const BODY_BYTES_MAX: usize = 4 << 30;
const _: () = assert!(netsy_api::log::ENTRY_BYTES_MAX < BODY_BYTES_MAX - HEADER_BYTES_MAX);
/// The largest file written and read, in bytes.
pub const FILE_BYTES_MAX: u64 = BODY_BYTES_MAX as u64 + 2 * HEADER_BYTES_MAX as u64;
const _: () = assert!(FILE_BYTES_MAX <= netsy_objects::layout::OBJECT_BYTES_MAX);
// A real header leaves most of that allowance to encryption.
const _: () = assert!(crate::format::stream::overhead(BODY_BYTES_MAX) < HEADER_BYTES_MAX * 3 / 2);
/// Bodies larger than this many bytes are compressed, if that saves enough space.
pub const COMPRESS_ABOVE_BYTES: usize = 4 << 10;
/// Length of a file prefix that always contains a chunk's header, for ranged reads.
pub const CHUNK_HEADER_READ_BYTES: u64 = 1 << 10;
