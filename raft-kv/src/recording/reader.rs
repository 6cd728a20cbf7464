//! Reads a recording step by step.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use super::format::{
    ENDING, FILE_HEADER_LEN, FRAME_HEADER_LEN, START, STEPS, VERSION, parse_file_header, parse_frame_header,
};
use super::{RecordedStep, RecordingEnd, RecordingStart};
use crate::codec::decode_compact_next;
use crate::crc::crc32c;

/// An open recording.
#[derive(Debug)]
pub struct Recording<R> {
    input: R,
    at: u64,
    start: RecordingStart,
    body: Vec<u8>,
    done: usize,
    millis: u64,
    steps: u64,
    tail: Option<RecordingTail>,
}

/// How a recording ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecordingTail {
    /// With a reason.
    Ended(RecordingEnd),
    /// After a complete frame: the process was killed.
    Killed,
    /// With an incomplete or invalid frame, after a crash during a write.
    Torn {
        /// Number of bytes that cannot be replayed.
        bytes: u64,
    },
}

/// Why a recording cannot be read to its end.
#[derive(Debug, thiserror::Error)]
pub enum RecordingError {
    /// The file cannot be read.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The file is not a recording.
    #[error("this is not a recording")]
    NotARecording,
    /// The recording has another version.
    #[error(
        "the recording has format version {found}, but this program supports version {VERSION}: use the release that wrote it"
    )]
    OtherVersion {
        /// Version of the file.
        found: u32,
    },
    /// The server stopped before its first step.
    #[error("the recording is empty: the server stopped before its first step")]
    Empty,
    /// The file is damaged.
    #[error("damaged at byte {at}, after step {steps}: {what}")]
    Damaged {
        /// Offset of the damaged frame.
        at: u64,
        /// Number of steps before it.
        steps: u64,
        /// Kind of the damage.
        what: String,
    },
}

impl Recording<BufReader<File>> {
    /// Opens a file.
    ///
    /// # Errors
    /// As for [`new`](Self::new).
    pub fn open(path: &Path) -> Result<Self, RecordingError> {
        Self::new(BufReader::with_capacity(1 << 20, File::open(path)?))
    }
}

impl<R: Read> Recording<R> {
    /// Reads the first frame.
    ///
    /// # Errors
    /// The input cannot be read, is damaged, or is no recording of this version.
    pub fn new(mut input: R) -> Result<Self, RecordingError> {
        match parse_file_header(&read_up_to(&mut input, FILE_HEADER_LEN)?) {
            Some(VERSION) => {}
            Some(found) => return Err(RecordingError::OtherVersion { found }),
            None => return Err(RecordingError::NotARecording),
        }
        let mut at = FILE_HEADER_LEN as u64;
        let damaged = move |what: String| RecordingError::Damaged { at, steps: 0, what };
        let body = match next_frame(&mut input, &mut at)? {
            RecordingFrame::Body(body) => body,
            RecordingFrame::End(_) => return Err(RecordingError::Empty),
            RecordingFrame::Damaged => return Err(damaged("the first frame has an invalid checksum".into())),
        };
        let start = match body.split_first() {
            Some((&START, mut rest)) => decode_compact_next(&mut rest).map_err(|error| damaged(error.to_string()))?,
            Some((&ENDING, _)) => return Err(RecordingError::Empty),
            _ => return Err(damaged("the first frame is missing".into())),
        };
        Ok(Self { input, at, start, body: Vec::new(), done: 0, millis: 0, steps: 0, tail: None })
    }

    /// The first frame.
    pub const fn start(&self) -> &RecordingStart {
        &self.start
    }

    /// Bytes read so far.
    pub const fn bytes_read(&self) -> u64 {
        self.at
    }

    /// How the recording ends, once the end is reached.
    pub const fn tail(&self) -> Option<&RecordingTail> {
        self.tail.as_ref()
    }

