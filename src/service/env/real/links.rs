//! Network fault injection for chaos tests on real processes: a command can cut or reset connections. A process without
//! a fault hook has no [`Links`], and uses plain TCP.
//!
//! A process can cut only its outbound connections, because only those have an address that identifies the peer. Both
//! sides of a partition therefore receive the command. A cut connection stalls rather than loses data: bytes in flight
//! arrive once the link heals, as they would through TCP retransmission. After [`UNACKNOWLEDGED_MAX`] the connection
//! breaks, just as the kernel would break it for lack of acknowledgements. It breaks in both directions even if only
//! one is cut, since acknowledgements travel in the opposite direction.
//!
//! Invariants:
//! - each command replaces the previous one, and a command with a stale sequence number has no effect
//!   (test `an_old_command_and_one_of_too_many_links_change_nothing`);
//! - a broken stream stays broken (test `a_reset_breaks_what_stands_and_nothing_that_comes_after_it`).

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
pub(super) const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(6);

/// The maximum number of peer addresses for which a process tracks injected faults.
pub const LINKS_MAX: usize = 1000;

/// How long a connection attempt waits for a cut link to heal.
const CONNECT_MAX: Duration = Duration::from_secs(3);

/// How often a connection attempt checks whether its cut link has healed.
const LOOK_EVERY: Duration = Duration::from_millis(20);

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

/// A fault injection command, which specifies the links that a process must cut or reset.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Command {
    /// The sequence number, which must exceed that of every earlier command. Commands may arrive out of order.
    pub number: u64,
    /// The links to cut, keyed by the address (`host:port`) that this process dials. All other links are healed.
    #[serde(default)]
    pub cuts: BTreeMap<String, Cut>,
    /// The addresses whose open connections are reset immediately.
    #[serde(default)]
    pub reset: Vec<String>,
}

/// The injected faults on the outbound connections of a process. Clones are cheap and share the same state.
#[derive(Clone, Debug, Default)]
pub struct Links(Arc<Mutex<All>>);

#[derive(Debug, Default)]
struct All {
    number: u64,
    links: BTreeMap<String, Arc<Link>>,
}

impl All {
    fn link(&mut self, address: &str) -> Arc<Link> {
        self.links.entry(address.to_owned()).or_default().clone()
    }
}

impl Links {
    fn all(&self) -> MutexGuard<'_, All> {
        self.0.lock().expect("no holder panics")
    }

    /// Applies `command`. Fails if its sequence number is stale, or if it would exceed [`LINKS_MAX`].
    pub fn apply(&self, command: &Command) -> Result<(), String> {
        let mut all = self.all();
        if command.number <= all.number {
            return Err(format!("number: {}, must be above {}", command.number, all.number));
        }
        let named = command.cuts.keys().chain(&command.reset).filter(|address| !all.links.contains_key(*address));
        let links = all.links.len() + named.count();
        if links > LINKS_MAX {
            return Err(format!("cuts: {links} links, must be at most {LINKS_MAX}"));
        }
        all.number = command.number;
        for address in command.cuts.keys() {
            all.link(address);
        }
        for (address, link) in &all.links {
            link.set(command.cuts.get(address).copied().unwrap_or_default());
        }
        command.reset.iter().for_each(|address| all.link(address).break_now());
        Ok(())
    }

    /// Breaks the connections of links that have been cut for longer than the kernel would wait for an acknowledgement.
    pub fn give_up(&self) {
        let links: Vec<_> = self.all().links.values().cloned().collect();
        links.iter().for_each(|link| link.give_up());
    }

    /// Waits until the link to `address` is not cut, and returns a handle for a new connection on it. Fails on timeout.
    pub(super) async fn open(&self, address: &str) -> io::Result<Attached> {
        let link = self.all().link(address);
        let began = Instant::now();
        while link.state().cut != Cut::default() {
            if began.elapsed() >= CONNECT_MAX {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the link is cut"));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Ok(Attached::new(link))
    }
}

/// The fault state shared by all connections from this process to one address.
#[derive(Debug, Default)]
struct Link(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    cut: Cut,
    /// When the link was cut, or `None` while it is intact.
    since: Option<Instant>,
    /// How many times the link has been reset. A stream is broken once this differs from the value at its creation.
    breaks: u64,
    /// The wakers of streams that wait for the link's state to change, by stream number and direction.
    waiting: BTreeMap<(u64, Way), Waker>,
}

impl Link {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder panics")
    }

    fn set(&self, cut: Cut) {
        let mut state = self.state();
        if state.cut == cut {
            return;
        }
        let is_cut = cut != Cut::default();
        state.since = is_cut.then(|| state.since.unwrap_or_else(Instant::now));
        state.cut = cut;
        state.wake();
    }

    fn break_now(&self) {
        let mut state = self.state();
        state.breaks += 1;
        state.wake();
    }

    fn give_up(&self) {
        let since = self.state().since;
        if since.is_some_and(|since| since.elapsed() >= UNACKNOWLEDGED_MAX) {
            self.break_now();
        }
    }
}

impl State {
    fn wake(&mut self) {
        std::mem::take(&mut self.waiting).into_values().for_each(Waker::wake);
    }
}

/// The direction of a transfer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Way {
    Out,
    In,
}

/// A stream's handle to its link, through which it observes cuts and resets.
#[derive(Debug)]
pub(super) struct Attached {
    link: Arc<Link>,
    number: u64,
    breaks: u64,
}

impl Attached {
    fn new(link: Arc<Link>) -> Self {
        static STREAMS: AtomicU64 = AtomicU64::new(0);
        let breaks = link.state().breaks;
        Self { link, number: STREAMS.fetch_add(1, Ordering::Relaxed), breaks }
    }

