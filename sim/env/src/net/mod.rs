//! The network between simulated machines: byte streams over links, with separate faults for each direction. Nodes run
//! the server's own transport on these streams, and [`envelopes`] injects faults into individual messages above it.
//!
//! Invariants:
//! - A killed node neither sends nor receives anything more. If only its process died, its machine closes the
//!   connections. If the machine lost power, peers notice only through timeouts.
//! - The machine of a node that was never started is up, and refuses connections.
//!
//! Limits of the model: a paused process reads nothing, but its machine keeps receiving until its buffers are full.
//! Cutting a link stops what is sent afterwards, but not what is already in flight.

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
    sync::{Arc, Mutex, Weak},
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
use super::{Clock, Trace, WallClock, lock, recording::NodeState};

/// How a node dies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KillKind {
    /// Its process is killed; its machine stays up and resets the connections.
    Process,
    /// Its machine loses power, and sends nothing.
    Power,
}

/// The network of a world. Clones are cheap and share the same state.
#[derive(Clone)]
pub struct Net(Arc<Shared>);

struct Shared {
    fabric: Mutex<Fabric>,
    time: TimeHandle,
}

impl Net {
    /// Creates a network with healthy links. Must be called inside the runtime, on a node that is never killed, because
    /// the delivery task runs there.
    pub fn new(seed: u64, trace: Trace) -> Self {
        let fabric = Mutex::new(Fabric::new(seed, trace));
        let net = Net(Arc::new(Shared { fabric, time: TimeHandle::current() }));
        madsim::task::spawn(deliver(Arc::downgrade(&net.0)));
        net
    }

    /// Frees all that the network holds. Nothing may use it afterwards.
    pub fn release(&self) {
        let old = std::mem::replace(&mut *lock(&self.0.fabric), Fabric::new(0, Trace::new()));
        drop(old);
    }

    /// Locks the network, and runs `work` with the current time.
    fn with<T>(&self, work: impl FnOnce(&mut Fabric, u64) -> T) -> T {
        let now = self.0.now();
        work(&mut lock(&self.0.fabric), now)
    }

    /// Cuts the link from `from` to `to`. Bytes sent on it wait until it is mended. After [`Self::degrade_envelopes`],
    /// messages between nodes are lost instead.
    pub fn cut(&self, from: usize, to: usize) {
        assert_ne!(from, to, "a node cannot be cut off from itself");
        self.with(|fabric, now| fabric.cut(now, (from, to)));
    }

    /// Restores a link that was cut.
    pub fn mend(&self, from: usize, to: usize) {
        self.with(|fabric, now| fabric.mend(now, (from, to)));
    }

    /// Makes faults on links between nodes drop, delay and duplicate individual envelopes, instead of stalling streams.
    pub fn degrade_envelopes(&self) {
        self.with(|fabric, _| fabric.links.harms_envelopes = true);
    }

    /// Starts keeping copies of envelopes, which [`Self::hold`] and [`Self::deliver_old`] require.
    pub fn keep_old_envelopes(&self) {
        self.with(|fabric, _| fabric.keeps_old_envelopes = true);
    }

    /// Holds back each envelope that reaches `node` with probability `chance`, until [`Self::deliver_old`] delivers it.
    pub fn hold(&self, node: usize, chance: f64) {
        self.with(|fabric, _| {
            fabric.inboxes.values_mut().filter(|inbox| inbox.node == node).for_each(|inbox| inbox.old.hold(chance));
        });
    }

    /// Delivers held envelopes and copies of earlier ones to `node`, each with probability `chance` and regardless of
    /// partitions.
    pub fn deliver_old(&self, node: usize, chance: f64) {
        self.with(|fabric, now| fabric.deliver_old(now, node, chance));
    }

    /// Heals all partitions and DNS faults, drops all held envelopes, and resets every link to the default policy.
    pub fn mend_all(&self) {
        self.with(|fabric, now| {
            fabric.links.cuts.clone().into_keys().for_each(|direction| fabric.mend(now, direction));
            fabric.inboxes.values_mut().for_each(|inbox| inbox.old.stop_holding());
            fabric.names = NameServers::default();
            fabric.links.policies.clear();
        });
    }

    /// Sets the policy for one direction of a link, overriding the default.
    pub fn set_policy(&self, from: usize, to: usize, policy: Policy) {
        self.with(|fabric, _| fabric.links.policies.insert((from, to), policy));
    }

    /// Resets every link to the default policy.
    pub fn reset_policies(&self) {
        self.with(|fabric, _| fabric.links.policies.clear());
    }

