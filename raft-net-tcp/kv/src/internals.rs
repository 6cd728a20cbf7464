//! The items that only the other crates of this repository need.
//! They are not a part of the API: any release may change them.

#[cfg(all(feature = "internals", feature = "etcd"))]
pub mod etcd;
#[cfg(feature = "internals")]
mod wire;

#[cfg(feature = "internals")]
pub use wire::*;

pub use crate::monitor::StoreMonitor;
pub use crate::native::extension::serve_logins_and_watches;
#[cfg(feature = "redis")]
pub use crate::resp::serve_redis;
