//! Linux-specific system calls. On other Unix systems each has a fallback that is correct, but slower or less precise.
//! `tests/tidy` keeps `target_os` out of all other files.

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(not(target_os = "linux"))]
pub use portable::*;

/// Returns the resident set size of this process in bytes, or zero if the system does not report it.
pub fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kilobytes.unwrap_or_default() << 10
}

/// Returns the random id that the kernel generated at boot, if the system reports one.
pub fn boot_id() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

/// A monotonic clock that keeps running while the machine is suspended. On macOS, the ordinary monotonic clock does so.
pub const UPTIME_CLOCK: rustix::time::ClockId = cfg_select! {
    target_os = "linux" => rustix::time::ClockId::Boottime,
    _ => rustix::time::ClockId::Monotonic,
};

#[cfg(target_os = "linux")]
mod linux {
    use std::{
        fs::File,
        io::IoSliceMut,
        num::NonZeroU64,
        os::{
            fd::{BorrowedFd, OwnedFd},
            unix::process::CommandExt,
        },
        process::Command,
        time::Duration,
    };

    use rustix::{
        fs::{Advice, FallocateFlags, IFlags, fadvise, fallocate, fstatfs, ioctl_getflags, ioctl_setflags},
        io::{ReadWriteFlags, Result, preadv2},
        net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt::set_tcp_user_timeout},
        process::{Signal, getpid, set_child_subreaper},
    };

    const BTRFS_SUPER_MAGIC: u32 = 0x9123_683e;

    /// Reads from the page cache only, without waiting for the disk. Returns the number of bytes read.
    pub fn read_cached(file: &File, offset: u64, out: &mut [u8]) -> Result<usize> {
        preadv2(file, &mut [IoSliceMut::new(out)], offset, ReadWriteFlags::NOWAIT)
    }

    /// Starts prefetching the byte range into the page cache.
    pub fn advise_will_need(file: &File, offset: u64, bytes: u64) -> Result<()> {
        // Skip an empty range: to `fadvise`, a length of zero means the rest of the file.
        NonZeroU64::new(bytes).map_or(Ok(()), |bytes| fadvise(file, offset, Some(bytes), Advice::WillNeed))
    }

    /// Disables the kernel's read-ahead for this file.
    pub fn advise_random_reads(file: &File) -> Result<()> {
        fadvise(file, 0, None, Advice::Random)
    }

    /// Returns the disk space of the byte range to the file system, without changing the file's length.
    pub fn punch_hole(file: &File, offset: u64, bytes: u64) -> Result<()> {
        fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)
    }

    /// Returns whether the file is on btrfs and lacks the attribute that [`set_no_copy_on_write`] sets.
    pub fn is_btrfs_copy_on_write(file: &File) -> Result<bool> {
        Ok(fstatfs(file)?.f_type as u32 == BTRFS_SUPER_MAGIC && !ioctl_getflags(file)?.contains(IFlags::NOCOW))
    }

    /// Disables copy-on-write for the file, like `chattr +C`. This takes effect only on an empty file.
    pub fn set_no_copy_on_write(file: &File) -> Result<()> {
        // Clear the flags first. btrfs rejects `NOCOW` while a compression flag is set, which the file may have
        // inherited.
        ioctl_setflags(file, IFlags::empty())?;
        ioctl_setflags(file, IFlags::NOCOW)
    }

    /// Arranges for `command` to be killed when the thread that spawns it exits, and for this process to adopt its
    /// orphaned descendants.
    #[allow(unsafe_code, reason = "only the child can ask to be killed with its parent")]
    pub fn tie_child_to_parent(command: &mut Command) -> std::io::Result<()> {
        set_child_subreaper(Some(getpid()))?;
        let tie = || Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?);
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe { command.pre_exec(tie) };
        Ok(())
    }

    /// Sets `TCP_USER_TIMEOUT`, so that the connection is closed if sent data stay unacknowledged for `time`.
    pub fn set_ack_timeout(socket: BorrowedFd<'_>, time: Duration) -> Result<()> {
        set_tcp_user_timeout(socket, time.as_millis() as u32)
    }

    /// Opens a netlink socket for listing network interfaces and their addresses.
    pub fn route_socket() -> Result<OwnedFd> {
        socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)
    }

    /// Asks the kernel to send SIGTERM to this process when its parent exits.
    pub fn terminate_with_parent() -> Result<()> {
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))
    }

    /// Disables transparent huge pages for this process, even if the system setting is `always`.
    pub fn refuse_huge_pages() -> Result<()> {
        rustix::thread::disable_transparent_huge_pages(true)
    }
}

