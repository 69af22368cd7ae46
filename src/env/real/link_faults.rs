//! Network fault injection for chaos tests on real processes: a command can cut (block) or reset connections. A process
//! without a fault hook has no [`LinkFaults`], and uses plain TCP.
//!
//! A process can cut only its outbound connections, because only those have an address that identifies the peer. Both
//! sides of a partition therefore receive the command. A cut connection stalls rather than loses data: bytes in flight
//! arrive once the link heals, as they would through TCP retransmission. After [`ACK_TIMEOUT`] the connection
//! breaks, just as the kernel would break it for lack of acknowledgements. It breaks in both directions even if only
//! one is cut, since acknowledgements travel in the opposite direction.
//!
//! Invariants:
//! - each command replaces the previous one, and a command with a stale sequence number has no effect
//!   (test `stale_or_oversized_commands_are_rejected`);
//! - a broken stream stays broken (test `reset_breaks_only_existing_connections`).

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

/// How long sent bytes may stay unacknowledged, or unread by the peer, before the connection is closed.
pub(super) const ACK_TIMEOUT: Duration = Duration::from_secs(6);

/// The maximum number of peer addresses for which a process tracks injected faults.
pub const LINKS_MAX: usize = 1000;

/// How long a connection attempt waits for an injected network partition to heal.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a connection attempt checks whether an injected network partition has healed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The directions in which traffic on a link is blocked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cut {
    /// Whether data sent by this process are blocked.
    #[serde(default)]
    pub out: bool,
    /// Whether data sent to this process are blocked.
    #[serde(default, rename = "in")]
    pub inward: bool,
}

/// A fault injection command, which specifies the links that a process must block or reset.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Command {
    /// The sequence number, which must exceed that of every earlier command. Commands may arrive out of order.
    pub number: u64,
    /// The links to block, keyed by the address (`host:port`) that this process dials. All other links are healed.
    #[serde(default)]
    pub cuts: BTreeMap<String, Cut>,
    /// The addresses whose open connections are reset immediately.
    #[serde(default)]
    pub reset: Vec<String>,
}

/// The injected faults on the outbound connections of a process. Clones are cheap and share the same state.
#[derive(Clone, Debug, Default)]
pub struct LinkFaults(Arc<Mutex<LinkTable>>);

#[derive(Debug, Default)]
struct LinkTable {
    last_command: u64,
    links: BTreeMap<String, Arc<Link>>,
}

impl LinkTable {
    fn link(&mut self, address: &str) -> Arc<Link> {
        self.links.entry(address.to_owned()).or_default().clone()
    }
}

