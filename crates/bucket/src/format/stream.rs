//! Authenticated encryption in pieces: Tink's streaming AEAD `AES256_GCM_HKDF_1MB`, which Hoang and Shen analyze in
//! "Security of Streaming Encryption in Google's Tink Library" (2020).
//!
//! ```text
//! 40  salt[32]  nonce prefix[7]  piece…
//! ```
//!
//! HKDF-SHA-256 derives each message's key from the key, the salt and the associated data. A piece's nonce is the prefix,
//! its number and a flag for the last one, so no piece can be moved, repeated or dropped.

use super::CryptoError;
use netsy_runtime::low_priority::yield_point;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};

const SALT_BYTES: usize = 32;
const PREFIX_BYTES: usize = 7;
const HEADER_BYTES: usize = 1 + SALT_BYTES + PREFIX_BYTES;
const TAG_BYTES: usize = 16;
/// The size of an encrypted piece. The header counts towards the first one.
pub(crate) const PIECE_BYTES: usize = 1 << 20;

/// The ciphertext, or what it was bound to, has changed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NotAuthentic;

/// An upper bound on what encryption adds to `bytes`.
pub(crate) const fn overhead(bytes: usize) -> usize {
    HEADER_BYTES + (bytes / (PIECE_BYTES - HEADER_BYTES - TAG_BYTES) + 1) * TAG_BYTES
}

/// Appends the encryption of `plaintext` to `out`.
pub(crate) fn encrypt(
    key: &[u8; 32],
    associated: &[u8],
    plaintext: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), CryptoError> {
    let mut header: [u8; HEADER_BYTES] = super::crypto::random()?;
    header[0] = HEADER_BYTES as u8;
    let cipher = cipher(key, associated, &header).ok_or(CryptoError::Cipher)?;
    out.reserve(plaintext.len() + overhead(plaintext.len()));
    out.extend_from_slice(&header);
    for (piece, nonce) in pieces(plaintext, PIECE_BYTES - TAG_BYTES, &header) {
        let start = out.len();
        out.extend_from_slice(piece);
        let tag = cipher.seal_in_place_separate_tag(nonce, Aad::empty(), &mut out[start..]);
        out.extend_from_slice(tag.map_err(|_| CryptoError::Cipher)?.as_ref());
        yield_point();
    }
    Ok(())
}

/// Appends the plaintext to `out`, which must be discarded after an error.
pub(crate) fn decrypt(key: &[u8; 32], associated: &[u8], stored: &[u8], out: &mut Vec<u8>) -> Result<(), NotAuthentic> {
    let (header, ciphertext) = stored.split_first_chunk::<HEADER_BYTES>().ok_or(NotAuthentic)?;
    let declares_header_length = header[0] == HEADER_BYTES as u8;
    if !declares_header_length {
        return Err(NotAuthentic);
    }

    let cipher = cipher(key, associated, header).ok_or(NotAuthentic)?;
    for (piece, nonce) in pieces(ciphertext, PIECE_BYTES, header) {
        let start = out.len();
        out.extend_from_slice(piece);
        let length = cipher.open_in_place(nonce, Aad::empty(), &mut out[start..]).map_err(|_| NotAuthentic)?.len();
        out.truncate(start + length);
        yield_point();
    }
    Ok(())
}

fn cipher(key: &[u8; 32], associated: &[u8], header: &[u8; HEADER_BYTES]) -> Option<LessSafeKey> {
    let extracted = Salt::new(HKDF_SHA256, &header[1..=SALT_BYTES]).extract(key);
    Some(LessSafeKey::new(UnboundKey::from(extracted.expand(&[associated], &AES_256_GCM).ok()?)))
}

/// Splits `bytes` into at least one piece, each with its nonce.
fn pieces<'a>(bytes: &'a [u8], size: usize, header: &[u8; HEADER_BYTES]) -> impl Iterator<Item = (&'a [u8], Nonce)> {
    let (first, rest) = bytes.split_at(bytes.len().min(size - HEADER_BYTES));
    let last = rest.len().div_ceil(size);
    std::iter::once(first).chain(rest.chunks(size)).zip(0u32..).map(move |(piece, number)| {
        let mut nonce = [0; 12];
        nonce[..PREFIX_BYTES].copy_from_slice(&header[1 + SALT_BYTES..]);
        nonce[PREFIX_BYTES..11].copy_from_slice(&number.to_be_bytes());
        nonce[11] = u8::from(number as usize == last);
        (piece, Nonce::assume_unique_for_key(nonce))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: [u8; 32] = [7; 32];

    fn encrypted(plaintext: &[u8]) -> Vec<u8> {
        let mut out = vec![];
        encrypt(&KEY, b"header", plaintext, &mut out).expect("encrypted");
        out
    }

    fn decrypted(stored: &[u8]) -> Result<Vec<u8>, NotAuthentic> {
        let mut out = vec![];
        decrypt(&KEY, b"header", stored, &mut out).map(|()| out)
    }

    #[test]
    fn sizes_around_the_piece_boundaries_round_trip() {
        let first = PIECE_BYTES - HEADER_BYTES - TAG_BYTES;
        let second = first + PIECE_BYTES - TAG_BYTES;
        for (size, pieces) in [(0, 1), (1, 1), (first, 1), (first + 1, 2), (second, 2), (second + 1, 3)] {
            let plaintext: Vec<u8> = (0..size).map(|at| at as u8).collect();
            let stored = encrypted(&plaintext);
            assert_eq!(stored.len(), size + HEADER_BYTES + pieces * TAG_BYTES);
            assert!(stored.len() <= size + overhead(size) && decrypted(&stored) == Ok(plaintext));
        }
    }

    #[test]
    fn equal_input_shares_no_key() {
        assert_ne!(encrypted(b"same")[1..=SALT_BYTES], encrypted(b"same")[1..=SALT_BYTES]);
    }

    #[test]
    fn pieces_cannot_be_moved_dropped_or_taken_from_another_message() {
        let plaintext = vec![0; 3 * PIECE_BYTES + 9];
        let stored = encrypted(&plaintext);
        let other = encrypted(&plaintext);
        let [a, b, c, d] = stored.chunks(PIECE_BYTES).collect::<Vec<_>>()[..] else { panic!("four pieces") };
        let foreign = &other[PIECE_BYTES..2 * PIECE_BYTES];
        for pieces in
            [&[a, c, b, d][..], &[a, b, b, d], &[a, b, d], &[a, b, c], &[a], &[a, foreign, c, d], &[a, b, c, d, d]]
        {
            assert_eq!(decrypted(&pieces.concat()).err(), Some(NotAuthentic));
        }
        assert_eq!(decrypt(&KEY, b"Header", &stored, &mut vec![]), Err(NotAuthentic));
    }
}
