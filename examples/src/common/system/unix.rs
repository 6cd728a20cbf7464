//! Signals, terminals and limits on Linux and macOS.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixStream};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Once};
use std::time::Duration;

use nix::sys::signal::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTTIN, SIGTTOU, SigSet};
use nix::unistd::{getpgrp, tcgetpgrp};
use rustix::cmsg_space;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use rustix::process::{
    self, Pid, Resource, Rlimit, WaitId, WaitIdOptions, WaitOptions, getpid, getrlimit, kill_process,
    kill_process_group, setrlimit, test_kill_process_group, waitid,
};
use tokio::signal::unix::{SignalKind, signal};

use super::Signal;

/// Catches SIGINT and SIGTERM from now on. The result waits for the next one.
pub(crate) fn stop_signals() -> io::Result<impl AsyncFnMut() -> Signal> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move || {
        tokio::select! {
            _ = interrupt.recv() => Signal::Interrupt,
            _ = terminate.recv() => Signal::Terminate,
        }
    })
}

/// Catches SIGHUP from now on. The result calls `action` for each one.
pub(crate) fn on_hangup(action: impl Fn()) -> impl Future<Output = ()> {
    let hangups = signal(SignalKind::hangup());
    async move {
        let Ok(mut hangups) = hangups else { return };
        while hangups.recv().await.is_some() {
            action();
        }
    }
}

/// From now on, this thread and those that it starts don't receive the signals that ask a process to end. Nor does a
/// write to the terminal suspend them.
pub(crate) fn block_stop_signals() {
    let _ = SigSet::from_iter([SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGTTOU]).thread_block();
}

/// Ends this process at once, so that it cannot flush anything.
pub(crate) fn kill_this_process() -> ! {
    let _ = kill_process(getpid(), process::Signal::KILL);
    // The first process of a container cannot send that signal to itself.
    crate::common::signals::exit(Signal::Kill)
}

/// Starts a program in a process group of its own, which receives neither Ctrl-C nor Ctrl-Z. The group has the id of
/// the process.
pub(crate) fn spawn_group(command: &mut Command) -> io::Result<Child> {
    // If our parent ignores SIGCHLD, so do we, and the system then discards the exit status of each child. Any handler
    // ends that, and the child begins with the default action. Restoring that action here would need `unsafe`.
    static CATCH: Once = Once::new();
    CATCH.call_once(|| drop(signal_hook::flag::register(signal_hook::consts::SIGCHLD, Arc::default())));
    command.process_group(0).spawn()
}

/// Like [`spawn_group`], but also returns a socket whose other end the program gets from [`parent_socket`]. The
/// program's command line begins with `name` instead of its path.
///
/// The socket takes the place of the program's standard input. If `has_input` is set, our own standard input is sent
/// through it.
pub(crate) fn spawn_with_socket(mut command: Command, name: &str, has_input: bool) -> io::Result<(Child, File)> {
    let (ours, theirs) = UnixStream::pair()?;
    // A program that is suspended must not block this process once the socket is full.
    ours.set_write_timeout(Some(Duration::from_millis(10)))?;
    let stdin = io::stdin();
    let descriptors = [stdin.as_fd()];
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut attached = SendAncillaryBuffer::new(&mut space);
    if has_input {
        attached.push(SendAncillaryMessage::ScmRights(&descriptors));
    }
    sendmsg(&ours, &[IoSlice::new(&[0])], &mut attached, SendFlags::empty())?;
    let child = spawn_group(command.arg0(name).stdin(OwnedFd::from(theirs)))?;
    Ok((child, OwnedFd::from(ours).into()))
}

/// Returns the socket of a process that [`spawn_with_socket`] has started, and the standard input that was sent to it.
pub(crate) fn parent_socket() -> io::Result<(File, Stdio)> {
    let socket = io::stdin().as_fd().try_clone_to_owned()?;
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut attached = RecvAncillaryBuffer::new(&mut space);
    recvmsg(&socket, &mut [IoSliceMut::new(&mut [0])], &mut attached, RecvFlags::empty())?;
    let received = match attached.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(mut descriptors)) => descriptors.next(),
        _ => None,
    };
    // Unlike the received descriptor, a copy is closed when a child starts its program.
    let input = received.map(|input| input.try_clone()).transpose()?;
    Ok((socket.into(), input.map_or_else(Stdio::null, Stdio::from)))
}

/// Waits until a child has ended, and returns its id and its status. Returns `None` if there are no children.
pub(crate) fn wait_for_any_child() -> Option<(u32, ExitStatus)> {
    let (id, status) = retry_on_intr(|| process::wait(WaitOptions::empty())).ok()??;
    Some((id.as_raw_pid().cast_unsigned(), ExitStatus::from_raw(status.as_raw())))
}

/// Fails if this system cannot send signals. [`signal_group`] and [`set_suspended`] do nothing then.
pub(crate) const fn check_signals() -> Result<(), &'static str> {
    Ok(())
}

/// Sends a signal to a process group, unless that has ended.
pub(crate) fn signal_group(group: u32, signal: Signal) {
    let Some(group) = group_id(group) else { return };
    // A suspended process handles the signal only when it continues.
    let _ = kill_process_group(group, signal.into()).and_then(|()| kill_process_group(group, process::Signal::CONT));
}

