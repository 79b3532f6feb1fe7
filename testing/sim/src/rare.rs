//! Paths that few runs take, and that a sweep must have taken all of: counters are by these names.

use std::collections::BTreeMap;

/// A sweep of so many runs reaches all of [`RARE`].
pub const RUNS_MIN: u64 = 3_000;
/// And one of so many those of [`RAREST`].
pub const RUNS_MANY: u64 = 10_000;

/// See above.
pub const RARE: &[&str] = &[
    // Terms and the object log (R1 to R4).
    "seal taken",
    "chunk taken",
    "chunk repeated",
    "landed in a hole",
    "landed in a hole below a segment",
    "landed unanswered",
    "store call lands late",
    "late swap",
    // Elections and roles (R6, section 4).
    "an election was left incomplete",
    "a node promised a higher term and cannot follow",
    "the Primary promised a higher term",
    "this node is Primary and promised a higher term",
    "this node was elected and cannot act in that term",
    "the Primary was an earlier process of this node",
    "the elected Primary has not taken over",
    "the new Primary cannot reach object storage",
    "the Primary cannot reach object storage",
    "the Primary's heartbeat timed out",
    "the connection to the Primary was lost",
    "the Primary is transferring leadership",
    "elector lost",
    "stepped down",
    "declined",
    "stopped gracefully",
    "stop left undone",
    // Commits, visibility, reads (R5, R8, R9).
    "quorum late",
    "quorum in time",
    "proven before it was committed",
    "read at once",
    "lease expired",
    // Voters, disks, operators (R10 to R12).
    "change cut short",
    "removal",
    "restored backup set aside",
    "disk lost",
    "disk full",
    "quorum lost",
    "quorum back",
    "quorum lost for good",
    "recovered",
    "recovery lost entries",
    // Catching up and clean-up (sections 5, 6).
    "log listed ahead",
    "far behind",
    "snapshot loaded",
    "segment loaded",
    "state loaded anew",
    "state built in its own time",
    "fold broken off",
    "chunk deleted",
    "folded chunk deleted",
    "rows compacted",
    "entries compacted below a slow replica",
    // Watches.
    "watch compacted",
    "watch too slow",
];

/// About one run in a thousand reaches them.
pub const RAREST: &[&str] = &["seal in a hole", "rebuild"];

/// Counts operations that came to a result which no node gives alone: all but serializable reads.
pub const SERVED: &str = "op served";
/// Of all operations of a sweep at least one in so many is.
pub const SERVED_ONE_IN: u64 = 10;

/// Whether clients got so little done that histories say nothing: `Finding::ops` are those asked for, whatever came of them.
pub fn hardly_served(runs: u64, counters: &BTreeMap<&'static str, u64>) -> Option<String> {
    let count = |what: &str| counters.get(what).copied().unwrap_or(0);
    let (all, served) = (count("ops"), count(SERVED));
    let hardly = runs >= RUNS_MIN && served.saturating_mul(SERVED_ONE_IN) < all;
    hardly.then(|| format!("only {served} of {all} operations were served"))
}

/// Those that so many runs were to reach and did not.
pub fn unreached(runs: u64, counters: &BTreeMap<&'static str, u64>) -> Vec<&'static str> {
    let rare = RARE.iter().filter(|_| runs >= RUNS_MIN);
    let wanted = rare.chain(RAREST.iter().filter(|_| runs >= RUNS_MANY));
    wanted.filter(|path| counters.get(**path).is_none_or(|n| *n == 0)).copied().collect()
}
