//! From a data directory and a bucket to a running node (`open`, `checks`, `start`), and its shutdown (`stop`).

mod admission;
mod checks;
mod complete_until;
mod feature_level;
mod first_elections;
mod former_vote;
mod from_disks;
mod housekeeping;
pub(crate) mod identity;
pub(crate) mod newcomer;
mod nospace;
pub(crate) mod open;
mod own_disk;
pub(crate) mod peer_handler;
mod rebuild;
mod refill;
mod register;
pub(crate) mod replacement;
mod resume;
mod rules;
pub(crate) mod settings;
mod stall;
mod start;
mod stop;
pub(crate) mod supervise;
mod takeover;
mod unregistered;
