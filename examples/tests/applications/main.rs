//! Tests the examples without starting them as processes. The tests include each example as a module, rather than the
//! other way around, so that a copy of an example needs no other file.

#![cfg(test)]

#[expect(dead_code, reason = "the tests don't call main")]
#[path = "../../http_transport.rs"]
mod http_transport;
#[path = "http_transport.rs"]
mod http_transport_tests;

#[expect(dead_code, reason = "the tests don't call main")]
#[path = "../../job_queue.rs"]
mod job_queue;
#[path = "job_queue.rs"]
mod job_queue_tests;

#[cfg(feature = "redb")]
#[expect(dead_code, reason = "the tests don't call main")]
#[path = "../../redb_storage.rs"]
mod redb_storage;
#[cfg(feature = "redb")]
#[path = "redb_storage.rs"]
mod redb_storage_tests;

#[cfg(feature = "sqlite")]
#[expect(dead_code, reason = "the tests don't call main")]
#[path = "../../sqlite.rs"]
mod sqlite;
#[cfg(feature = "sqlite")]
#[path = "sqlite.rs"]
mod sqlite_tests;
