//! Lets these tests run where 127.0.0.1 is the only loopback address, as on a Mac.
//!
//! A test gives each node a host of its own, with the usual ports. Where those hosts do not exist, [`reachable`] maps
//! their addresses to free ports of 127.0.0.1. A test for which that is not enough begins with `needs_linux!()`.
//! `tests/soak/one-address.sh` finds a test that lacks it. The long tests are only for Linux.

use std::{
    collections::BTreeMap,
    net::{TcpListener, TcpStream},
    ops::Range,
    path::Path,
    process,
    sync::{LazyLock, Mutex},
    thread,
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::skipped::skipped;

/// Skips a test that needs all of 127.0.0.0/8, `/proc`, or Linux's tools and system calls.
macro_rules! needs_linux {
    () => {
        if !crate::machine::is_linux_or_skip() {
            return;
        }
    };
}

static HAS_ALL_HOSTS: LazyLock<bool> =
    LazyLock::new(|| cfg!(target_os = "linux") && TcpListener::bind(format!("{}1:0", network())).is_ok());

/// The condition of `needs_linux!`. If it is false, this says so.
pub fn is_linux_or_skip() -> bool {
    let is_linux = *HAS_ALL_HOSTS && Path::new("/proc/self/status").exists();
    if !is_linux {
        skipped(&format!("{} needs Linux, with /proc and all of 127.0.0.0/8", thread::current().name().unwrap()));
    }
    is_linux
}

/// The start of the hosts of this process, up to their last number.
pub fn network() -> String {
    format!("127.{}.{}.", 64 + (process::id() >> 8) % 64, process::id() % 256)
}

/// The text, with each `HOST:PORT` of [`network`] replaced by an address that this machine has.
pub fn reachable(text: &str) -> String {
    if *HAS_ALL_HOSTS {
        return text.to_owned();
    }
    let network = network();
    let replace = |piece: &str| {
        let word = piece.trim_end_matches(ends_address);
        if word.starts_with(&network) && word.contains(':') {
            format!("127.0.0.1:{}{}", port_for(word), &piece[word.len()..])
        } else {
            piece.to_owned()
        }
    };
    text.split_inclusive(ends_address).map(replace).collect()
}

fn ends_address(character: char) -> bool {
    !matches!(character, '0'..='9' | '.' | ':')
}

/// The port of 127.0.0.1 that stands for this address.
fn port_for(address: &str) -> u16 {
    static PORTS: Mutex<BTreeMap<String, u16>> = Mutex::new(BTreeMap::new());
    *PORTS.lock().unwrap().entry(address.to_owned()).or_insert_with(free_port)
}

/// A port that no other test gets. It lies below the ephemeral ports, so that no outgoing connection takes it while its
/// node is down.
pub fn free_port() -> u16 {
    // Two runs on one machine most likely begin far apart.
    static UNUSED: LazyLock<Mutex<Range<u16>>> =
        LazyLock::new(|| Mutex::new(20_000 + (process::id() % 97) as u16 * 100..32_768));
    // `bind` could leave the port taken, since a process that another thread starts holds the socket until `exec`.
    let is_free = |port: &u16| TcpStream::connect(("127.0.0.1", *port)).is_err();
    UNUSED.lock().unwrap().find(is_free).expect("a port is free")
}

/// A Mac's shell allows 256 open files, and some tests have more connections. The nodes inherit the limit.
pub fn allow_many_files() {
    const OPEN_MAX_OF_MACOS: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(u64::MAX).min(OPEN_MAX_OF_MACOS);
    if limit.current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit }).unwrap();
    }
}
