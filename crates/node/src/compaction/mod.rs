//! Compaction: choosing a revision (`automatic`, `by_revision`), taking the rows that nobody can read any more out of the
//! state (`release`), deleting them from the local database (`deletion`), and shrinking its file (`free_pages`).

pub(crate) mod automatic;
pub(crate) mod by_revision;
pub(crate) mod deletion;
pub(crate) mod free_pages;
mod release;
mod rules;
