//! Encodes etcd's `KeyValue` around the bytes of its value, which the caller can then send without a copy.

use crate::fields::{bytes_len, field_len, number_len, put_bytes, put_length, put_number};
use crate::ids::{LeaseId, Revision};
use bytes::BufMut;

const KEY_FIELD: u8 = 1;
const CREATE_REVISION_FIELD: u8 = 2;
const MOD_REVISION_FIELD: u8 = 3;
const VERSION_FIELD: u8 = 4;
const VALUE_FIELD: u8 = 5;
const LEASE_FIELD: u8 = 6;

/// A `KeyValue` without the bytes of its value. The fields are written in order, because etcd hashes their encoding.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyValueFields<'a> {
    pub key: &'a [u8],
    pub create_revision: Revision,
    pub mod_revision: Revision,
    pub version: i64,
    pub value_bytes: usize,
    pub lease: LeaseId,
}

impl KeyValueFields<'_> {
    /// The size of the whole message, with its value.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        let value = if self.value_bytes == 0 { 0 } else { field_len(self.value_bytes) };
        bytes_len(self.key)
            + number_len(self.create_revision.0 as u64)
            + number_len(self.mod_revision.0 as u64)
            + number_len(self.version as u64)
            + value
            + number_len(self.lease.0 as u64)
    }

    /// Writes what precedes the bytes of the value.
    #[inline]
    pub fn put_head(&self, out: &mut impl BufMut) {
        put_bytes(KEY_FIELD, self.key, out);
        put_number(CREATE_REVISION_FIELD, self.create_revision.0 as u64, out);
        put_number(MOD_REVISION_FIELD, self.mod_revision.0 as u64, out);
        put_number(VERSION_FIELD, self.version as u64, out);
        if self.value_bytes > 0 {
            put_length(VALUE_FIELD, self.value_bytes, out);
        }
    }

    /// Writes what follows the bytes of the value.
    #[inline]
    pub fn put_tail(&self, out: &mut impl BufMut) {
        put_number(LEASE_FIELD, self.lease.0 as u64, out);
    }
}
