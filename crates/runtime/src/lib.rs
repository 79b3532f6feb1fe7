//! Tasks, threads, clocks and randomness: everything that makes one run of a node differ from the next.
//!
//! In production these functions call Tokio and the operating system. Under a [`simulation::Simulator`] a seed decides
//! instead. `clippy.toml` keeps the simulated crates from going around this one.
//!
//! It also has the [throttling of background work](low_priority), the [shares of the memory limit](memory) and the
//! [histograms](histogram) that several crates use.

pub mod activity;
mod clock;
pub mod histogram;
pub mod hold;
pub mod inline;
pub mod last_error;
pub mod log_output;
pub mod low_priority;
pub mod memory;
pub mod progress;
pub mod serving;
pub mod simulation;
mod tasks;
mod threads;

pub use clock::{boot_id, boot_time, unix_time};
pub use clock::{process_cpu_time, thread_cpu_time};
pub use tasks::{schedulable, spawn, spawn_blocking, spawn_on};
pub use threads::{Signal, sleep_thread, spawn_thread};

/// Fills `bytes` with cryptographically secure randomness.
pub fn fill_random(bytes: &mut [u8]) -> Result<(), getrandom::Error> {
    match simulation::current() {
        Some(simulator) => simulator.fill_random(bytes),
        None => getrandom::fill(bytes)?,
    }
    Ok(())
}

/// A random number in [0, 1), or 0.5 if the system has no randomness.
pub fn jitter() -> f64 {
    let mut bytes = [0; 4];
    fill_random(&mut bytes).map_or(0.5, |()| f64::from(u32::from_le_bytes(bytes)) / (f64::from(u32::MAX) + 1.0))
}
