//! The object log: uploading chunks (`uploader`), loading it into the local database (`loader`) and sealing it (`seal`).

mod batching;
pub(crate) mod chunk;
pub(crate) mod gap;
pub(crate) mod last_chunk;
pub(crate) mod loader;
pub(crate) mod peer_snapshot;
mod restore_sink;
mod rules;
mod seal;
#[cfg(test)]
mod tests;
pub(crate) mod uploader;
