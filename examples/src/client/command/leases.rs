//! The commands `lease` and `lock`.

use std::time::Duration;

use raft_kv::store::LeaseId;

use super::arguments::Arguments;
use super::{ClientCommand, UsageError};

/// The words after `lease`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseCommand {
    /// `grant <time>`
    Grant(Duration),
    /// `renew <id>`
    Renew(LeaseId),
    /// `revoke <id>`
    Revoke(LeaseId),
    /// `show <id>`
    Show(LeaseId),
    /// `list`
    List,
}

/// `lock <name> [--ttl <time>] -- <command>`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockCommand {
    /// The name of the lock.
    pub name: Vec<u8>,
    /// The time after which the lock of a failed holder is free.
    pub ttl: Duration,
    /// The program to run.
    pub program: String,
    /// Its arguments.
    pub arguments: Vec<String>,
}

pub(super) const LEASE_USAGE: &str = "lease grant <time>, lease renew|revoke|show <id>, or lease list";

pub(super) const LOCK_USAGE: &str = "lock <name> [--ttl <time>] -- <command>, for example: lock backup -- ./backup.sh";

pub(super) fn lease(arguments: &mut Arguments<'_>) -> Result<ClientCommand, UsageError> {
    Ok(ClientCommand::Lease(match arguments.word() {
        "grant" => LeaseCommand::Grant(arguments.time()?),
        "renew" => LeaseCommand::Renew(arguments.lease()?),
        "revoke" => LeaseCommand::Revoke(arguments.lease()?),
        "show" => LeaseCommand::Show(arguments.lease()?),
        "list" => LeaseCommand::List,
        _ => return Err(arguments.error()),
    }))
}

/// The name is a word, a string or bytes. The rest of the line is a command for the shell.
pub(super) fn lock(mut arguments: Arguments<'_>) -> Result<LockCommand, UsageError> {
    let name = if arguments.has_string() { arguments.string()? } else { arguments.name()?.into() };
    let ttl = arguments.option("--ttl", Arguments::time)?.unwrap_or(LOCK_TTL_DEFAULT);
    if ttl < LOCK_TTL_MIN {
        return Err(UsageError::Syntax(format!(
            "--ttl must be at least {LOCK_TTL_MIN:?}, so that the lock survives a failover"
        )));
    }
    if name.is_empty() || name.starts_with(b"--") || arguments.word() != "--" || arguments.rest().is_empty() {
        return Err(arguments.error());
    }
    Ok(LockCommand { name, ttl, program: "sh".into(), arguments: vec!["-c".into(), arguments.rest().into()] })
}

const LOCK_TTL_DEFAULT: Duration = Duration::from_secs(10);

const LOCK_TTL_MIN: Duration = Duration::from_secs(2);
