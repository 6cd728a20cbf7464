//! Windows has no signals between processes, no job control, and no limits per process. `unix.rs` says what each item
//! does.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::windows::io::AsHandle as _;
use std::os::windows::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};

use tokio::signal::windows::{ctrl_break, ctrl_c};

use super::Signal;

pub(crate) fn stop_signals() -> io::Result<impl AsyncFnMut() -> Signal> {
    let mut interrupt = ctrl_c()?;
    let mut terminate = ctrl_break()?;
    Ok(async move || {
        tokio::select! {
            _ = interrupt.recv() => Signal::Interrupt,
            _ = terminate.recv() => Signal::Terminate,
        }
    })
}

pub(crate) async fn on_hangup(_: impl Fn()) {}

pub(crate) const fn block_stop_signals() {}

/// The exit ends all other threads where they are, and runs no destructors.
pub(crate) fn kill_this_process() -> ! {
    crate::common::signals::exit(Signal::Kill)
}

pub(crate) fn spawn_group(command: &mut Command) -> io::Result<Child> {
    const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
    command.creation_flags(CREATE_NEW_PROCESS_GROUP).spawn()
}

pub(crate) fn spawn_with_socket(_: Command, _: &str, _: bool) -> io::Result<(Child, File)> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn parent_socket() -> io::Result<(File, Stdio)> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) const fn wait_for_any_child() -> Option<(u32, ExitStatus)> {
    None
}

pub(crate) const fn check_signals() -> Result<(), &'static str> {
    Err("not available on Windows, which has no signals")
}

pub(crate) const fn signal_group(_: u32, _: Signal) {}

pub(crate) const fn group_exists(_: u32) -> bool {
    false
}

pub(crate) const fn set_suspended(_: &Child, _: bool) {}

pub(crate) fn exec_when_resumed(_: &mut Command, _: u32) -> io::Error {
    io::ErrorKind::Unsupported.into()
}

pub(crate) const fn wait_until_suspended(_: &Child) {}

#[allow(clippy::unnecessary_wraps, reason = "the same signature as on Unix")]
pub(crate) const fn report_ready() -> std::io::Result<()> {
    Ok(())
}

pub(crate) const fn user_id() -> Option<u32> {
    None
}

pub(crate) const fn resume_without_parent() {}

pub(crate) const fn set_name(_: &str) {}

pub(crate) const fn ending_signal(_: ExitStatus) -> Option<i32> {
    None
}

pub(crate) const fn is_in_foreground() -> Option<bool> {
    None
}

pub(crate) const fn fail_background_reads() {}

pub(crate) fn stdout_file() -> io::Result<File> {
    io::stdout().as_handle().try_clone_to_owned().map(File::from)
}

/// A new file inherits the permissions of its directory.
pub(crate) fn private_file() -> OpenOptions {
    File::options()
}

pub(crate) fn private_dir() -> DirBuilder {
    DirBuilder::new()
}

pub(crate) const fn address_space_max() -> Option<u64> {
    None
}

/// Does nothing, because Windows has no limit of open files.
pub const fn raise_open_files_max() {}
