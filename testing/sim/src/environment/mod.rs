//! What replaces the operating system and the object store.

pub(crate) mod bucket;
pub(crate) mod holds;
pub(crate) mod key_service;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod process;
pub(crate) mod scheduler;
pub(crate) mod store;
