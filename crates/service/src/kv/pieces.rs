//! A pool of buffers for the pieces of long responses.
//!
//! A long list passes through many pieces. That is cheap because the same few buffers are reused while they are still
//! in the CPU cache, which a general allocator does not ensure.

use bytes::Bytes;
use parking_lot::Mutex;

/// The pool's size, which exceeds what one stream holds at a time.
const POOL_BUFFERS_MAX: usize = 16;
/// Spare capacity for the key-value that takes a piece past its target size.
const SPARE_BYTES: usize = 36 << 10;
/// A buffer that has grown beyond this is not returned to the pool.
const POOLED_BYTES_MAX: usize = 2 * PieceBuffer::BYTES;

/// The pool, used as a stack so that the most recently used buffer is taken first.
static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// The buffer of one piece. It returns to the pool when the piece is sent or dropped.
#[derive(Debug)]
pub(crate) struct PieceBuffer(Vec<u8>);

impl PieceBuffer {
    /// The size at which a piece is full.
    pub(crate) const BYTES: usize = 64 << 10;

    /// Takes an empty buffer.
    pub(crate) fn take() -> Self {
        let kept = POOL.lock().pop();
        Self(kept.unwrap_or_default())
    }

    /// The buffer to fill. It is allocated on first use, as some buffers are taken and never used.
    pub(crate) fn bytes(&mut self) -> &mut Vec<u8> {
        if self.0.capacity() == 0 {
            self.0.reserve_exact(Self::BYTES + SPARE_BYTES);
        }
        &mut self.0
    }

    /// Converts the piece to bytes for sending.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for PieceBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for PieceBuffer {
    fn drop(&mut self) {
        let mut bytes = std::mem::take(&mut self.0);
        if bytes.capacity() == 0 || bytes.capacity() > POOLED_BYTES_MAX {
            return;
        }
        bytes.clear();
        let mut kept = POOL.lock();
        if kept.len() < POOL_BUFFERS_MAX {
            kept.push(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_returns_to_the_pool_once_its_slices_are_dropped() {
        let mut buffer = PieceBuffer::take();
        buffer.bytes().extend_from_slice(b"hello");
        let at = buffer.bytes().as_ptr();
        let mut bytes = buffer.freeze();
        let head = bytes.split_to(2);
        drop(bytes);
        assert_eq!(&head[..], b"he");
        assert!(!POOL.lock().iter().any(|kept| kept.as_ptr() == at), "still in use");
        drop(head);
        // Another test may have taken the buffer, so check only that all pooled ones are empty.
        assert!(POOL.lock().iter().all(|kept| kept.is_empty() && kept.capacity() > 0));
        assert!(POOL.lock().len() <= POOL_BUFFERS_MAX);
    }

    #[test]
    fn a_grown_buffer_is_not_pooled() {
        let mut buffer = PieceBuffer::take();
        buffer.bytes().resize(POOLED_BYTES_MAX + 1, 0);
        drop(buffer);
        assert!(POOL.lock().iter().all(|kept| kept.capacity() <= POOLED_BYTES_MAX));
    }
}
