//! Reclaims response memory from clients that stop reading.
//!
//! A client may pause for as long as the response budget has memory to spare. When it has none, a stream that is blocked by
//! flow control is reset. A connection whose socket is blocked cannot carry a reset, so it is closed.
//!
//! Each further request of a frozen client would take memory and stall in its turn. So after a reset the connection is
//! pinged, and if the client stays silent, it is closed with all its requests.

use super::shared::ConnShared;
use netsy_net::LogRateLimit;
use netsy_node::Reservation;
use std::future::pending;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// A response is stalled if its client takes longer than [`STALL_AFTER`] to accept a slice of up to this size.
pub(crate) const SLICE_BYTES_MAX: usize = 128 << 10;
/// Shorter than the request timeout, so that a waiting write gets what is reclaimed.
pub(super) const STALL_AFTER: Duration = Duration::from_secs(3);
/// Dropping a response of this size would free less than its stream costs.
const NEGLIGIBLE_BYTES: usize = 4 << 10;

/// Completes when a response of `length` bytes, blocked since the first poll, must be dropped.
pub(crate) async fn stream_evicted(connection: &ConnShared, reservation: &mut Reservation, length: usize) {
    let Some(budget) = &connection.budget else { return pending().await };
    let is_negligible = length.max(reservation.bytes()) <= NEGLIGIBLE_BYTES;
    if is_negligible {
        return pending().await;
    }

    tokio::time::sleep(STALL_AFTER).await;
    // From here on the whole response counts: it keeps cached values alive after the cache has evicted them.
    if budget.try_charge(reservation, length) {
        budget.contended().await;
    }
    connection.dropped_response.store(true, Ordering::Relaxed);
    log_eviction(connection, "stream");
}

/// Completes when a connection, congested since the first poll, must be closed.
pub(super) async fn connection_evicted(connection: Arc<ConnShared>) {
    let Some(budget) = &connection.budget else { return pending().await };
    if !connection.may_hold_reservations() {
        return pending().await;
    }

    tokio::time::sleep(STALL_AFTER).await;
    budget.contended().await;
    log_eviction(&connection, "connection");
}

fn log_eviction(connection: &ConnShared, closed: &'static str) {
    static RATE_LIMIT: LazyLock<LogRateLimit> = LazyLock::new(LogRateLimit::default);
    if let Some(not_logged) = RATE_LIMIT.allow() {
        tracing::warn!(
            event = "stalled_response_dropped",
            addr = %connection.peer,
            closed,
            not_logged,
            "response memory is exhausted; dropped a response that its client is not reading"
        );
    }
}
