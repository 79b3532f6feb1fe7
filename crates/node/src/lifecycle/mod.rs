//! From a data directory and a bucket to a running node (`open`, `start`), and its shutdown (`stop`).

mod admission;
mod feature_level;
mod former_vote;
mod housekeeping;
pub(crate) mod open;
pub(crate) mod peer_handler;
mod rebuild;
mod register;
mod start;
mod stop;
pub(crate) mod supervise;
mod unregistered;
