//! Decompresses gzip requests (RFC 1952) in short, bounded steps.
//!
//! It uses the raw inflater because the input is untrusted. Two megabytes of empty blocks or empty members take a long
//! time and produce no output, and a `Read` wrapper would not return until it had some.

use super::status::{Code, Status};
use bytes::{Buf, Bytes};
use flate2::{Crc, Decompress, FlushDecompress, Status as Inflated};
use http::HeaderMap;

/// The value of `grpc-accept-encoding`.
pub(crate) const ENCODINGS: &str = "identity,gzip";

/// The most input that one step consumes. Even this can hold a hundred blocks, each of which needs a Huffman table.
const STEP_IN_BYTES: usize = 128;
/// The output space that a step reserves.
const STEP_OUT_BYTES: usize = 64 << 10;

/// No real compressor expands its input by more than an eighth plus this. Anything larger only serves to waste CPU, as
/// each empty block costs a Huffman table.
const EXCESS_BYTES: usize = 4 << 10;

/// A member's header, without its optional fields.
const HEADER_BYTES: usize = 10;
/// A member's trailer: checksum and length.
const TRAILER_BYTES: usize = 8;

/// Whether `grpc-encoding` allows compressed messages. Fails for an unsupported encoding.
pub(crate) fn is_gzip(headers: &HeaderMap) -> Result<bool, Status> {
    match headers.get("grpc-encoding").map(|value| value.as_bytes()) {
        None | Some(b"" | b"identity") => Ok(false),
        Some(b"gzip") => Ok(true),
        Some(other) => {
            let other = String::from_utf8_lossy(other);
            Err(Status::unimplemented(format!("grpc: Decompressor is not installed for grpc-encoding {other:?}")))
        }
    }
}

/// The decompression state of one message.
pub(crate) struct Gunzip {
    input: Bytes,
    input_bytes: usize,
    inflate: Decompress,
    /// The checksum of the current member.
    crc: Crc,
    in_member: bool,
    any_member: bool,
    out: Vec<u8>,
    message_bytes_max: usize,
}

impl Gunzip {
    /// `message_bytes_max` limits the decompressed size.
    pub(crate) fn new(input: Bytes, message_bytes_max: usize) -> Self {
        Self {
            input_bytes: input.len(),
            input,
            inflate: Decompress::new(false),
            crc: Crc::new(),
            in_member: false,
            any_member: false,
            out: Vec::new(),
            message_bytes_max,
        }
    }

    /// The bytes decompressed so far.
    pub(crate) fn out_bytes(&self) -> usize {
        self.out.len()
    }

    /// Does a bounded amount of work, and returns the message once it is complete.
    pub(crate) fn step(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.in_member {
            if self.input.is_empty() && self.any_member {
                return Ok(Some(std::mem::take(&mut self.out).into_boxed_slice().into()));
            }
            self.read_header()?;
            self.in_member = true;
            self.any_member = true;
            return Ok(None);
        }

        let out_before = self.out.len();
        // One byte beyond the limit is enough to detect a message that is too large.
        let capacity = self.message_bytes_max - out_before + 1;
        self.out.reserve(STEP_OUT_BYTES.min(capacity));

        let input = &self.input[..self.input.len().min(STEP_IN_BYTES)];
        let read_before = self.inflate.total_in();
        let inflated = self
            .inflate
            .decompress_vec(input, &mut self.out, FlushDecompress::None)
            .map_err(|_| damaged("flate: corrupt input"))?;
        let read = (self.inflate.total_in() - read_before) as usize;
        self.input.advance(read);

        if self.out.len() > self.message_bytes_max {
            return Err(Status::new(
                Code::ResourceExhausted,
                format!("grpc: received message after decompression larger than max {}", self.message_bytes_max),
            ));
        }
        self.crc.update(&self.out[out_before..]);
        let consumed = self.input_bytes - self.input.len();
        if consumed > self.out.len() + self.out.len() / 8 + EXCESS_BYTES {
            return Err(damaged("the compressed data is much larger than its content"));
        }

        if inflated == Inflated::StreamEnd {
            self.read_trailer()?;
            self.in_member = false;
        } else if read == 0 && self.out.len() == out_before {
            return Err(unexpected_eof());
        }
        Ok(None)
    }

