//! Integration tests of raft-kv in one binary.

// `cfg(test)` tells clippy that the helper modules are tests too: see clippy.toml.
#[cfg(test)]
mod golden;
#[cfg(test)]
mod literal_oracle;
#[cfg(test)]
mod literal_texts;
#[cfg(test)]
mod syncs;
