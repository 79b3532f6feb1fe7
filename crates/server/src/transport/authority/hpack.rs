//! Removes invalid `:authority` fields from HPACK header blocks (RFC 7541).
//!
//! A removed field may be one that the client added to its dynamic table. `h2` never adds it, so references to older
//! entries are renumbered:
//!
//! ```text
//! client                          h2
//! 62  te: trailers                62  te: trailers
//! 63  :authority: /run/etcd.sock
//! 64  :path: /a                   63  :path: /a
//! ```
//!
//! Both tables have the same capacity and evict the oldest entry first. `h2` inserts a subset of the client's entries,
//! so it still has every other entry that the client has. Indexes count from the newest entry, so neither entry sizes
//! nor evictions need tracking here.
//!
//! Overwriting the value with a valid one of equal length would avoid the renumbering, but no valid value is empty.

use httlib_huffman::DecoderSpeed;
use http::uri::Authority;

/// The static table's entry for `:authority`. Its value is empty.
const AUTHORITY_INDEX: usize = 1;
const FIRST_DYNAMIC_INDEX: usize = 62;
const AUTHORITY_NAME: &[u8] = b":authority";
/// A string has only one valid Huffman encoding, so names are compared without decoding them.
const AUTHORITY_NAME_HUFFMAN: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";

/// The lowest first byte of each representation (section 6). Lower bytes start a literal that is not inserted.
const INDEXED_FIELD: u8 = 0x80;
const INSERTED_LITERAL: u8 = 0x40;
const TABLE_SIZE_UPDATE: u8 = 0x20;

/// The block is truncated or has an oversized integer.
pub(super) struct Malformed;

/// Follows one connection's dynamic table.
///
/// Bit `n` of each mask describes the client's index `62 + n`. The table holds at most 128 entries: each takes at least
/// 32 bytes, and the server leaves SETTINGS_HEADER_TABLE_SIZE at 4,096.
#[derive(Default)]
pub(super) struct BlockEditor {
    /// Entries named `:authority`.
    authorities: u128,
    /// Those of them that `h2` never saw.
    removed: u128,
}

/// What to do with one field.
enum Edit {
    Keep,
    Remove,
    /// Replace the index that starts the field.
    Reindex(usize),
}

impl BlockEditor {
    /// Returns the block to send in place of `block`, or None if it needs no change. The result is never longer.
    ///
    /// Only invalid `:authority` fields are removed. `h2`'s dynamic table then lacks them, so references to older
    /// entries are renumbered.
    pub(super) fn edit(&mut self, block: &[u8]) -> Result<Option<Vec<u8>>, Malformed> {
        let mut edited: Option<Vec<u8>> = None;
        let mut reader = Reader(block);
        while let Some(&first) = reader.0.first() {
            let rest = reader.0;
            let prefix_mask = match first {
                INDEXED_FIELD.. => 0x7f,
                INSERTED_LITERAL.. => 0x3f,
                TABLE_SIZE_UPDATE.. => 0x1f,
                _ => 0x0f,
            };
            let index = reader.integer(prefix_mask)?;
            let after_index = reader.0;

            // The last argument of `literal_field` says whether the client inserts the field into its dynamic table.
            let edit = match first {
                INDEXED_FIELD.. => self.indexed_field(index),
                INSERTED_LITERAL.. => self.literal_field(index, &mut reader, true)?,
                TABLE_SIZE_UPDATE.. => Edit::Keep,
                _ => self.literal_field(index, &mut reader, false)?,
            };

            // The copy starts at the first change, with the fields before it.
            if edited.is_none() && !matches!(edit, Edit::Keep) {
                edited.insert(Vec::with_capacity(block.len())).extend_from_slice(&block[..block.len() - rest.len()]);
            }
            let Some(output) = &mut edited else { continue };
            match edit {
                Edit::Keep => output.extend_from_slice(&rest[..rest.len() - reader.0.len()]),
                Edit::Remove => {}
                Edit::Reindex(index) => {
                    put_integer(output, first & !prefix_mask, prefix_mask, index);
                    output.extend_from_slice(&after_index[..after_index.len() - reader.0.len()]);
                }
            }
        }
        Ok(edited)
    }

