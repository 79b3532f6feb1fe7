//! What netsy stores in a bucket: the permanent copy of a cluster's data (docs/internals/file-format.md).
//!
//! It does not cover the providers (`netsy_objects`), or deciding who may write what (`netsy_protocol`).
//!
//! Each module imports only those above it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `format` | The bytes of a chunk, a segment and a snapshot's part, and their cipher |
//! | `read` | Reading one object, and why that fails |
//! | `bad_objects` | Whether an unreadable object was garbage-collected or lost |
//! | `expiry` | Where the history of a bucket or a backup may start |
//! | `control` | The JSON objects: manifest, Elector's lock, registrations |
//! | `encryption` | The keyring and the key services |
//! | `log` | The object log |
//! | `snapshot` | Writing and loading the state |
//! | `verify` | Whether the bucket can be restored from |
//! | `upkeep` | Merging and garbage collection |
//! | `inspect` | Prints an object |

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod bad_objects;
pub mod control;
pub mod encryption;
pub mod expiry;
pub mod format;
pub mod inspect;
pub mod log;
pub mod read;
pub mod snapshot;
pub mod upkeep;
pub mod verify;
