//! Compaction: choosing a revision (`automatic`, `by_revision`), taking the rows that nobody can read any more out of the
//! state (`release`), and deleting them from the local database (`deletion`).

pub(crate) mod automatic;
pub(crate) mod by_revision;
pub(crate) mod deletion;
mod release;
mod rules;