/// Whether a process group still has a member.
pub(crate) fn group_exists(group: u32) -> bool {
    group_id(group).is_some_and(|group| test_kill_process_group(group) != Err(Errno::SRCH))
}

fn group_id(group: u32) -> Option<Pid> {
    // The id 1 would mean all processes.
    i32::try_from(group).ok().filter(|id| *id > 1).and_then(Pid::from_raw)
}

impl From<Signal> for process::Signal {
    fn from(signal: Signal) -> Self {
        match signal {
            Signal::Interrupt => Self::INT,
            Signal::Kill => Self::KILL,
            Signal::Terminate => Self::TERM,
        }
    }
}

/// Suspends or resumes a process, unless it has ended.
pub(crate) fn set_suspended(child: &Child, is_suspended: bool) {
    let signal = if is_suspended { process::Signal::STOP } else { process::Signal::CONT };
    let _ = kill_process(Pid::from_child(child), signal);
}

/// Suspends this process, and replaces it with a program once it is resumed. Returns only if that fails, or if the
/// process `parent` has ended. On Linux, the program is killed when that process ends.
pub(crate) fn exec_when_resumed(command: &mut Command, parent: u32) -> io::Error {
    // The end of the parent could resume this process, which must not be taken for its order. The setting outlasts
    // `exec`.
    signal_at_end_of_parent(process::Signal::KILL);
    let has_parent = || std::os::unix::process::parent_id() == parent;
    if has_parent()
        && let Err(error) = kill_process(getpid(), process::Signal::STOP)
    {
        return error.into();
    }
    // Our allocator has turned off transparent huge pages, and that setting would outlast `exec` too.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_thp_disable(false);
    if has_parent() { command.exec() } else { io::Error::other("the watchdog has ended") }
}

/// Waits until a process has suspended itself, or has ended.
pub(crate) fn wait_until_suspended(child: &Child) {
    // NOWAIT leaves the exit status to be collected.
    let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    let _ = retry_on_intr(|| waitid(WaitId::Pid(Pid::from_child(child)), options));
}

/// Resumes this process if it is suspended when its parent ends. POSIX does that by itself, unless a process of the same
/// session adopts this one, as in a container.
pub(crate) fn resume_without_parent() {
    signal_at_end_of_parent(process::Signal::CONT);
}

/// Asks for a signal when the thread that has started this process ends. Only Linux offers that.
fn signal_at_end_of_parent(signal: process::Signal) {
    cfg_select! {
        target_os = "linux" => { let _ = process::set_parent_process_death_signal(Some(signal)); }
        _ => { let _ = signal; }
    }
}

/// Sets the name by which `pkill` and `killall` find this process. Only Linux offers that.
pub(crate) fn set_name(name: &str) {
    cfg_select! {
        target_os = "linux" => { let _ = std::ffi::CString::new(name).map(|name| nix::sys::prctl::set_name(&name)); }
        _ => { let _ = name; }
    }
}

/// Sends `READY=1` to systemd. Does nothing unless the unit has `Type=notify`.
///
/// `NOTIFY_SOCKET` is a path, or `@` and the name of an abstract socket. The sd-notify crate only supports paths.
pub(crate) fn report_ready() -> io::Result<()> {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let address = match socket.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(&socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1\n", &address)?;
    Ok(())
}

/// Returns the number of the user with whose permissions this process runs, if the system has such numbers.
#[allow(clippy::unnecessary_wraps, reason = "the same signature as on Windows")]
pub(crate) fn user_id() -> Option<u32> {
    Some(process::geteuid().as_raw())
}

/// Returns the number of the signal that has ended a process.
pub(crate) fn ending_signal(status: ExitStatus) -> Option<i32> {
    status.signal()
}

/// Whether this process is the job of the shell that may read standard input now. `None` if that is not a terminal with
/// job control.
pub(crate) fn is_in_foreground() -> Option<bool> {
    Some(tcgetpgrp(io::stdin()).ok()? == getpgrp())
}

/// From now on, a read of this thread from the terminal fails in the background, instead of suspending the process.
pub(crate) fn fail_background_reads() {
    let _ = SigSet::from(SIGTTIN).thread_block();
}

/// Returns standard output as a file without a buffer.
pub(crate) fn stdout_file() -> io::Result<File> {
    io::stdout().as_fd().try_clone_to_owned().map(File::from)
}

/// Returns options with which only the owner can use a new file.
pub(crate) fn private_file() -> OpenOptions {
    File::options().mode(0o600).clone()
}

/// Returns a builder with which only the owner can use a new directory.
pub(crate) fn private_dir() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o700);
    builder
}

/// Returns the limit of this process's virtual memory in bytes, if it has one.
pub(crate) fn address_space_max() -> Option<u64> {
    [Resource::As, Resource::Data].into_iter().filter_map(|resource| getrlimit(resource).current).min()
}

/// Raises this process's limit of open files as far as the system allows. If that fails, a server accepts fewer clients.
pub fn raise_open_files_max() {
    /// macOS reports no hard limit, but may refuse more than this.
    const OPEN_MAX: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    let current = limit.maximum.or(limit.current.map(|current| current.max(OPEN_MAX)));
    let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
}
