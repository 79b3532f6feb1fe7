//! The integration tests, in one binary because each binary is compiled and linked on its own.

mod auth;
mod common;
mod fuzz;
mod grant_records;
mod lifecycle;
mod mirror;
mod mismatches;
mod plans;
mod random_operations;
mod writers;
