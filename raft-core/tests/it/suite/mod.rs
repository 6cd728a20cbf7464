//! Tests of the conformance suites.

mod catches;
mod passes;
