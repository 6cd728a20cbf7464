//! The checks of the configuration at the start of a replica, and the settings that it derives.

use super::Limits;
use crate::node::Node;
use crate::traits::state_machine::StateMachine;
use crate::traits::storage::Storage;
use crate::traits::transport::Transport;
use crate::types::config::Config;
use crate::types::error::ConfigError;
use crate::types::version::Versions;
use crate::types::{Digest, Entry, LogIndex, Payload, Term};

/// Returns the configuration with which a [`Replica`](crate::Replica) runs its node. `machine` is in its initial state.
///
/// It adds *shared settings*: values that must be equal on all servers, which otherwise refuse each other.
pub(super) fn node_config(
    mut config: Config,
    limits: &Limits,
    storage: &impl Storage,
    transport: &impl Transport,
    machine: &impl StateMachine,
) -> Config {
    config.addresses.extend(transport.address().map(|address| (config.id, address)));

    // The entries that a compaction keeps for lagging followers must not exceed the interval between two snapshots.
    config.tail_bytes = config.tail_bytes.min(limits.snapshot_every_bytes.unwrap_or(usize::MAX));

    // Only the first half of the digest (32 hex digits) is compared. The second half may differ between releases.
    config.shared_settings.set("initial state", format_args!("{:.32}", machine.digest()));
    if let Some(every) = limits.state_digest_every.filter(|every| *every > 0) {
        config.shared_settings.set("state digest interval", every);
    }

    // Servers compare the hashes of their logs, so their storages must compute them in the same way. The hash of a
    // fixed entry identifies the method.
    let sample = Entry { index: LogIndex(1), term: Term(1), payload: Payload::Noop };
    if let Some(digest) = storage.link(&Digest([0; 32]), &sample) {
        config.shared_settings.set("hash chain of the storage", format_args!("on ({digest:.8})"));
    }
    config
}

/// Returns the versions that the state machine supports. Fails if there is none.
pub(super) fn checked_versions(machine: &impl StateMachine) -> Result<Versions, ConfigError> {
    let versions = machine.versions();
    if (1..=versions.newest).contains(&versions.oldest) { Ok(versions) } else { Err(ConfigError::Versions) }
}

/// Checks that this release supports the version with which a new cluster would begin.
pub(super) fn check_initial_version(node: &Node<impl Storage>, versions: Versions) -> Result<(), ConfigError> {
    // The initial version matters only for a new cluster. A later release need not support it any more.
    if let Some(version) = node.config().initial_version
        && node.is_empty()
        && !versions.contains(version)
    {
        return Err(ConfigError::InitialVersion { version, supported: versions });
    }
    Ok(())
}
