//! The integration tests, in one binary because each binary is compiled and linked on its own.
//! `Cargo.toml` lists the tests that need a process of their own.

mod damage;
mod fixtures;
mod fuzz;
mod imports;
mod records;
mod sqlite_version;
