//! A file layer for tests that simulates power loss.
//!
//! A killed process keeps everything it wrote, because the page cache outlives it; a machine that loses power keeps
//! only what was synced. Under a directory passed to [`enable`], this layer keeps an undo record of every unsynced
//! change: to a file's content until the file is synced, and to a directory's entries until the directory is. After a
//! SIGKILL, [`drop_unsynced`] undoes what a power failure would have lost. [`abort_after`] aborts the process at a
//! chosen operation instead.
//!
//! - For SQLite, call [`register`] and open the database with the VFS [`VFS_NAME`].
//! - For other files, use [`files`].
//!
//! The undo records are in a sibling of the tracked directory, with `.undo` appended to its name, so that hard links
//! into it work and listings do not include it. They are never synced, as the machine does not really fail.
//!
//! Not for production: every write first reads the bytes that it overwrites.

pub mod files;
mod recover;
mod undo;
mod vfs;

pub use recover::{Loss, drop_unsynced};
pub use undo::{abort_after, enable};
pub use vfs::{VFS_NAME, register};
