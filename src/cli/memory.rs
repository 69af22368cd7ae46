//! The memory of a node without a configured limit: half of its container's or its machine's.

#![allow(clippy::disallowed_methods, reason = "only the operating system knows")]

use std::fs::read_to_string;

/// `limits.memory-max` can allow more. Other processes need memory too.
const MOST: u64 = 4 << 30;

/// A node with less than this spares memory, at the price of more page faults.
const SMALL: u64 = 1 << 30;

/// mimalloc's `mi_option_purge_delay`, in milliseconds. Its crate has no name for it.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;

/// Milliseconds for which a larger node keeps free memory. Each flush frees what the next one needs again.
const KEPT_MILLIS: std::ffi::c_long = 10_000;

/// Has the allocator return free memory to the system: at once if the node is small, and otherwise after a while.
#[allow(unsafe_code, reason = "no library offers this as a safe call")]
pub fn spare(memory_max: u64) {
    let delay = if memory_max < SMALL { 0 } else { KEPT_MILLIS };
    // SAFETY: it takes two numbers and no pointer. Another thread may use the old setting for a moment.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_DELAY, delay) };
}

/// Bytes for `limits.memory-max`; `None` if the system does not say how much memory there is.
pub fn found() -> Option<u64> {
    let cgroups = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
    let limits = cgroups.into_iter().filter_map(|path| read_to_string(path).ok()?.trim().parse().ok());
    let machine = read_to_string("/proc/meminfo").ok().and_then(|text| total(&text));
    limits.chain(machine).min().map(|bytes: u64| (bytes / 2).min(MOST))
}

/// From a line such as `MemTotal:       24576000 kB`.
fn total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_kernel_says_how_much_there_is() {
        assert_eq!(super::total("MemTotal:       24576000 kB\nMemFree: 1 kB\n"), Some(24_576_000 << 10));
        assert!(super::found().is_some_and(|bytes| bytes > 1 << 20));
    }
}
