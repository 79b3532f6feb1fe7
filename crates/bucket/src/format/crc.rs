//! CRC-64/NVME, and the form in which it is stored behind the bytes it covers.

use crc_fast::{CrcAlgorithm, Digest};
use netsy_runtime::low_priority::{PIECE_BYTES, in_pieces};

/// CRC-64/NVME of `bytes`.
pub fn checksum(bytes: &[u8]) -> u64 {
    if bytes.len() <= PIECE_BYTES {
        return crc_fast::checksum(CrcAlgorithm::Crc64Nvme, bytes);
    }
    let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
    in_pieces(bytes).for_each(|piece| digest.update(piece));
    digest.finalize()
}

const MASK_ROTATION: u32 = 27;
const MASK_ADD: u64 = 0x9e37_79b9_7f4a_7c15;

/// Masks a frame's checksum for storage.
///
/// The CRC of data followed by its own CRC is a constant. Without masking, the checksum of a whole file would depend
/// only on the lengths of its records, and two records of equal length could be swapped undetected. Rotating and adding
/// a constant prevents that.
pub fn mask(crc: u64) -> u64 {
    crc.rotate_right(MASK_ROTATION).wrapping_add(MASK_ADD)
}

/// The CRC of a concatenation, from those of its halves and the length of the second in bytes.
///
/// `crc_fast::checksum_combine` squares 64 × 64 matrices on every call, and reading a snapshot's manifest calls this once
/// per part. Decision 0026 has the cost.
pub fn combine(first: u64, second: u64, second_bytes: u64) -> u64 {
    // Appending n bytes multiplies the first CRC by x^(8n).
    let mut shifted = first;
    let mut power = ONE >> 8;
    for bit in 0..u64::BITS - second_bytes.leading_zeros() {
        if second_bytes >> bit & 1 == 1 {
            shifted = multiply(shifted, power);
        }
        power = multiply(power, power);
    }
    shifted ^ second
}

/// Polynomials are reflected: the highest bit is the coefficient of x^0.
const ONE: u64 = 1 << 63;
const POLYNOMIAL: u64 = 0xad93_d235_94c9_3659_u64.reverse_bits();

/// The product modulo [`POLYNOMIAL`], by Horner's rule.
fn multiply(left: u64, right: u64) -> u64 {
    (0..u64::BITS).fold(0, |sum, bit| (sum >> 1) ^ ((sum & 1) * POLYNOMIAL) ^ ((left >> bit & 1) * right))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_the_nvme_polynomial() {
        assert_eq!(checksum(b"123456789"), 0xae8b_1486_0a79_9888);
        assert_eq!(combine(checksum(b"1234"), checksum(b"56789"), 5), checksum(b"123456789"));
        assert_eq!(checksum(b""), 0);
        assert_eq!(combine(checksum(b""), checksum(b"x"), 1), checksum(b"x"));
        let one = vec![7; PIECE_BYTES];
        let more = vec![7; 3 * PIECE_BYTES + 1];
        let added = combine(checksum(&one), checksum(&more), more.len() as u64);
        assert_eq!(checksum(&[one, more].concat()), added, "however many pieces it is");
    }

    #[test]
    fn combines_as_the_library_does() {
        for shift in 0..64 {
            let [first, second, length] = [1, 2, 3].map(|salt| checksum(&[shift, salt]));
            let length = (length | ONE) >> shift;
            let expected = crc_fast::checksum_combine(CrcAlgorithm::Crc64Nvme, first, second, length);
            assert_eq!(combine(first, second, length), expected, "{length} bytes");
        }
        assert_eq!(combine(7, checksum(b""), 0), 7);
    }

    #[test]
    fn a_checksum_over_checksummed_records_still_depends_on_them() {
        let framed = |bytes: &[u8], form: fn(u64) -> u64| {
            let mut all = bytes.to_vec();
            all.extend_from_slice(&form(checksum(bytes)).to_le_bytes());
            checksum(&all)
        };
        assert_eq!(framed(b"one", |crc| crc), framed(b"two", |crc| crc), "the trap");
        assert_ne!(framed(b"one", mask), framed(b"two", mask));
    }
}
