//! Integration tests with real servers and sockets on the loopback interface. Tests wait for conditions, not for fixed
//! times.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, reason = "these are tests")]

mod async_database;
mod backups;
mod blocks;
mod client_threads;
mod clones;
mod cluster;
mod connection_pool;
mod coordination;
mod cut_backups;
mod database_backups;
mod disk;
mod embedding;
mod failover;
mod fake_server;
mod files;
mod group_files;
mod groups;
mod init;
mod journal;
mod large_commands;
mod leader_hints;
mod members;
mod network_faults;
mod panics;
mod routing;
mod safe_defaults;
mod streams;
mod transport;
mod unreadable;
mod users;