    /// Sets the policy for all links that have none of their own.
    pub fn set_default_policy(&self, policy: Policy) {
        self.with(|fabric, _| fabric.links.default_policy = policy);
    }

    /// Limits the total traffic between `node` and other nodes to `rate` bytes per second in each direction. `None`
    /// removes the limit.
    pub fn set_bandwidth(&self, node: usize, rate: Option<NonZeroU64>) {
        self.with(|fabric, _| fabric.limits.set_bandwidth(node, rate));
    }

    /// Adds a delay of `one_way` to every message between `a` and `b`.
    pub fn set_distance(&self, a: usize, b: usize, one_way: Duration) {
        self.with(|fabric, _| fabric.limits.set_distance(a, b, one_way));
    }

    /// Returns how many bytes other nodes have sent to `node` so far.
    pub fn bytes_sent_to(&self, node: usize) -> u64 {
        self.with(|fabric, _| fabric.limits.received(node))
    }

    /// Resets every connection between two nodes, possibly in the middle of a message.
    pub fn reset(&self, a: usize, b: usize) {
        self.with(|fabric, now| fabric.reset_between(now, a, b));
    }

    /// Marks `node` as dead until a new [`matrixkv::env::Platform`] is created for it. Must be called before its tasks
    /// are dropped.
    pub fn kill_node(&self, node: usize, kill_kind: KillKind) {
        self.with(|fabric, now| fabric.kill_node(now, node, kill_kind));
    }

    /// Returns the wall clock of `node`'s machine.
    pub fn wall_clock(&self, node: usize) -> WallClock {
        let mut fabric = lock(&self.0.fabric);
        let mut rng = Rng::new(fabric.seed ^ (node as u64) << 32);
        fabric.host(node).wall_clock.get_or_insert_with(|| WallClock::new(&mut rng)).clone()
    }

    /// Returns the clock of `node`'s current incarnation, or `None` if it was never started.
    pub fn clock(&self, node: usize) -> Option<Clock> {
        self.with(|fabric, _| fabric.host(node).clock.clone())
    }

    /// Returns the network's statistics so far.
    pub fn counters(&self) -> NetCounters {
        self.with(|fabric, _| fabric.counters)
    }

    pub(super) fn trace(&self) -> Trace {
        self.with(|fabric, _| fabric.trace.clone())
    }

    pub(super) fn start_host(&self, node: usize) -> Clock {
        self.with(|fabric, now| fabric.start_host(now, node))
    }

    pub(super) fn rng_for(&self, node: usize) -> Rng {
        self.with(|fabric, _| fabric.rng_for(node))
    }

    /// Sleeps for `duration` with nanosecond precision, using the network's event queue instead of a separate timer.
    async fn delay(&self, duration: Duration) {
        let (waiting, over) = oneshot::channel();
        self.with(|fabric, now| fabric.at(now + duration.as_nanos() as u64, Event::Wake(waiting)));
        // The sender is dropped only when the network is torn down.
        let _ = over.await;
    }
}

impl Fabric {
    fn cut(&mut self, now: u64, direction: (usize, usize)) {
        if !self.links.is_cut(direction) {
            self.links.cuts.insert(direction, now);
            self.trace.note(now, direction.0, "link to node{} is cut", [direction.1 as u64]);
            self.trace.recording(|recording| recording.cuts.push((now, direction, true)));
            let noticed = self.notices_silence(now);
            self.at(noticed, Event::SilentLink { direction, since: now });
        }
    }

    fn mend(&mut self, now: u64, direction: (usize, usize)) {
        if let Some(since) = self.links.cuts.remove(&direction) {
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
                // This may run twice, if the disk has already reported the power failure.
                self.host(node).off = true;
                self.mark_dead(node);
                let noticed = self.notices_silence(now);
                self.at(noticed, Event::SilentHost(node));
            }
        }
    }
}

impl Shared {
    fn now(&self) -> u64 {
        self.time.elapsed().as_nanos() as u64
    }

    /// Runs all events that are due, and sets a timer for the next one.
    fn poll_deliver(&self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let next = {
                let mut fabric = lock(&self.fabric);
                let next = fabric.run_due(self.now());
                fabric.next_wake_up = next.unwrap_or(u64::MAX);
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

/// Runs queued events until the network is dropped. Holds only a weak reference, so as not to keep it alive.
async fn deliver(shared: Weak<Shared>) {
    poll_fn(|cx| shared.upgrade().map_or(Poll::Ready(()), |shared| shared.poll_deliver(cx))).await;
}

#[cfg(test)]
mod tests;
