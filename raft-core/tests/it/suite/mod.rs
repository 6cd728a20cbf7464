//! Tests of the conformance suites.

mod addresses;
mod catches;
mod passes;