impl LinkFaults {
    fn table(&self) -> MutexGuard<'_, LinkTable> {
        self.0.lock().expect("lock poisoned")
    }

    /// Applies `command`. Fails if its sequence number is stale, or if it would exceed [`LINKS_MAX`].
    pub fn apply(&self, command: &Command) -> Result<(), String> {
        let mut table = self.table();
        if command.number <= table.last_command {
            return Err(format!("number: {}, must be above {}", command.number, table.last_command));
        }
        let new_addresses = command.cuts.keys().chain(&command.reset).filter(|address| !table.links.contains_key(*address));
        let links = table.links.len() + new_addresses.count();
        if links > LINKS_MAX {
            return Err(format!("cuts: {links} links, must be at most {LINKS_MAX}"));
        }
        table.last_command = command.number;
        for address in command.cuts.keys() {
            table.link(address);
        }
        for (address, link) in &table.links {
            link.set(command.cuts.get(address).copied().unwrap_or_default());
        }
        command.reset.iter().for_each(|address| table.link(address).reset());
        Ok(())
    }

    /// Breaks the connections of links that fault injection has blocked for longer than the kernel would wait for an
    /// acknowledgement.
    pub fn break_if_timed_out(&self) {
        let links: Vec<_> = self.table().links.values().cloned().collect();
        links.iter().for_each(|link| link.break_if_timed_out());
    }

    /// Waits until the link to `address` is not blocked by fault injection, and returns a handle for a new connection
    /// on it. Fails on timeout.
    pub(super) async fn open(&self, address: &str) -> io::Result<LinkHandle> {
        let link = self.table().link(address);
        let began = Instant::now();
        while link.state().cut != Cut::default() {
            if began.elapsed() >= CONNECT_TIMEOUT {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the link is cut"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(LinkHandle::new(link))
    }
}

/// The fault state shared by all connections from this process to one address.
#[derive(Debug, Default)]
struct Link(Mutex<LinkState>);

#[derive(Debug, Default)]
struct LinkState {
    cut: Cut,
    /// When fault injection began to block the link, or `None` while it is intact.
    cut_since: Option<Instant>,
    /// How many times the link has been reset. A stream is broken once this differs from the value at its creation.
    reset_count: u64,
    /// The wakers of streams that wait for the link's state to change, by stream number and direction.
    waiting: BTreeMap<(u64, Direction), Waker>,
}

impl Link {
    fn state(&self) -> MutexGuard<'_, LinkState> {
        self.0.lock().expect("lock poisoned")
    }

    fn set(&self, cut: Cut) {
        let mut state = self.state();
        if state.cut == cut {
            return;
        }
        let is_cut = cut != Cut::default();
        state.cut_since = is_cut.then(|| state.cut_since.unwrap_or_else(Instant::now));
        state.cut = cut;
        state.wake();
    }

    fn reset(&self) {
        let mut state = self.state();
        state.reset_count += 1;
        state.wake();
    }

    fn break_if_timed_out(&self) {
        let since = self.state().cut_since;
        if since.is_some_and(|since| since.elapsed() >= ACK_TIMEOUT) {
            self.reset();
        }
    }
}

impl LinkState {
    fn wake(&mut self) {
        std::mem::take(&mut self.waiting).into_values().for_each(Waker::wake);
    }
}

/// The direction of a transfer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Direction {
    Out,
    In,
}

/// A stream's handle to its link, through which it observes injected partitions and connection resets.
#[derive(Debug)]
pub(super) struct LinkHandle {
    link: Arc<Link>,
    number: u64,
    reset_count: u64,
}

impl LinkHandle {
    fn new(link: Arc<Link>) -> Self {
        static STREAMS: AtomicU64 = AtomicU64::new(0);
        let reset_count = link.state().reset_count;
        Self { link, number: STREAMS.fetch_add(1, Ordering::Relaxed), reset_count }
    }

    /// Returns ready if data may flow in the direction `direction`, and an error if the link was reset. The waker is
    /// registered even when ready, so that a task that then blocks on its socket is also woken when the link changes.
    pub(super) fn poll_unblocked(&self, context: &Context<'_>, direction: Direction) -> Poll<io::Result<()>> {
        let mut state = self.link.state();
        if state.reset_count != self.reset_count {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, "the link broke")));
        }
        state.waiting.insert((self.number, direction), context.waker().clone());
        let is_cut = match direction {
            Direction::Out => state.cut.out,
            Direction::In => state.cut.inward,
        };
        if is_cut { Poll::Pending } else { Poll::Ready(Ok(())) }
    }
}

impl Drop for LinkHandle {
    fn drop(&mut self) {
        let mut state = self.link.state();
        [Direction::Out, Direction::In].iter().for_each(|direction| drop(state.waiting.remove(&(self.number, *direction))));
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        time::timeout,
    };

    use super::*;
    use crate::{
        ByteStream, Listener as _, Platform, PortKind,
        real::{RealEnv, RealListener},
    };

    const TIMEOUT: Duration = Duration::from_secs(5);

    /// Long enough for bytes to arrive over loopback, unless they are blocked.
    const DELIVERY_WAIT: Duration = Duration::from_millis(200);

    /// Opens a loopback connection. Returns the listen address, the dialling end and the accepting end.
    async fn pair(env: &Platform) -> (String, Box<dyn ByteStream>, Box<dyn ByteStream>) {
        let mut listener = RealListener::bind("127.0.0.1:0", PortKind::Http, None, None).await.unwrap();
        let address = listener.local_address().unwrap();
        let (dialled, accepted) = tokio::join!(env.connect(&address), listener.accept());
        (address, dialled.unwrap(), accepted.unwrap().0)
    }

