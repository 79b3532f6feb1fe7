//! The integration tests, in one binary because each binary is compiled and linked on its own.

mod bucket_use;
mod determinism;
mod disks_first;
mod encryption;
mod fairness;
mod guarantees;
mod health;
mod mistakes;
mod moves;
mod mutants;
mod outages;
mod plans;
mod races;
mod rules;
mod scenarios;
mod slow_members;
mod staged;
mod stops;