    /// Returns the next step, or `None` at the end.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn next_step(&mut self) -> Result<Option<RecordedStep>, RecordingError> {
        while self.done >= self.body.len() {
            if self.tail.is_some() {
                return Ok(None);
            }
            self.tail = self.next_body()?;
        }
        let mut rest = self.body.get(self.done..).unwrap_or_default();
        let event = decode_compact_next(&mut rest).map_err(|error| self.damaged(self.at, &error))?;
        let (answers, actions) = decode_compact_next(&mut rest).map_err(|error| self.damaged(self.at, &error))?;
        self.done = self.body.len().saturating_sub(rest.len());
        self.steps = self.steps.saturating_add(1);
        Ok(Some(RecordedStep { number: self.steps, millis: self.millis, event, answers, actions }))
    }

    /// Reads the next frame. Returns the tail if the recording ends there.
    fn next_body(&mut self) -> Result<Option<RecordingTail>, RecordingError> {
        let at = self.at;
        let body = match next_frame(&mut self.input, &mut self.at)? {
            RecordingFrame::Body(body) => body,
            RecordingFrame::End(tail) => return Ok(Some(tail)),
            RecordingFrame::Damaged => return Err(self.damaged(at, &"the frame has an invalid checksum")),
        };
        match body.split_first() {
            Some((&STEPS, mut rest)) => {
                self.millis = decode_compact_next(&mut rest).map_err(|error| self.damaged(at, &error))?;
                self.done = body.len().saturating_sub(rest.len());
                self.body = body;
                Ok(None)
            }
            Some((&ENDING, mut rest)) => {
                let ending = decode_compact_next(&mut rest).map_err(|error| self.damaged(at, &error))?;
                Ok(Some(RecordingTail::Ended(ending)))
            }
            _ => Err(self.damaged(at, &"unknown kind of frame")),
        }
    }

    fn damaged(&self, at: u64, what: &impl ToString) -> RecordingError {
        RecordingError::Damaged { at, steps: self.steps, what: what.to_string() }
    }
}

impl std::fmt::Display for RecordingTail {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ended(ending) => ending.fmt(f),
            Self::Killed => write!(f, "the server was killed"),
            Self::Torn { bytes } => write!(f, "the last {bytes} bytes are incomplete and are left out"),
        }
    }
}

enum RecordingFrame {
    Body(Vec<u8>),
    End(RecordingTail),
    Damaged,
}

fn next_frame(input: &mut impl Read, at: &mut u64) -> std::io::Result<RecordingFrame> {
    let frame_at = *at;
    let header = read_up_to(input, FRAME_HEADER_LEN)?;
    *at = at.saturating_add(header.len() as u64);
    let is_cut_off = match parse_frame_header(frame_at, &header) {
        Some((len, crc)) => {
            let body = read_up_to(input, len)?;
            *at = at.saturating_add(body.len() as u64);
            if body.len() == len && crc32c(&body) == crc {
                return Ok(RecordingFrame::Body(body));
            }
            body.len() < len
        }
        None if header.is_empty() => return Ok(RecordingFrame::End(RecordingTail::Killed)),
        None if header.len() < FRAME_HEADER_LEN => true,
        None if header == [0; FRAME_HEADER_LEN] => false,
        None => return Ok(RecordingFrame::Damaged),
    };
    let bytes = at.saturating_sub(frame_at);
    if is_cut_off { Ok(RecordingFrame::End(RecordingTail::Torn { bytes })) } else { torn_if_last(input, bytes) }
}

/// An invalid frame of this size is torn if only zeros follow: a power failure may leave them at the end.
fn torn_if_last(input: &mut impl Read, mut bytes: u64) -> std::io::Result<RecordingFrame> {
    for byte in BufReader::new(input).bytes() {
        if byte? != 0 {
            return Ok(RecordingFrame::Damaged);
        }
        bytes = bytes.saturating_add(1);
    }
    Ok(RecordingFrame::End(RecordingTail::Torn { bytes }))
}

/// Returns fewer bytes only at the end of the input.
fn read_up_to(input: &mut impl Read, len: usize) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(len as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}