    fn read_header(&mut self) -> Result<(), Status> {
        const HAS_CHECKSUM: u8 = 2;
        const HAS_EXTRA: u8 = 4;
        const HAS_NAME: u8 = 8;
        const HAS_COMMENT: u8 = 16;

        let input = &self.input[..];
        let mut at = HEADER_BYTES;
        // The magic number, then the compression method, which must be deflate.
        let &[0x1f, 0x8b, 8, flags, ..] = input else {
            return Err(damaged(if input.len() < HEADER_BYTES { "unexpected EOF" } else { "gzip: invalid header" }));
        };

        if flags & HAS_EXTRA != 0 {
            let &[a, b] = input.get(at..at + 2).ok_or_else(unexpected_eof)? else { return Err(unexpected_eof()) };
            at += 2 + usize::from(u16::from_le_bytes([a, b]));
        }
        for field in [HAS_NAME, HAS_COMMENT] {
            if flags & field != 0 {
                let text = input.get(at..).ok_or_else(unexpected_eof)?;
                at += 1 + text.iter().position(|&b| b == 0).ok_or_else(unexpected_eof)?;
            }
        }
        if flags & HAS_CHECKSUM != 0 {
            let &[a, b] = input.get(at..at + 2).ok_or_else(unexpected_eof)? else { return Err(unexpected_eof()) };
            let mut crc = Crc::new();
            crc.update(&input[..at]);
            if crc.sum() as u16 != u16::from_le_bytes([a, b]) {
                return Err(damaged("gzip: invalid header"));
            }
            at += 2;
        }
        if at > input.len() {
            return Err(unexpected_eof());
        }

        self.input.advance(at);
        self.inflate.reset(false);
        self.crc.reset();
        Ok(())
    }

    fn read_trailer(&mut self) -> Result<(), Status> {
        if self.input.len() < TRAILER_BYTES {
            return Err(unexpected_eof());
        }
        if (self.input.get_u32_le(), self.input.get_u32_le()) != (self.crc.sum(), self.crc.amount()) {
            return Err(damaged("gzip: invalid checksum"));
        }
        Ok(())
    }
}

fn unexpected_eof() -> Status {
    damaged("unexpected EOF")
}

