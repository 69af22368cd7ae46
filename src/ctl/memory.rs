//! Determines a node's default memory limit, and tunes the allocator to stay within the limit. The default is half of
//! the cgroup's limit or of the machine's memory. Both containers and systemd's `MemoryMax=` set a cgroup limit.

#![allow(clippy::disallowed_methods, reason = "only the operating system knows")]

use std::{fs::read_to_string, path::Path, thread, time::Duration};

use matrixkv_env::real::os::resident_bytes;
use rustix::process::{Resource, getrlimit};

/// The cap on the default memory limit, since other processes need memory too. `limits.memory-max` can be set higher.
const DEFAULT_MEMORY_LIMIT_MAX: u64 = 4 << 30;

/// A node whose memory limit is below this many bytes returns freed memory immediately, at the cost of more page
/// faults.
const SMALL_NODE_THRESHOLD_BYTES: u64 = 500_000_000;

/// How long the allocator retains freed memory, unless the memory limit is below `SMALL_NODE_THRESHOLD_BYTES`. Each
/// flush of the storage engine frees memory that the next flush needs again.
const PURGE_DELAY_MS: std::ffi::c_long = 10_000;

/// The interval at which a node that retains freed memory compares its RSS with its limit.
const RSS_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Configures when the allocator returns freed memory to the OS: immediately if the node is small or near its limit,
/// and otherwise after a delay.
pub fn configure_allocator(memory_max: u64) {
    let delay = if memory_max < SMALL_NODE_THRESHOLD_BYTES { 0 } else { PURGE_DELAY_MS };
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, delay);
    if delay > 0
        && let Err(error) =
            thread::Builder::new().name("memory".into()).spawn(move || purge_allocator_near_limit(memory_max))
    {
        tracing::warn!(%error, "failed to start the thread that monitors the RSS, so freed memory may exceed limits.memory-max");
    }
}

/// Purges the allocator's retained memory whenever the RSS nears `memory_max`. Retained memory counts toward the RSS,
/// and reaches a third of `memory_max` under large writes.
fn purge_allocator_near_limit(memory_max: u64) {
    loop {
        thread::sleep(RSS_CHECK_INTERVAL);
        // Make the allocator release its free memory already at three quarters of the memory limit, because the process
        // may keep growing until the next check.
        if resident_bytes() > memory_max / 4 * 3 {
            mimalloc::collect(true);
        }
    }
}

/// Returns the default for `limits.memory-max` in bytes, or `None` if the system does not report its memory.
pub fn default_memory_limit() -> Option<u64> {
    physical_memory().map(|bytes| (bytes / 2).min(DEFAULT_MEMORY_LIMIT_MAX))
}

/// Returns how many bytes of memory this process may use, taking `ulimit -v` and `ulimit -d` into account.
pub fn usable_memory_bytes() -> Option<u64> {
    let limits = [Resource::As, Resource::Data].into_iter().filter_map(|resource| getrlimit(resource).current);
    limits.chain(physical_memory()).min()
}

fn physical_memory() -> Option<u64> {
    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limit = cgroup_limit(Path::new("/sys/fs/cgroup"), &groups);
    let machine = read_to_string("/proc/meminfo").ok().and_then(|text| parse_mem_total(&text));
    limit.into_iter().chain(machine).min()
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors. `groups` is the content of
/// `/proc/self/cgroup`, with lines such as `0::/system.slice/matrixkv.service`, or `4:memory:/docker/1f0c` for cgroup
/// v1. A container may see its own cgroup at `root`, whatever path those lines give.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let files = [("", "memory.max"), ("", "memory.high"), ("memory", "memory.limit_in_bytes")];
    let limits = files.into_iter().filter_map(|(controller, file)| {
        let mut lines = groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let own = lines.find(|(controllers, _)| controllers.split(',').any(|name| name == controller));
        let own = Path::new(own.map_or("", |(_, path)| path.trim_start_matches('/')));
        let limit = |group| read_to_string(root.join(controller).join(group).join(file)).ok()?.trim().parse().ok();
        own.ancestors().filter_map(limit).min()
    });
    limits.min()
}

/// Parses the machine's memory, in bytes, from a line such as `MemTotal:       24576000 kB`.
fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use std::fs;

    #[test]
    fn cgroup_limit_is_the_lowest_of_a_service_and_its_ancestors() {
        let root = std::env::temp_dir().join(format!("matrixkv-cgroup-{}", std::process::id()));
        for (file, limit) in [
            ("a.slice/memory.max", "900\n"),
            ("a.slice/small.service/memory.max", "500\n"),
            ("a.slice/high.service/memory.high", "400\n"),
            ("a.slice/free.service/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "7000\n"),
            ("memory/old.service/memory.limit_in_bytes", "300\n"),
        ] {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), limit).unwrap();
        }
        for (groups, limit) in [
            ("0::/a.slice/small.service\n", 500),
            ("0::/a.slice/high.service\n", 400),
            ("0::/a.slice/free.service\n", 900),
            ("5:cpu:/\n4:memory:/old.service\n0::/\n", 300),
            ("4:memory:/docker/1f0c\n", 7000),
            ("", 7000),
        ] {
            assert_eq!(super::cgroup_limit(&root, groups), Some(limit), "{groups}");
        }
        fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn total_memory_is_read_from_meminfo() {
        assert_eq!(super::parse_mem_total("MemTotal:       24576000 kB\nMemFree: 1 kB\n"), Some(24_576_000 << 10));
        assert_eq!(
            super::default_memory_limit().is_some_and(|bytes| bytes > 1 << 20),
            fs::exists("/proc/meminfo").unwrap()
        );
    }
}
