//! Everything in this crate that differs between operating systems. `unix.rs` and `windows.rs` have the same items.
//! This file has the two calls that only Linux offers: allocating the space of a file, and bypassing the page cache.
//!
//! The sync of a file needs nothing here: on macOS, the standard library uses `F_FULLFSYNC`, which also flushes the
//! cache of the device.

use std::fs::File;
use std::io;

#[cfg_attr(unix, path = "system/unix.rs")]
#[cfg_attr(windows, path = "system/windows.rs")]
mod os;

pub(crate) use os::{
    FileExt, FileId, check_writable, create_private_dir, is_deleted, is_temporary, open_dir, private_file, sync_dir,
};

/// The bytes per write when a file is filled with zeros. Linux keeps the data of one write in one folio (a run of
/// pages) of the page cache, and each later write or sync of the folio scans all of its blocks. With folios of 1 MiB,
/// small writes take 50 % longer.
pub(crate) const ZEROS_WRITTEN: usize = 64 << 10;

/// The bytes per sync when a file is filled with zeros. Short syncs do not delay the syncs of the log.
pub(crate) const ZEROS_SYNCED: u64 = 1 << 20;

/// Extends a file to at least `len` bytes with zeros, and allocates their space. Never shortens the file.
pub(crate) fn allocate(file: &File, len: u64) -> io::Result<()> {
    // Only on Linux: on macOS, this function of rustix sets the length, and would cut a longer file.
    #[cfg(target_os = "linux")]
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, len) {
        // The file system or the kernel lacks `fallocate`. Writing zeros also allocates the space.
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {}
        result => return Ok(result?),
    }
    append_zeros(file, len)
}

/// Drops the clean pages of a file from the page cache, so that the next reads reach the device, and can find damage
/// there. Does nothing except on Linux.
pub(crate) fn drop_cached_pages(file: &File) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?;
    // Other systems do not use the argument.
    let _ = file;
    Ok(())
}

/// Writes zeros from the end of a file up to `len` bytes.
fn append_zeros(file: &File, len: u64) -> io::Result<()> {
    let mut zeros = vec![0; ZEROS_WRITTEN];
    for offset in (file.metadata()?.len()..len).step_by(ZEROS_WRITTEN) {
        // Only the last write can be shorter.
        zeros.truncate(usize::try_from(len.saturating_sub(offset)).unwrap_or(usize::MAX));
        file.write_all_at(&zeros, offset)?;
        // The old length need not be aligned, so a write may pass a multiple of `ZEROS_SYNCED` without ending at it.
        let reaches_sync_point = offset % ZEROS_SYNCED >= ZEROS_SYNCED - ZEROS_WRITTEN as u64;
        if reaches_sync_point {
            file.sync_data()?;
        }
    }
    Ok(())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Sets the Unix permissions of a file or directory.
    pub(crate) fn set_mode(path: &std::path::Path, mode: u32) {
        cfg_select! {
            unix => std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode)).unwrap(),
            windows => panic!("Windows has no mode {mode:o} for {}", path.display()),
        }
    }

    /// The superuser can read everything, so the calling thread gives up its privileges. Only Linux can do that for one
    /// thread.
    pub(crate) fn drop_privileges() {
        #[cfg(target_os = "linux")]
        if rustix::process::geteuid().is_root() {
            rustix::thread::set_thread_res_uid(None, rustix::process::Uid::from_raw(65534), None).unwrap();
        }
    }

    #[test]
    fn allocating_adds_zeros_and_never_cuts_a_file() {
        for allocate in [allocate, append_zeros] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, b"data").unwrap();
            for (len, zeros) in [(2, 0), (4, 0), (100_004, 100_000), (5, 100_000)] {
                allocate(file.as_file(), len).unwrap();
                assert_eq!(std::fs::read(&file).unwrap(), [b"data".to_vec(), vec![0; zeros]].concat());
            }
        }
    }
}