    /// Returns ready if data may flow in the direction `way`, and an error if the link was reset. The waker is
    /// registered even when ready, so that a task that then blocks on its socket is also woken when the link changes.
    pub(super) fn pass(&self, context: &Context<'_>, way: Way) -> Poll<io::Result<()>> {
        let mut state = self.link.state();
        if state.breaks != self.breaks {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, "the link broke")));
        }
        state.waiting.insert((self.number, way), context.waker().clone());
        let is_cut = match way {
            Way::Out => state.cut.out,
            Way::In => state.cut.inward,
        };
        if is_cut { Poll::Pending } else { Poll::Ready(Ok(())) }
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        let mut state = self.link.state();
        [Way::Out, Way::In].iter().for_each(|way| drop(state.waiting.remove(&(self.number, *way))));
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        time::timeout,
    };

    use super::*;
    use crate::env::{
        Env as _, Listener as _,
        real::{RealEnv, RealStream},
    };

    const SOON: Duration = Duration::from_secs(5);

    /// Long enough for bytes to arrive over loopback, unless they are blocked.
    const A_WHILE: Duration = Duration::from_millis(200);

    /// Opens a loopback connection. Returns the listen address, the dialling end and the accepting end.
    async fn pair(env: &RealEnv) -> (String, RealStream, RealStream) {
        let mut listener = env.listen("127.0.0.1:0").await.unwrap();
        let address = listener.local_address().unwrap();
        let (dialled, accepted) = tokio::join!(env.connect(&address), listener.accept());
        (address, dialled.unwrap(), accepted.unwrap().0)
    }

    fn command(number: u64, address: &str, cut: Cut) -> Command {
        Command { number, cuts: BTreeMap::from([(address.to_owned(), cut)]), reset: Vec::new() }
    }

    async fn hears(stream: &mut RealStream) -> bool {
        let mut byte = [0];
        timeout(A_WHILE, stream.read_exact(&mut byte)).await.is_ok_and(|read| read.is_ok())
    }

    #[tokio::test]
    async fn each_direction_stands_still_by_itself_and_goes_on_when_it_is_mended() {
        let links = Links::default();
        let env = RealEnv::connected(Some(links.clone()), None);
        let (address, mut dialled, mut accepted) = pair(&env).await;
        links.apply(&command(1, &address, Cut { out: true, inward: false })).unwrap();
        timeout(A_WHILE, dialled.write_all(b"a")).await.expect_err("what is sent stands still");
        accepted.write_all(b"b").await.unwrap();
        assert!(hears(&mut dialled).await, "the other direction is whole");
        links.apply(&command(2, &address, Cut { out: false, inward: true })).unwrap();
        dialled.write_all(b"c").await.unwrap();
        assert!(hears(&mut accepted).await, "what was sent arrives again");
        accepted.write_all(b"d").await.unwrap();
        assert!(!hears(&mut dialled).await, "what comes in stands still");
        let mended = Command { number: 3, ..Command::default() };
        let (heard, ()) = tokio::join!(hears(&mut dialled), async { links.apply(&mended).unwrap() });
        assert!(heard, "a reader that waits is woken when the link is mended");
    }

    #[tokio::test]
    async fn a_reset_breaks_what_stands_and_nothing_that_comes_after_it() {
        let links = Links::default();
        let env = RealEnv::connected(Some(links.clone()), None);
        let (address, mut dialled, mut accepted) = pair(&env).await;
        let reset = Command { number: 1, reset: vec![address], ..Command::default() };
        let (mut byte, mut end) = ([0], [0]);
        let (read, ()) = tokio::join!(dialled.read(&mut byte), async { links.apply(&reset).unwrap() });
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionReset, "a reader that waits is woken");
        drop(dialled);
        assert_eq!(timeout(SOON, accepted.read(&mut end)).await.unwrap().unwrap_or(0), 0, "the other end is told");
        let (_, mut dialled, mut accepted) = pair(&env).await;
        dialled.write_all(b"a").await.unwrap();
        assert!(hears(&mut accepted).await);
    }

    #[tokio::test]
    async fn a_cut_link_takes_no_connection_and_a_long_cut_breaks_old_ones() {
        let links = Links::default();
        let env = RealEnv::connected(Some(links.clone()), None);
        let (address, mut dialled, _accepted) = pair(&env).await;
        links.apply(&command(1, &address, Cut { out: true, inward: false })).unwrap();
        let error = env.connect(&address).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}");
        links.give_up();
        timeout(A_WHILE, dialled.write_all(b"a")).await.expect_err("it was not cut for so long");
        links.all().link(&address).state().since = Instant::now().checked_sub(UNACKNOWLEDGED_MAX);
        links.give_up();
        let error = timeout(SOON, dialled.write_all(b"a")).await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }

    #[test]
    fn an_old_command_and_one_of_too_many_links_change_nothing() {
        let links = Links::default();
        let cut = Cut { out: true, inward: true };
        links.apply(&command(5, "a:1", cut)).unwrap();
        assert_eq!(
            links.apply(&Command { number: 5, ..Command::default() }).unwrap_err(),
            "number: 5, must be above 5"
        );
        let cuts = (0..LINKS_MAX).map(|port| (format!("b:{port}"), cut)).collect();
        let reported = links.apply(&Command { number: 6, cuts, reset: Vec::new() }).unwrap_err();
        assert_eq!(reported, "cuts: 1001 links, must be at most 1000");
        assert_eq!(links.all().link("a:1").state().cut, cut, "it is still cut");
    }
}
