//! On macOS and Windows, a process cannot adopt orphans, so signals only reach a process group. `descendants.rs` says
//! what each item does.

use super::{Descendants, Signal, os};

#[allow(clippy::unnecessary_wraps, reason = "the same signature as on Linux")]
pub(crate) const fn adopt_orphans() -> std::io::Result<()> {
    Ok(())
}

pub(crate) fn signal_descendants(_: u32, group: Option<u32>, signal: Option<Signal>) -> Descendants {
    if let Some((group, signal)) = group.zip(signal) {
        os::signal_group(group, signal);
    }
    Descendants::default()
}
