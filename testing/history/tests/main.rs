//! The integration tests, in one binary because each binary is compiled and linked on its own.

mod common;
mod generated;
mod leases;
mod watches;
mod writes_and_reads;
