//! Released items that others have superseded.

use crate::{LogRateLimit, PendingHandshake, PendingHandshakes, WriteBuffer};
use std::io;
use std::task::{Context, Poll};
use tokio::io::AsyncWrite;

impl LogRateLimit {
    /// The former name of [`allow`](Self::allow).
    #[deprecated(note = "renamed to `allow`")]
    pub fn not_logged(&self) -> Option<u64> {
        self.allow()
    }
}

impl PendingHandshakes {
    /// The former name of [`evict_oldest`](Self::evict_oldest).
    #[deprecated(note = "renamed to `evict_oldest`")]
    pub fn dismiss_first(&self) -> bool {
        self.evict_oldest()
    }
}

impl PendingHandshake {
    /// The former name of [`evicted`](Self::evicted).
    #[deprecated(note = "renamed to `evicted`")]
    pub async fn dismissed(&self) {
        self.evicted().await;
    }

    /// The former name of [`complete`](Self::complete).
    #[deprecated(note = "renamed to `complete`")]
    #[must_use]
    pub fn stays(&self) -> bool {
        self.complete()
    }
}

impl<S> WriteBuffer<S> {
    /// The former name of [`reserve`](Self::reserve).
    #[deprecated(note = "renamed to `reserve`")]
    pub fn make_room(&mut self, capacity: usize) {
        self.reserve(capacity);
    }
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    /// The former name of [`poll_buffer`](Self::poll_buffer).
    #[deprecated(note = "renamed to `poll_buffer`")]
    pub fn poll_take(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &[u8],
        wrote: impl FnMut(usize),
    ) -> Poll<io::Result<usize>> {
        self.poll_buffer(cx, bytes, wrote)
    }

    /// The former name of [`poll_drain`](Self::poll_drain).
    #[deprecated(note = "renamed to `poll_drain`")]
    pub fn poll_empty(&mut self, cx: &mut Context<'_>, wrote: impl FnMut(usize)) -> Poll<io::Result<()>> {
        self.poll_drain(cx, wrote)
    }
}
