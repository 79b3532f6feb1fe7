//! Coverage checks for a sweep. A counter is a node's log event, the reason for an election, or an event of the simulator.

use std::collections::BTreeMap;

/// A sweep of this many runs must reach all of [`RARE`].
pub const RUNS_MIN: u64 = 3_000;
/// A sweep of this many runs must reach all of [`RAREST`].
pub const RUNS_MANY: u64 = 10_000;

/// Paths that a change to the workload could silently stop reaching.
pub const RARE: &[&str] = &[
    // Terms and the object log (R1 to R4).
    "seal_taken",
    "write into a gap",
    "write without a response",
    "late write",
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
    "elector_ended",
    "primary_ended",
    "operator request rejected",
    "drain_done",
    "drain_incomplete",
    // Commits (R5).
    "quorum_late",
    "quorum_in_time",
    // Voters, disks and operators (R10 to R12).
    "voters_change_lost",
    "node_deregistered",
    "database_is_backup",
    "start_without_bucket",
    "witnessed",
    "registered_late",
    "disk lost",
    "disk_full",
    "exit after a disk error",
    "quorum_lost",
    "quorum_back",
    "quorum lost for good",
    "recovered",
    "recovery lost entries",
    "revision_bumped",
    // Elections by the voters (R15 to R18).
    "delegation_begun",
    "delegation_ended",
    "peer_snapshot_done",
    "the voters have lost the Primary",
    // Mistakes with buckets (R13).
    "stopped on another store",
    "foreign node refused",
    "foreign database refused",
    "takeover_check",
    // Lost objects and starting processes (R19, R20).
    "bucket_refilled",
    "log_gap_skipped",
    "registration_restored",
    "unrelated cluster removed",
    "served without the store",
    "clone refused",
    "swapped disk refused",
    "older disk replaced",
    "drain_disk_needed",
    // Mistakes with whole machines (R23 to R25).
    "prefix_in_use",
    "second installation refused",
    "returned disk kept",
    "returned disk was replaced",
    "registration_ignored",
    "machines reverted",
    "two mistakes at once",
    "member changed",
    "member list checked",
    // Members that are replaced or move (R26).
    "voter removed",
    "learner promoted",
    "address updated",
    "address changed",
    "remedy followed",
    // Catching up and garbage collection (sections 5 and 6).
    "follower_far_behind",
    "follower_too_far_behind",
    "restore_begun",
    "snapshot_written",
    "segment written",
    "chunk deleted",
    "data_key_changed",
    "compaction_done",
    // Clients.
    "watch compacted",
    "auth enabled",
    // Slow members.
    "slow_primary_replaced",
];

/// About one run in a thousand reaches these.
pub const RAREST: &[&str] = &["seal_in_hole", "database_unusable"];

/// Counts the operations sent.
pub const OPS: &str = "ops";
/// Counts the successful operations, except serializable reads.
pub const SERVED: &str = "op served";
/// In a sweep, at least one operation in this many must be served.
pub const SERVED_ONE_IN: u64 = 10;

/// Reports a sweep in which too few operations succeeded for the histories to prove anything.
pub fn hardly_served(runs: u64, counters: &BTreeMap<String, u64>) -> Option<String> {
    let count = |what: &str| counters.get(what).copied().unwrap_or(0);
    let (all, served) = (count(OPS), count(SERVED));
    let hardly = runs >= RUNS_MIN && served.saturating_mul(SERVED_ONE_IN) < all;
    hardly.then(|| format!("only {served} of {all} operations were served"))
}

/// The paths that a sweep of `runs` runs should have reached, but did not.
pub fn unreached(runs: u64, counters: &BTreeMap<String, u64>) -> Vec<&'static str> {
    let rare = RARE.iter().filter(|_| runs >= RUNS_MIN);
    let wanted = rare.chain(RAREST.iter().filter(|_| runs >= RUNS_MANY));
    wanted.filter(|path| counters.get(**path).is_none_or(|n| *n == 0)).copied().collect()
}
