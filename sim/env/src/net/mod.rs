//! The network between simulated machines: byte streams, over links whose faults are set one direction at a time. Nodes
//! run the server's own network code on them, and [`envelopes`] harms single messages behind that code.
//!
//! Invariants:
//! - a node that is killed sends nothing more, and nothing is delivered to it; peers of a dead process are notified by
//!   its machine, and peers of a machine without power notice only its silence;
//! - the machine of a node that was never started is up, and refuses.
//!
//! Limits of the model: a paused process takes nothing, but its machine still does, until its buffers are full. A cut
//! stops what is sent after it, not what is under way.

mod address;
mod connection;
mod envelopes;
mod fabric;
mod inbox;
mod limits;
mod names;
mod old;
mod pipe;
mod policy;
mod stream;

use std::{
    future::poll_fn,
    num::NonZeroU64,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, Weak},
    task::{Context, Poll},
    time::Duration,
};

use madsim::time::{Instant, TimeHandle, sleep};
use matrixkv::types::Rng;
use tokio::sync::oneshot;

pub(crate) use address::FIRST_CLIENT;
pub use fabric::NetCounters;
pub use names::NameTrouble;
pub use policy::Policy;
pub use stream::{SimListener, SimStream};

use self::{
    fabric::{Event, Fabric},
    names::NameServers,
};
use super::{Clock, Trace, WallClock, recording::NodeState};

/// How a node dies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KillKind {
    /// Its process is killed; its machine stays up and resets the connections.
    Process,
    /// Its machine loses power, and sends nothing.
    Power,
}

/// The network of a world. Cheap to clone; all clones are one.
#[derive(Clone)]
pub struct Net(Arc<Shared>);

struct Shared {
    fabric: Mutex<Fabric>,
    time: TimeHandle,
}

impl Net {
    /// A network of good links. To be called inside the runtime, on a node that is never killed: the task that delivers
    /// runs there.
    pub fn new(seed: u64, trace: Trace) -> Self {
        let fabric = Mutex::new(Fabric::new(seed, trace));
        let net = Net(Arc::new(Shared { fabric, time: TimeHandle::current() }));
        madsim::task::spawn(deliver(Arc::downgrade(&net.0)));
        net
    }

    /// Frees all that the network holds. Nothing may use it afterwards.
    pub fn release(&self) {
        let old = std::mem::replace(&mut *self.0.fabric(), Fabric::new(0, Trace::new()));
        drop(old);
    }

    /// Does `work` on the network at this moment.
    fn with<T>(&self, work: impl FnOnce(&mut Fabric, u64) -> T) -> T {
        let now = self.0.now();
        work(&mut self.0.fabric(), now)
    }

    /// Bytes from `from` to `to` wait from now on. After [`Self::harm_envelopes`] those between nodes are lost instead.
    pub fn cut(&self, from: usize, to: usize) {
        assert_ne!(from, to, "a node cannot be cut off from itself");
        self.with(|fabric, now| fabric.cut(now, (from, to)));
    }

    /// Ends a cut.
    pub fn mend(&self, from: usize, to: usize) {
        self.with(|fabric, now| fabric.mend(now, (from, to)));
    }

    /// The faults of links between nodes lose, delay and repeat single envelopes, instead of holding up their streams.
    pub fn harm_envelopes(&self) {
        self.with(|fabric, _| fabric.links.harm_envelopes());
    }

    /// Keeps copies of envelopes from now on. [`Self::hold`] and [`Self::deliver_old`] need that.
    pub fn keep_old_envelopes(&self) {
        self.with(|fabric, _| fabric.keeps_old_envelopes = true);
    }

    /// From now on each envelope that reaches `node` is held back with this chance, until [`Self::deliver_old`].
    pub fn hold(&self, node: usize, chance: f64) {
        self.with(|fabric, _| {
            fabric.inboxes.values_mut().filter(|inbox| inbox.node == node).for_each(|inbox| inbox.old.hold(chance));
        });
    }

    /// Delivers to `node`, each with this chance and whatever is cut, the envelopes that were held back, and copies of
    /// some that it got before.
    pub fn deliver_old(&self, node: usize, chance: f64) {
        self.with(|fabric, now| fabric.deliver_old(now, node, chance));
    }

    /// Ends all cuts and troubles of names, loses the envelopes that are held back, and gives every link the default
    /// policy.
    pub fn mend_all(&self) {
        self.with(|fabric, now| {
            fabric.links.all_cuts().into_iter().for_each(|direction| fabric.mend(now, direction));
            fabric.inboxes.values_mut().for_each(|inbox| inbox.old.stop_holding());
            fabric.names = NameServers::default();
            fabric.links.reset_policies();
        });
    }

    /// How good one direction is from now on, whatever the default.
    pub fn set_policy(&self, from: usize, to: usize, policy: Policy) {
        self.with(|fabric, _| fabric.links.set_policy((from, to), policy));
    }

    /// Forgets how good single directions are: the default holds for all.
    pub fn reset_policies(&self) {
        self.with(|fabric, _| fabric.links.reset_policies());
    }

    /// How good all others are.
    pub fn set_default_policy(&self, policy: Policy) {
        self.with(|fabric, _| fabric.links.set_default_policy(policy));
    }

