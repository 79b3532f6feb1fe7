//! The crash test: kills a server repeatedly under load, and after each restart checks every response that clients got
//! against the recovered state.

mod load;
mod observe;
pub mod recovery;
mod run;
pub mod watch_checker;

pub use load::LONG_TTL;
pub use run::{Plan, Report, is_netsy, run};
