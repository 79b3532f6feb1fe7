//! The integration tests, in one binary because each binary is compiled and linked on its own.

mod layers;