    fn command(number: u64, address: &str, cut: Cut) -> Command {
        Command { number, cuts: BTreeMap::from([(address.to_owned(), cut)]), reset: Vec::new() }
    }

    async fn receives_byte(stream: &mut Box<dyn ByteStream>) -> bool {
        let mut byte = [0];
        timeout(DELIVERY_WAIT, stream.read_exact(&mut byte)).await.is_ok_and(|read| read.is_ok())
    }

    #[tokio::test]
    async fn each_direction_stalls_independently_and_resumes_when_healed() {
        let links = LinkFaults::default();
        let env = RealEnv::connected(Some(links.clone()), None).into_platform();
        let (address, mut dialled, mut accepted) = pair(&env).await;
        links.apply(&command(1, &address, Cut { out: true, inward: false })).unwrap();
        timeout(DELIVERY_WAIT, dialled.write_all(b"a")).await.expect_err("outbound data must be blocked");
        accepted.write_all(b"b").await.unwrap();
        assert!(receives_byte(&mut dialled).await, "inbound data must still arrive");
        links.apply(&command(2, &address, Cut { out: false, inward: true })).unwrap();
        dialled.write_all(b"c").await.unwrap();
        assert!(receives_byte(&mut accepted).await, "outbound data must arrive after healing");
        accepted.write_all(b"d").await.unwrap();
        assert!(!receives_byte(&mut dialled).await, "inbound data must be blocked");
        let heal = Command { number: 3, ..Command::default() };
        let (has_received, ()) = tokio::join!(receives_byte(&mut dialled), async { links.apply(&heal).unwrap() });
        assert!(has_received, "a reader that waits is woken when the link heals");
    }

    #[tokio::test]
    async fn reset_breaks_only_existing_connections() {
        let links = LinkFaults::default();
        let env = RealEnv::connected(Some(links.clone()), None).into_platform();
        let (address, mut dialled, mut accepted) = pair(&env).await;
        let reset = Command { number: 1, reset: vec![address], ..Command::default() };
        let mut byte = [0];
        let mut end = [0];
        let (read, ()) = tokio::join!(dialled.read(&mut byte), async { links.apply(&reset).unwrap() });
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionReset, "a reader that waits is woken");
        drop(dialled);
        assert_eq!(timeout(TIMEOUT, accepted.read(&mut end)).await.unwrap().unwrap_or(0), 0, "the peer must see the connection close");
        let (_, mut dialled, mut accepted) = pair(&env).await;
        dialled.write_all(b"a").await.unwrap();
        assert!(receives_byte(&mut accepted).await);
    }

    #[tokio::test]
    async fn cut_link_blocks_new_connections_and_times_out_old_ones() {
        let links = LinkFaults::default();
        let env = RealEnv::connected(Some(links.clone()), None).into_platform();
        let (address, mut dialled, _accepted) = pair(&env).await;
        links.apply(&command(1, &address, Cut { out: true, inward: false })).unwrap();
        let error = env.connect(&address).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}");
        links.break_if_timed_out();
        timeout(DELIVERY_WAIT, dialled.write_all(b"a")).await.expect_err("the connection must stall, not break, before the timeout");
        links.table().link(&address).state().cut_since = Instant::now().checked_sub(ACK_TIMEOUT);
        links.break_if_timed_out();
        let error = timeout(TIMEOUT, dialled.write_all(b"a")).await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }

    #[test]
    fn stale_or_oversized_commands_are_rejected() {
        let links = LinkFaults::default();
        let cut = Cut { out: true, inward: true };
        links.apply(&command(5, "a:1", cut)).unwrap();
        assert_eq!(
            links.apply(&Command { number: 5, ..Command::default() }).unwrap_err(),
            "number: 5, must be above 5"
        );
        let cuts = (0..LINKS_MAX).map(|port| (format!("b:{port}"), cut)).collect();
        let reported = links.apply(&Command { number: 6, cuts, reset: Vec::new() }).unwrap_err();
        assert_eq!(reported, "cuts: 1001 links, must be at most 1000");
        assert_eq!(links.table().link("a:1").state().cut, cut, "it is still cut");
    }
}
