//! The encoding of an application's state, in a snapshot and as the initial state in the log.
//!
//! Both record the newest version of the release that wrote them. An older release skips the fields that it does not have,
//! because they are unused until their version is active. This allows a rollback after the new release has taken a snapshot.

use std::io::{self, Read, Write};

use raft_core::error::{RestoreError, SnapshotError};
use raft_core::machine::FrozenState;
use rmp_serde::config::BytesMode;
use serde::Serialize;

use super::{Application, strict, write_value};

/// `checksum` is that of `state` under the active `version`.
pub(super) fn freeze<A: Application>(state: A, version: u32, checksum: u64) -> FrozenState {
    FrozenState::verified_stream(
        move |out| write(&state, out).map_err(|what| SnapshotError::Failed { what }),
        move |stored| check_copy::<A>(stored, version, checksum).map_err(|what| RestoreError { what }),
    )
}

/// Puts a short record before a state.
pub(super) fn with_header(state: FrozenState, header: &impl Serialize) -> FrozenState {
    let header = crate::codec::encode(header);
    state.with_prefix([header.clone()], move |stored| {
        let what = "its header has changed";
        if stored.bytes(header.len())? == header { Ok(()) } else { Err(RestoreError { what: what.into() }) }
    })
}

pub(super) fn write<A: Application>(state: &A, mut out: impl Write) -> Result<(), String> {
    out.write_all(&A::VERSION.to_le_bytes()).map_err(|error| error.to_string())?;
    write_stream(state, &mut out)
}

/// Returns the reason as the error.
pub(super) fn read<A: Application>(encoded: &mut dyn Read) -> Result<A, String> {
    let mut written_by = [0; 4];
    encoded.read_exact(&mut written_by).map_err(|_| "it is too short")?;
    strict::read(encoded, u32::from_le_bytes(written_by) > A::VERSION)
}

/// Checks that `encoded` decodes to a state with this checksum and the same encoding (fault S11).
pub(super) fn check_copy<A: Application>(encoded: &mut dyn Read, version: u32, checksum: u64) -> Result<(), String> {
    let mut counted = CountedReader(encoded, ByteCounts([0; 256]));
    let copy: A = read(&mut counted).map_err(|what| format!("the state cannot be decoded again: {what}"))?;
    let mut encoded_again = ByteCounts([0; 256]);
    write(&copy, &mut encoded_again as &mut dyn Write)?;
    if copy.checksum(version) == checksum && encoded_again == counted.1 {
        return Ok(());
    }
    Err("the state is decoded to another state: check the serde attributes of its types".into())
}

/// Written bytes cannot be taken back, so a dry run chooses the mode.
fn write_stream(value: &impl Serialize, out: &mut dyn Write) -> Result<(), String> {
    let is_compact = write_value(value, &mut io::sink() as &mut dyn Write, BytesMode::ForceIterables).is_ok();
    write_value(value, out, if is_compact { BytesMode::ForceIterables } else { BytesMode::Normal })
}

/// How often each byte occurs. Unlike the bytes, this does not depend on the order of a `HashMap`.
#[derive(PartialEq)]
struct ByteCounts([usize; 256]);

struct CountedReader<'a>(&'a mut dyn Read, ByteCounts);

impl Write for ByteCounts {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for byte in bytes {
            if let Some(count) = self.0.get_mut(usize::from(*byte)) {
                *count = count.saturating_add(1);
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for CountedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.write(buffer.get(..count).unwrap_or_default())
    }
}
