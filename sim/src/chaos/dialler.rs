//! Finds the node that has opened a connection to a proxy. All nodes dial from 127.0.0.1, so only the operating system
//! can tell them apart: Linux through `/proc`, and other systems through `lsof`.

#![allow(clippy::disallowed_methods, reason = "real processes at the edge")]

use std::{fs, path::Path, process::Command};

/// How many times to search for a socket. Linux may omit one from its list while other sockets open and close.
const ATTEMPTS: usize = 3;

/// Returns the node that owns the connection from `port` to `to`, given the process group of each node. This function
/// blocks.
pub fn find(groups: &[Option<i32>], port: u16, to: u16) -> Option<usize> {
    let node_of = |group| groups.iter().position(|one| *one == Some(group));
    if !Path::new("/proc/net/tcp").exists() {
        return node_of(group_by_lsof(port, to)?);
    }
    let socket = format!("socket:[{}]", (0..ATTEMPTS).find_map(|_| inode(port, to))?);
    fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let node = node_of(group_of(pid)?)?;
        let mut files = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let has_it = files.any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == &*socket));
        has_it.then_some(node)
    })
}

/// Returns the process group that owns the connection from `port` to `to`, on a system such as macOS. `lsof` prints
/// `gGROUP` for each process, and then `nHOST:PORT->HOST:PORT` for each of its sockets.
fn group_by_lsof(port: u16, to: u16) -> Option<i32> {
    let output = Command::new("lsof").args(["-nP", "-Fgn", &format!("-iTCP:{port}")]).output().ok()?;
    let mut group = None;
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let Some(number) = line.strip_prefix('g') {
            group = number.parse().ok();
        } else if line.contains(&format!(":{port}->")) && line.ends_with(&format!(":{to}")) {
            return group;
        }
    }
    None
}

/// Returns the inode of the socket connected from `port` to `to`. Linux lists sockets with the columns
/// `sl local_address rem_address st tx_queue:rx_queue tr:tm->when retrnsmt uid timeout inode`.
fn inode(port: u16, to: u16) -> Option<u64> {
    let has_port = |address: &str, port: u16| address.ends_with(&format!(":{port:04X}"));
    ["/proc/net/tcp", "/proc/net/tcp6"].iter().find_map(|path| {
        let list = fs::read_to_string(path).ok()?;
        list.lines().find_map(|line| {
            let columns: Vec<_> = line.split_whitespace().collect();
            let [_, local, remote, _, _, _, _, _, _, inode, ..] = columns[..] else { return None };
            (has_port(local, port) && has_port(remote, to)).then(|| inode.parse().ok())?
        })
    })
}

/// Returns the process group of `pid`. Parses from the last closing parenthesis, because the process name before it may
/// contain any character.
fn group_of(pid: i32) -> Option<i32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.split(' ').nth(2)?.parse().ok()
}
