//! Target: the file of a recording. It must be replayed up to its end or to the first error.

use crc32c::{crc32c, crc32c_append};
use raft_core::{Config, Configuration, Event, MemStorage, Node, NodeId};
use raft_kv::recording::{Recorder, Recording, verify};

use crate::frames::step_all;
use crate::input::FuzzInput;

const FILE_HEADER: usize = 16;
const FRAME_HEADER: usize = 12;

/// Input: whether to correct checksums, and the file.
pub fn run(input: &[u8]) {
    let mut input = FuzzInput(input);
    let correct_checksums = input.number(1) % 2 == 1;
    let mut file = input.0.to_vec();
    if correct_checksums {
        correct(&mut file);
    }
    if let Ok(recording) = Recording::new(&file[..]) {
        let _ = verify(recording).map_err(|error| error.to_string());
    }
}

/// Corrects the header of the file, and the checksums of each frame up to the first invalid length.
fn correct(file: &mut [u8]) {
    if file.len() < FILE_HEADER {
        return;
    }
    file[..8].copy_from_slice(b"raftrec\n");
    let crc = crc32c(&file[..12]);
    file[12..16].copy_from_slice(&crc.to_le_bytes());
    let mut at = FILE_HEADER;
    while let Some((header, rest)) = file[at..].split_at_mut_checked(FRAME_HEADER) {
        let len = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
        let Some(body) = rest.get(..len) else { return };
        header[4..8].copy_from_slice(&crc32c(body).to_le_bytes());
        let crc = crc32c_append(crc32c(&(at as u64).to_le_bytes()), &header[..8]);
        header[8..].copy_from_slice(&crc.to_le_bytes());
        at += FRAME_HEADER + len;
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let dir = std::env::temp_dir().join(format!("raft-fuzz-{}", std::process::id()));
    let config = Config::new(NodeId(1));
    let storage = MemStorage::new(Configuration::new([NodeId(1)]));
    let recorder = Recorder::start(storage, &config, &dir, 1 << 20, |_| ()).expect("a recording");
    let path = recorder.path().expect("a file").to_owned();
    let mut node = Node::new(config, recorder).expect("a node");
    step_all(&mut node, Event::Campaign);
    step_all(&mut node, Event::Tick);
    drop(node);
    let file = std::fs::read(&path).expect("read the recording");
    std::fs::remove_dir_all(dir).expect("remove the directory");
    verify(Recording::new(&file[..]).expect("a recording")).expect("the seed is replayed to its end");
    [0, 1].map(|correct| [&[correct][..], &file[..]].concat()).into()
}
