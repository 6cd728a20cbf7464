//! Writes a recording on a separate thread, so that a slow disk never delays the server.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use raft_core::NodeId;

use super::RecordingEnd;
use super::format::{ENDING, FILE_HEADER_LEN, VERSION, file_header, frame};
use crate::codec;

pub(super) type EndCallback = Box<dyn FnOnce(String) + Send>;

pub(super) struct RecordingWriter {
    bodies: Option<Sender<Vec<u8>>>,
    queued: Arc<AtomicUsize>,
    ending: Arc<OnceLock<RecordingEnd>>,
    thread: Option<JoinHandle<()>>,
}

impl RecordingWriter {
    pub(super) fn new(file: File, max_bytes: u64, on_end: EndCallback) -> std::io::Result<Self> {
        let (bodies, receiver) = channel();
        let (queued, ending) = (Arc::new(AtomicUsize::new(0)), Arc::new(OnceLock::new()));
        let writer = WriterThread { file, at: FILE_HEADER_LEN as u64, queued: queued.clone(), ending: ending.clone() };
        let thread = std::thread::Builder::new()
            .name("recorder".into())
            .spawn(move || writer.run(&receiver, max_bytes, on_end))?;
        Ok(Self { bodies: Some(bodies), queued, ending, thread: Some(thread) })
    }

    /// Returns `false` if the recording has ended.
    pub(super) fn push(&mut self, body: Vec<u8>) -> bool {
        let cost = cost(&body);
        let queued = self.queued.fetch_add(cost, Ordering::Relaxed);
        if queued.saturating_add(cost) > QUEUED_BYTES_MAX {
            self.end(RecordingEnd::Overrun);
            return false;
        }
        self.bodies.as_ref().is_some_and(|bodies| bodies.send(body).is_ok())
    }

    pub(super) fn end(&mut self, ending: RecordingEnd) {
        let _ = self.ending.set(ending);
        self.bodies = None;
    }
}

impl Drop for RecordingWriter {
    fn drop(&mut self) {
        self.end(RecordingEnd::Stopped);
        // After an overrun, the disk may hang.
        if let Some(thread) = self.thread.take()
            && self.ending.get() != Some(&RecordingEnd::Overrun)
        {
            let _ = thread.join();
        }
    }
}

struct WriterThread {
    file: File,
    at: u64,
    queued: Arc<AtomicUsize>,
    ending: Arc<OnceLock<RecordingEnd>>,
}

impl WriterThread {
    fn run(mut self, bodies: &Receiver<Vec<u8>>, max_bytes: u64, on_end: EndCallback) {
        match self.write_all(bodies, max_bytes) {
            Ok(RecordingEnd::Stopped) => {}
            Ok(ending) => on_end(format!("recording ends: {ending}")),
            Err(error) => on_end(format!("recording ends: it cannot be written: {error}")),
        }
    }

    fn write_all(&mut self, bodies: &Receiver<Vec<u8>>, max_bytes: u64) -> std::io::Result<RecordingEnd> {
        for body in bodies {
            let end = self.at.saturating_add(u64::try_from(body.len()).unwrap_or(u64::MAX));
            if end > max_bytes {
                let _ = self.ending.set(RecordingEnd::Full { max_bytes });
                break;
            }
            self.write(&body)?;
            self.queued.fetch_sub(cost(&body), Ordering::Relaxed);
        }
        let ending = self.ending.get().cloned().unwrap_or(RecordingEnd::Stopped);
        let mut body = vec![ENDING];
        codec::encode_compact_into(&ending, &mut body);
        self.write(&body)?;
        Ok(ending)
    }

    fn write(&mut self, body: &[u8]) -> std::io::Result<()> {
        let frame = frame(self.at, body);
        self.file.write_all(&frame)?;
        self.at = self.at.saturating_add(u64::try_from(frame.len()).unwrap_or(u64::MAX));
        Ok(())
    }
}

/// `n` in `node-<id>-<n>.rec` is the next free number. Only the owner may read the file, because it contains clients'
/// data.
pub(super) fn create(directory: &Path, id: NodeId) -> std::io::Result<(PathBuf, File)> {
    DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let (start, end) = (format!("node-{id}-"), ".rec");
    let mut last = 0_u64;
    for entry in std::fs::read_dir(directory)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(&start)?.strip_suffix(end)?.parse().ok());
        last = last.max(number.unwrap_or(0));
    }
    loop {
        last = last.saturating_add(1);
        let path = directory.join(format!("{start}{last}{end}"));
        match OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path) {
            Ok(mut file) => {
                file.write_all(&file_header(VERSION))?;
                return Ok((path, file));
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists && last < u64::MAX => {}
            Err(error) => return Err(error),
        }
    }
}

const fn cost(body: &[u8]) -> usize {
    body.len().saturating_add(64)
}

/// The recording ends if more bytes than this wait for the disk.
const QUEUED_BYTES_MAX: usize = 64 << 20;
