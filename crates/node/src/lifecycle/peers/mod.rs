//! Incoming peer traffic: which processes may connect, and where their requests go.

mod admission;
pub(crate) mod handler;
