//! Locking without a panic.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Takes a lock, and ignores poisoning. No code panics while it holds one of these locks, so callers need no error
/// path.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