    /// The bytes a second that `node` can send to all other nodes together, and receive; `None` is any number.
    pub fn set_bandwidth(&self, node: usize, rate: Option<NonZeroU64>) {
        self.with(|fabric, _| fabric.limits.set_bandwidth(node, rate));
    }

    /// Each message between two nodes takes so much longer.
    pub fn set_distance(&self, a: usize, b: usize, one_way: Duration) {
        self.with(|fabric, _| fabric.limits.set_distance(a, b, one_way));
    }

    /// The bytes that other nodes have sent to `node` so far.
    pub fn bytes_sent_to(&self, node: usize) -> u64 {
        self.with(|fabric, _| fabric.limits.received(node))
    }

    /// Breaks every connection between two nodes, in the midst of what is under way.
    pub fn reset(&self, a: usize, b: usize) {
        self.with(|fabric, now| fabric.reset_between(now, a, b));
    }

    /// `node` is dead from now on, until a [`matrixkv::env::Platform`] is made for it. To be called before its tasks
    /// are dropped.
    pub fn kill_node(&self, node: usize, kill_kind: KillKind) {
        self.with(|fabric, now| fabric.kill_node(now, node, kill_kind));
    }

    /// The wall clock of `node`'s machine.
    pub fn wall_clock(&self, node: usize) -> WallClock {
        let mut rng = matrixkv::types::Rng::new(self.seed() ^ (node as u64) << 32);
        self.with(|fabric, _| fabric.host(node).wall_clock.get_or_insert_with(|| WallClock::new(&mut rng)).clone())
    }

    /// The clock of `node`'s current incarnation; `None` if it was never started.
    pub fn clock(&self, node: usize) -> Option<Clock> {
        self.with(|fabric, _| fabric.host(node).clock.clone())
    }

    /// The numbers so far.
    pub fn counters(&self) -> NetCounters {
        self.with(|fabric, _| fabric.counters)
    }

    pub(super) fn seed(&self) -> u64 {
        self.with(|fabric, _| fabric.seed)
    }

    pub(super) fn start_host(&self, node: usize) -> Clock {
        self.with(|fabric, now| fabric.start_host(now, node))
    }

    pub(super) fn rng_for(&self, node: usize) -> Rng {
        self.with(|fabric, _| fabric.rng_for(node))
    }

    /// Resolves after `duration`, to the nanosecond, without a timer of its own.
    async fn delay(&self, duration: Duration) {
        let (waiting, over) = oneshot::channel();
        self.with(|fabric, now| fabric.at(now + duration.as_nanos() as u64, Event::Wake(waiting)));
        // Only the end of the world takes the other half away.
        let _ = over.await;
    }
}

impl Fabric {
    fn cut(&mut self, now: u64, direction: (usize, usize)) {
        if self.links.cut(direction, now) {
            self.trace.note(now, direction.0, "link to node{} is cut", [direction.1 as u64]);
            self.trace.recording(|recording| recording.cuts.push((now, direction, true)));
            let noticed = self.notices_silence(now);
            self.at(noticed, Event::SilentLink { direction, since: now });
        }
    }

    fn mend(&mut self, now: u64, direction: (usize, usize)) {
        if let Some(since) = self.links.mend(direction) {
            self.trace.note(now, direction.0, "link to node{} is mended", [direction.1 as u64]);
            self.trace.recording(|recording| recording.cuts.push((now, direction, false)));
            self.unpark(now, direction, Duration::from_nanos(now - since));
        }
    }

    fn kill_node(&mut self, now: u64, node: usize, kill_kind: KillKind) {
        self.trace.record(now, node, "dies by", format!("{kill_kind:?}"));
        self.trace.recording(|recording| recording.states.push((now, node, NodeState::Down)));
        self.sockets.retain(|(at, _), _| *at != node);
        self.inboxes.retain(|_, inbox| inbox.node != node);
        match kill_kind {
            KillKind::Process => self.close_all(now, node),
            KillKind::Power => {
                // A second time, if its disk has reported it already.
                self.host(node).off = true;
                self.let_die(node);
                let noticed = self.notices_silence(now);
                self.at(noticed, Event::SilentHost(node));
            }
        }
    }
}

impl Shared {
    fn fabric(&self) -> MutexGuard<'_, Fabric> {
        self.fabric.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn now(&self) -> u64 {
        self.time.elapsed().as_nanos() as u64
    }

    /// Does what is due, and asks to be polled again when the next is.
    fn poll_deliver(&self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let next = {
                let mut fabric = self.fabric();
                let next = fabric.run_due(self.now());
                fabric.next_look = next.unwrap_or(u64::MAX);
                fabric.waker = Some(cx.waker().clone());
                next
            };
            let Some(next) = next else { return Poll::Pending };
            let mut timer = pin!(sleep(Duration::ZERO));
            timer.as_mut().reset(Instant::now() + Duration::from_nanos(next.saturating_sub(self.now())));
            if timer.poll(cx).is_pending() {
                return Poll::Pending;
            }
        }
    }
}

/// Empties the queue for ever. It does not keep the network alive.
async fn deliver(shared: Weak<Shared>) {
    poll_fn(|cx| shared.upgrade().map_or(Poll::Ready(()), |shared| shared.poll_deliver(cx))).await;
}

#[cfg(test)]
mod tests;
