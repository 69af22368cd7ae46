//! A helper that locks a mutex without handling poisoning. A panic terminates the node, so a poisoned mutex is never
//! observed.

use std::sync::{Mutex, MutexGuard};

/// Locks `mutex`. Panics if it is poisoned.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("lock poisoned")
}
