//! Reads and writes etcd's files. It knows no running node, and sends no request to a bucket.
//!
//! Each module imports only those above it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `error` | Why a file cannot be used |
//! | `bolt` | bbolt's pages |
//! | `schema` | What etcd stores in bbolt's buckets |
//! | `database` | Reads a snapshot or a member's database: [`EtcdFile`] |
//! | `snapshot` | Writes a snapshot: [`EtcdSnapshot`] |
//! | `directory` | Reads a stopped member's data directory, with its WAL: [`EtcdDirectory`] |

mod bolt;
mod database;
mod directory;
mod error;
mod schema;
mod snapshot;

pub use database::EtcdFile;
pub use directory::{DatabaseHasher, EtcdDirectory, EtcdPaths};
pub use error::Error;
pub use snapshot::{EtcdSnapshot, KeyHistory, Outline};