    fn indexed_field(&self, index: usize) -> Edit {
        if index == AUTHORITY_INDEX || self.removed & entry_bit(index) != 0 {
            Edit::Remove
        } else {
            self.renumber(index)
        }
    }

    fn literal_field(&mut self, name_index: usize, reader: &mut Reader<'_>, inserts: bool) -> Result<Edit, Malformed> {
        let is_authority = match name_index {
            0 => reader.string()?.is_authority_name(),
            AUTHORITY_INDEX => true,
            _ => self.authorities & entry_bit(name_index) != 0,
        };
        let value = reader.string()?;
        let remove = is_authority && value.is_invalid_authority();
        let edit = if remove {
            Edit::Remove
        } else if self.removed & entry_bit(name_index) != 0 {
            Edit::Reindex(AUTHORITY_INDEX)
        } else {
            self.renumber(name_index)
        };
        if inserts {
            self.authorities = self.authorities << 1 | u128::from(is_authority);
            self.removed = self.removed << 1 | u128::from(remove);
        }
        Ok(edit)
    }

    /// Translates the index of an entry that was not removed.
    fn renumber(&self, index: usize) -> Edit {
        let newer_entries = entry_bit(index).saturating_sub(1);
        match self.removed & newer_entries {
            0 => Edit::Keep,
            removed => Edit::Reindex(index - removed.count_ones() as usize),
        }
    }
}

/// The mask bit for `index`; 0 if the index is static or out of range.
fn entry_bit(index: usize) -> u128 {
    match index.checked_sub(FIRST_DYNAMIC_INDEX) {
        Some(position @ 0..128) => 1 << position,
        _ => 0,
    }
}

/// A string literal (section 5.2).
struct Literal<'a> {
    bytes: &'a [u8],
    is_huffman: bool,
}

impl Literal<'_> {
    fn is_authority_name(&self) -> bool {
        self.bytes == if self.is_huffman { AUTHORITY_NAME_HUFFMAN } else { AUTHORITY_NAME }
    }

    /// Uses the same parser as `h2`. Broken Huffman code is left for `h2` to reject.
    fn is_invalid_authority(&self) -> bool {
        if !self.is_huffman {
            return Authority::try_from(self.bytes).is_err();
        }
        let mut decoded = Vec::with_capacity(2 * self.bytes.len());
        httlib_huffman::decode(self.bytes, &mut decoded, DecoderSpeed::FourBits).is_ok()
            && Authority::try_from(decoded).is_err()
    }
}

/// The unread part of a header block.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn byte(&mut self) -> Result<u8, Malformed> {
        self.0.split_off_first().copied().ok_or(Malformed)
    }

    /// Reads a prefixed integer (section 5.1) of at most five bytes, which is also `h2`'s limit.
    fn integer(&mut self, prefix_mask: u8) -> Result<usize, Malformed> {
        let mut value = usize::from(self.byte()? & prefix_mask);
        if value < usize::from(prefix_mask) {
            return Ok(value);
        }
        for shift in [0, 7, 14, 21] {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(Malformed)
    }

    fn string(&mut self) -> Result<Literal<'a>, Malformed> {
        let is_huffman = self.0.first().is_some_and(|first| first & 0x80 != 0);
        let length = self.integer(0x7f)?;
        let bytes = self.0.split_off(..length).ok_or(Malformed)?;
        Ok(Literal { bytes, is_huffman })
    }
}

/// Appends a prefixed integer (section 5.1). `flags` are the first byte's bits outside the prefix.
pub(super) fn put_integer(output: &mut Vec<u8>, flags: u8, prefix_mask: u8, value: usize) {
    let Some(mut rest) = value.checked_sub(usize::from(prefix_mask)) else {
        output.push(flags | value as u8);
        return;
    };
    output.push(flags | prefix_mask);
    while rest >= 0x80 {
        output.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    output.push(rest as u8);
}
