//! The system calls that only Linux has. On another Unix each has a substitute that is correct, and slower or less
//! exact. `tests/tidy` keeps `target_os` out of all other files.

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(not(target_os = "linux"))]
pub use portable::*;

/// The RSS of this process; zero where the system does not tell it.
pub fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kilobytes.unwrap_or_default() << 10
}

/// The random name that the kernel has drawn when it booted, where the system tells it.
pub fn boot_id() -> Option<String> {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

/// The clock that counts the time in which the machine sleeps. On macOS the monotonic one does.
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

    /// Reads the bytes that are in the system's cache, and never waits for the disk.
    pub fn read_cached(file: &File, offset: u64, out: &mut [u8]) -> Result<usize> {
        preadv2(file, &mut [IoSliceMut::new(out)], offset, ReadWriteFlags::NOWAIT)
    }

    /// Begins to read these bytes into the system's cache.
    pub fn advise_reading(file: &File, offset: u64, bytes: u64) -> Result<()> {
        // No length would mean the whole rest of the file.
        NonZeroU64::new(bytes).map_or(Ok(()), |bytes| fadvise(file, offset, Some(bytes), Advice::WillNeed))
    }

    /// Turns the system's read-ahead off for this file.
    pub fn advise_random_reads(file: &File) -> Result<()> {
        fadvise(file, 0, None, Advice::Random)
    }

    /// Gives the space of these bytes back to the file system.
    pub fn punch_hole(file: &File, offset: u64, bytes: u64) -> Result<()> {
        fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)
    }

    /// Whether the file is on btrfs, and lacks the attribute of [`set_no_copy_on_write`].
    pub fn lacks_no_copy_on_write(file: &File) -> Result<bool> {
        Ok(fstatfs(file)?.f_type as u32 == BTRFS_SUPER_MAGIC && !ioctl_getflags(file)?.contains(IFlags::NOCOW))
    }

    /// As `chattr +C`. It has an effect only on an empty file.
    pub fn set_no_copy_on_write(file: &File) -> Result<()> {
        // btrfs refuses the attribute while the file has one for compression, which it may have inherited.
        ioctl_setflags(file, IFlags::empty())?;
        ioctl_setflags(file, IFlags::NOCOW)
    }

    /// Lets `command` be killed when the thread that starts it ends, and makes its orphans children of this process.
    #[allow(unsafe_code, reason = "only the child can ask to be killed with its parent")]
    pub fn tie_to_this_process(command: &mut Command) -> std::io::Result<()> {
        set_child_subreaper(Some(getpid()))?;
        let tie = || Ok(rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?);
        // SAFETY: the closure makes one system call, and neither allocates nor locks.
        unsafe { command.pre_exec(tie) };
        Ok(())
    }

    /// Breaks a connection whose sent bytes stay unacknowledged for this time.
    pub fn limit_unacknowledged(socket: BorrowedFd<'_>, time: Duration) -> Result<()> {
        set_tcp_user_timeout(socket, time.as_millis() as u32)
    }

    /// A netlink socket, at which the kernel lists network interfaces and their addresses.
    pub fn route_socket() -> Result<OwnedFd> {
        socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)
    }

    /// This process gets SIGTERM when its parent exits.
    pub fn terminate_with_parent() -> Result<()> {
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))
    }

    /// This process gets no transparent huge pages from now on, even if the system's setting is `always`.
    pub fn refuse_huge_pages() -> Result<()> {
        rustix::thread::disable_transparent_huge_pages(true)
    }
}

/// Tests compile it on Linux too.
#[cfg(any(test, not(target_os = "linux")))]
mod portable {
    use std::{
        fs::File,
        os::fd::{BorrowedFd, OwnedFd},
        time::Duration,
    };

    use rustix::io::{Errno, Result};

    /// This has no substitute.
    pub fn tie_to_this_process(_: &mut std::process::Command) -> std::io::Result<()> {
        Err(std::io::Error::other("only on Linux can all processes of a command be ended"))
    }

    /// The caller guesses by the times of its reads instead.
    pub fn read_cached(_: &File, _offset: u64, _out: &mut [u8]) -> Result<usize> {
        Err(Errno::NOSYS)
    }

    /// Cold pages are then read one after the other.
    pub fn advise_reading(_: &File, _offset: u64, _bytes: u64) -> Result<()> {
        Ok(())
    }

    /// The system reads ahead as it likes.
    pub fn advise_random_reads(_: &File) -> Result<()> {
        Ok(())
    }

    /// As on a file system without holes, where the engine moves values to shorten the file.
    pub fn punch_hole(_: &File, _offset: u64, _bytes: u64) -> Result<()> {
        Err(Errno::NOSYS)
    }

    /// Only btrfs has the attribute.
    pub fn lacks_no_copy_on_write(_: &File) -> Result<bool> {
        Ok(false)
    }

    /// No file lacks it.
    pub fn set_no_copy_on_write(_: &File) -> Result<()> {
        Err(Errno::NOSYS)
    }

    /// Keep-alive probes and the deadlines of requests remain.
    pub fn limit_unacknowledged(_: BorrowedFd<'_>, _: Duration) -> Result<()> {
        Ok(())
    }

    /// Only a container needs the list, and containers run on Linux.
    pub fn route_socket() -> Result<OwnedFd> {
        Err(Errno::NOSYS)
    }

    /// A parent that exits normally still stops its nodes.
    pub fn terminate_with_parent() -> Result<()> {
        Err(Errno::NOSYS)
    }

    /// The system chooses the size of pages.
    pub fn refuse_huge_pages() -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_substitute_has_the_type_of_its_call() {
        macro_rules! same {
            ($($call:ident),+) => { [$([super::$call, super::portable::$call].len()),+] };
        }
        // An array compiles only if both functions have one signature.
        let pairs = same!(
            read_cached,
            advise_reading,
            advise_random_reads,
            punch_hole,
            lacks_no_copy_on_write,
            set_no_copy_on_write,
            limit_unacknowledged,
            route_socket,
            terminate_with_parent,
            tie_to_this_process,
            refuse_huge_pages
        );
        let calls = include_str!("os.rs").lines().filter(|line| line.starts_with("    pub fn ")).count();
        assert_eq!(pairs.iter().sum::<usize>(), calls);
    }
}
