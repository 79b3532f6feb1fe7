//! Compaction: choosing a revision (`automatic`), and deleting the rows that a compaction releases (`deletion`).

pub(crate) mod automatic;
pub(crate) mod deletion;