/// Fallbacks for systems other than Linux. Tests compile them on Linux too.
#[cfg(any(test, not(target_os = "linux")))]
mod portable {
    use std::{
        fs::File,
        os::fd::{BorrowedFd, OwnedFd},
        time::Duration,
    };

    use rustix::io::{Errno, Result};

    /// Always fails, since only Linux can have a child process killed when its parent exits.
    pub fn tie_child_to_parent(_: &mut std::process::Command) -> std::io::Result<()> {
        Err(std::io::Error::other("only on Linux can all processes of a command be ended"))
    }

    /// Always fails. The caller then uses its read latencies to guess whether data are cached.
    pub fn read_cached(_: &File, _offset: u64, _out: &mut [u8]) -> Result<usize> {
        Err(Errno::NOSYS)
    }

    /// Does nothing. Without prefetching, uncached pages are read one at a time.
    pub fn advise_will_need(_: &File, _offset: u64, _bytes: u64) -> Result<()> {
        Ok(())
    }

    /// Does nothing, which leaves the system's default read-ahead in place.
    pub fn advise_random_reads(_: &File) -> Result<()> {
        Ok(())
    }

    /// Always fails, like a file system without hole punching. The engine then moves values to shrink the file.
    pub fn punch_hole(_: &File, _offset: u64, _bytes: u64) -> Result<()> {
        Err(Errno::NOSYS)
    }

    /// Returns false, since the no-copy-on-write file attribute exists only on Linux's btrfs.
    pub fn is_btrfs_copy_on_write(_: &File) -> Result<bool> {
        Ok(false)
    }

    /// Always fails. It is never called, since [`is_btrfs_copy_on_write`] returns false.
    pub fn set_no_copy_on_write(_: &File) -> Result<()> {
        Err(Errno::NOSYS)
    }

    /// Does nothing. Keep-alive probes and request deadlines still detect a dead peer.
    pub fn set_ack_timeout(_: BorrowedFd<'_>, _: Duration) -> Result<()> {
        Ok(())
    }

    /// Always fails, because this platform has no netlink sockets for listing network interfaces. Only a node in a
    /// container needs that list, and containers run on Linux.
    pub fn route_socket() -> Result<OwnedFd> {
        Err(Errno::NOSYS)
    }

    /// Always fails, because this platform cannot terminate a process when its parent dies. A parent process that exits
    /// normally still stops the nodes that it started.
    pub fn terminate_with_parent() -> Result<()> {
        Err(Errno::NOSYS)
    }

    /// Does nothing, which leaves the page size to the system.
    pub fn refuse_huge_pages() -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn fallbacks_match_the_linux_signatures() {
        macro_rules! same {
            ($($call:ident),+) => { [$([super::$call, super::portable::$call].len()),+] };
        }
        // The macro puts each Linux function and its portable fallback into one array, which compiles only if the two
        // have the same signature.
        let pairs = same!(
            read_cached,
            advise_will_need,
            advise_random_reads,
            punch_hole,
            is_btrfs_copy_on_write,
            set_no_copy_on_write,
            set_ack_timeout,
            route_socket,
            terminate_with_parent,
            tie_child_to_parent,
            refuse_huge_pages
        );
        let calls = include_str!("os.rs").lines().filter(|line| line.starts_with("    pub fn ")).count();
        assert_eq!(pairs.iter().sum::<usize>(), calls);
    }
}
