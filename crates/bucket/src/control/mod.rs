//! The JSON objects through which nodes agree: the manifest, the Elector's lock and the registrations.
//!
//! [`manifest`] defines them. Each other module has one subject's fields, or a further object.

pub mod claim;
pub mod complete_until;
pub mod durability;
pub mod elections;
pub mod encryption_state;
mod extras;
pub mod feature_level;
pub mod identity;
pub mod import;
pub mod manifest;
pub mod member;
pub mod placeholder;
pub mod process;
pub mod provenance;
pub mod reach;
pub mod replaced;
pub mod replication;
mod resumption;
