//! Runs the conformance suite of `raft-core` for storages on the recorder.

use raft_core::{Config, MemStorage, NodeId, suite};
use raft_kv::recording::Recorder;

#[test]
fn a_recorder_passes() {
    let (root, config) = (tempfile::tempdir().unwrap(), Config::new(NodeId(1)));
    suite::storage(|genesis| {
        Recorder::start(MemStorage::new(genesis), &config, root.path(), u64::MAX, |_| ()).unwrap()
    });
}

#[test]
fn a_recorder_that_is_off_passes() {
    suite::storage(|genesis| Recorder::off(MemStorage::new(genesis)));
}
