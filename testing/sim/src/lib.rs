//! The deterministic simulator (docs/internals/simulator.md): production nodes, clients and faults in one thread, with every choice
//! drawn from one seed.
//!
//! A [`scenario::Scenario`] describes a run, and [`run::run`] executes and checks it.

mod checks;
mod environment;
mod faults;
mod generate;
mod images;
mod journal;
mod losses;
mod mistakes;
mod moves;
mod node;
mod operator;
pub mod rare;
pub mod rng;
pub mod run;
pub mod scenario;
pub mod script;
pub mod staged;
mod verdicts;
mod workload;
mod world;
