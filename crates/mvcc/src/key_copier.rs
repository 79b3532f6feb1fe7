//! Copies keys into shared buffers, so that many keys need few allocations.

use bytes::{Bytes, BytesMut};

/// A key keeps its whole buffer alive.
const BUFFER_BYTES_MAX: usize = 16 << 10;
/// A longer key could leave much of a buffer unused.
const SHARED_KEY_BYTES_MAX: usize = BUFFER_BYTES_MAX / 16;

/// Each buffer is twice as large as the last, so a few keys take little memory.
#[derive(Debug, Default)]
pub(crate) struct KeyCopier {
    buffer: BytesMut,
    last_capacity: usize,
}

impl KeyCopier {
    /// Copies the key that consists of these parts.
    pub(crate) fn copy(&mut self, parts: &[&[u8]]) -> Bytes {
        let length = parts.iter().map(|part| part.len()).sum();
        if length > SHARED_KEY_BYTES_MAX {
            return parts.concat().into();
        }

        if self.buffer.capacity() < length {
            self.last_capacity = (2 * self.last_capacity).min(BUFFER_BYTES_MAX).max(length);
            self.buffer = BytesMut::with_capacity(self.last_capacity);
        }

        for part in parts {
            self.buffer.extend_from_slice(part);
        }
        self.buffer.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_keys_share_few_buffers_and_the_first_takes_only_its_size() {
        let mut copier = KeyCopier::default();
        assert_eq!(copier.copy(&[b"/registry/", b"a"]), "/registry/a");
        assert_eq!(copier.buffer.capacity(), 0);

        let keys: Vec<Bytes> = (0..10_000_u64).map(|number| copier.copy(&[b"key/", &number.to_be_bytes()])).collect();
        assert!(keys.iter().zip(0_u64..).all(|(key, number)| key[..4] == *b"key/" && key[4..] == number.to_be_bytes()));
        let buffers = keys.chunk_by(|key, next| key.as_ptr_range().end == next.as_ptr()).count();
        assert!(buffers < 20, "{buffers}");
    }

    #[test]
    fn long_keys_leave_no_space_unused() {
        let mut copier = KeyCopier::default();
        for _ in 0..3 {
            assert_eq!(copier.copy(&[&[7; BUFFER_BYTES_MAX / 2], b"a"]).len(), BUFFER_BYTES_MAX / 2 + 1);
            assert_eq!(copier.buffer.capacity(), 0);
        }
    }
}
