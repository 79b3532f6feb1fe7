//! The binary on each kind of object store: real servers on loopback (installed by `scripts/tools.sh`), and fakes of
//! S3, Google Cloud Storage and Azure with fault injection.
//!
//! After a kill, a wipe of the local database and a restore, every key, revision and lease must be unchanged.

mod backup;
mod bucket_script;
mod conditions;
mod config_check;
mod cutover;
mod damaged;
mod everything;
mod inspect;
mod key_services;
mod outage;
mod restore;
mod secrets;
mod setup;
mod stuck;
mod targets;
mod twins;
