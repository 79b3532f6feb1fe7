//! How much time background verification may take for a part of the database.

use std::time::Duration;

/// Reading a row, or a mebibyte of keys and values, takes about a thousandth of these.
const PER_ROW: Duration = Duration::from_micros(500);
const PER_MEBIBYTE: Duration = Duration::from_secs(1);

/// The pause after reading this much, which keeps the reads at about 0.1 % of a core. It depends on no measurement, so a stalled
/// read cannot suspend the verification.
pub(super) fn pause_after(rows: u64, bytes: u64) -> Duration {
    PER_ROW.mul_f64(rows as f64) + PER_MEBIBYTE.mul_f64(bytes as f64 / f64::from(1 << 20))
}