fn damaged(why: &str) -> Status {
    Status::internal(format!("grpc: failed to decompress the message: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use proptest::prelude::*;
    use std::io::Write;

    const MAX: usize = 2 << 20;

    fn zip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    fn unzip(bytes: impl Into<Bytes>) -> Result<Bytes, Status> {
        unzip_to(bytes, MAX)
    }

    fn unzip_to(bytes: impl Into<Bytes>, max: usize) -> Result<Bytes, Status> {
        let mut gunzip = Gunzip::new(bytes.into(), max);
        loop {
            let left = gunzip.input.len();
            let out = gunzip.out.len();
            let was_in_member = gunzip.in_member;
            let step = gunzip.step();
            if was_in_member {
                let read = left - gunzip.input.len();
                assert!(read <= STEP_IN_BYTES + TRAILER_BYTES, "one step read {read} bytes");
                // Deflate's maximum compression ratio is 1,032:1.
                let came = gunzip.out.len() - out;
                assert!(came <= 1_032 * (STEP_IN_BYTES + 8), "one step came to {came} bytes");
            }
            assert!(gunzip.out.capacity() <= 2 * (max + 1), "{} bytes for at most {max}", gunzip.out.capacity());
            if let Some(message) = step? {
                return Ok(message);
            }
        }
    }

    fn text(refused: Result<Bytes, Status>) -> String {
        refused.unwrap_err().to_string()
    }

    #[test]
    fn compressed_messages_round_trip() {
        let long: Vec<u8> = (0..1_000_000u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8 & 15).collect();
        for bytes in [&b""[..], b"a", b"hello, hello, hello", &long] {
            assert_eq!(unzip(zip(bytes)).unwrap(), bytes);
        }
        // Concatenated members form one message.
        assert_eq!(unzip([zip(b"one "), zip(b""), zip(b"two")].concat()).unwrap(), &b"one two"[..]);
    }

    #[test]
    fn optional_header_fields_are_skipped() {
        let bare = zip(b"hello");
        let mut whole = vec![0x1f, 0x8b, 8, 2 | 4 | 8 | 16, 0, 0, 0, 0, 0, 3];
        whole.extend(b"\x03\0abcname\0comment\0");
        let mut crc = Crc::new();
        crc.update(&whole);
        whole.extend(&crc.sum().to_le_bytes()[..2]);
        whole.extend(&bare[HEADER_BYTES..]);
        assert_eq!(unzip(whole.clone()).unwrap(), &b"hello"[..]);
        for length in 0..whole.len() {
            assert_eq!(unzip(whole[..length].to_vec()).unwrap_err().code, Code::Internal, "cut to {length} bytes");
        }
        whole[11] ^= 1;
        assert!(unzip(whole).is_err());
    }

    #[test]
    fn the_size_limit_applies_to_the_decompressed_message() {
        for max in [10, 70_000] {
            assert_eq!(unzip_to(zip(&vec![7; max]), max).unwrap().len(), max);
            let refused = text(unzip_to(zip(&vec![7; max + 1]), max));
            let wanted = format!("ResourceExhausted: grpc: received message after decompression larger than max {max}");
            assert_eq!(refused, wanted);
        }
        // A decompression bomb: 256 MiB of zeros.
        let mut bomb = GzEncoder::new(Vec::new(), Compression::best());
        for _ in 0..256 {
            bomb.write_all(&vec![0; 1 << 20]).unwrap();
        }
        assert!(text(unzip(bomb.finish().unwrap())).starts_with("ResourceExhausted: "));
    }

    #[test]
    fn input_without_output_is_rejected_early() {
        let refused =
            "Internal: grpc: failed to decompress the message: the compressed data is much larger than its content";
        assert_eq!(unzip(zip(b"").repeat(100)).unwrap(), &b""[..]);
        assert_eq!(text(unzip(zip(b"").repeat(10_000))), refused);
        // Empty fixed-Huffman blocks, each of which needs a table. A block is the 10 bits 0, 01, 0000000, so four take
        // 5 bytes.
        let mut blocks = vec![0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 3];
        blocks.extend([0b0000_0010, 0b0000_1000, 0b0010_0000, 0b1000_0000, 0b0000_0000].repeat(400_000));
        assert_eq!(text(unzip(blocks)), refused);
        // Compression expands random data, but by less than the limit.
        let mut state = 1u64;
        let noise = std::iter::repeat_with(|| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        });
        let noise: Vec<u8> = noise.take(1_000_000).collect();
        let zipped = zip(&noise);
        assert!(zipped.len() > noise.len());
        assert_eq!(unzip(zipped).unwrap(), noise);
    }

    #[test]
    fn corrupt_input_is_reported() {
        let sound = zip(b"hello, hello, hello");
        assert_eq!(text(unzip(&b""[..])), "Internal: grpc: failed to decompress the message: unexpected EOF");
        let not_gzip = text(unzip(&b"this is no gzip at all"[..]));
        assert_eq!(not_gzip, "Internal: grpc: failed to decompress the message: gzip: invalid header");
        for at in [sound.len() - 8, sound.len() - 1] {
            let mut damaged = sound.clone();
            damaged[at] ^= 1;
            let refused = text(unzip(damaged));
            assert_eq!(refused, "Internal: grpc: failed to decompress the message: gzip: invalid checksum");
        }
        assert!(unzip([sound.clone(), vec![0]].concat()).is_err());
        for length in 0..sound.len() {
            assert!(unzip(sound[..length].to_vec()).is_err(), "cut to {length} bytes");
        }
    }

    #[test]
    fn encodings_by_name() {
        let of = |value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert("grpc-encoding", http::HeaderValue::from_static(value));
            is_gzip(&headers)
        };
        assert_eq!(is_gzip(&HeaderMap::new()), Ok(false));
        assert_eq!((of("identity"), of(""), of("gzip")), (Ok(false), Ok(false), Ok(true)));
        let refused = of("snappy").unwrap_err().to_string();
        assert_eq!(refused, "Unimplemented: grpc: Decompressor is not installed for grpc-encoding \"snappy\"");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 300, fork: false, ..Default::default() })]

        #[test]
        fn mutated_input_decodes_correctly_or_fails(
            plain in prop::collection::vec(prop_oneof![Just(b'a'), any::<u8>()], 0..5_000),
            changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        ) {
            let mut bytes = zip(&plain);
            for (at, byte) in &changes {
                let at = at.index(bytes.len());
                bytes[at] = *byte;
            }
            match unzip(bytes) {
                // The header's time, OS and level fields do not affect the message.
                Ok(message) => prop_assert_eq!(message, plain),
                Err(_) => prop_assert!(!changes.is_empty()),
            }
        }
    }
}
