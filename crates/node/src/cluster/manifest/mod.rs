//! The manifest: its reads and writes, its cached copy, and whether the bucket still has it.

pub(crate) mod authority;
pub(crate) mod cache;
pub(crate) mod convert;
pub(crate) mod fetched;
pub(crate) mod guard;
pub(crate) mod name;
pub(crate) mod store;
