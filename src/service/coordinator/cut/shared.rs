//! Cuts that scans share. The stores rest after each pause, so a cut for each scan would serve only a few of them.
//!
//! The *host* is the first node by address that answers. It takes one cut for all scans that wait, as soon as the
//! stores have rested, and ends it when all of them have released it. Nodes that disagree about the host only compete
//! for pauses. Before cluster version 18 each node is the host of its own scans, and takes ordinary cuts.
//!
//! Invariant: a scan gets a cut whose pause began after its request reached the host. An earlier one could lack
//! acknowledged writes (check T).

use std::{collections::VecDeque, time::Duration};

use tokio::sync::oneshot;

use super::{CutCoordinator, PATIENCE, Pieces, RETRY_MAX, RETRY_MIN, Refused};
use crate::{
    env::{Backoff, Env, within},
    error::Error,
    mutex::lock,
    probe::probe,
    types::{ClusterVersion, Instant, KeyRange},
    wire::{CutId, CutReply, CutStep, Request, Response, SharedCut},
};

/// Scans that wait at one host.
const WAITING_MAX: usize = 1 << 16;
/// Cuts whose readers a host counts. The stores end a cut by themselves if a release is lost.
const COUNTED_MAX: usize = 64;
/// A store rests nine times as long as it has paused, so one pause follows another within this many lengths.
const PAUSES_APART: u32 = 10;
/// The wait after a store has refused a pause that it had announced no rest for, as when two hosts compete.
const REFUSED_WAIT: Duration = Duration::from_millis(5);

/// A scan that waits for the next cut.
struct Waiter {
    needed: KeyRange,
    reply: oneshot::Sender<Result<SharedCut, String>>,
}

/// A cut that is being read.
struct Counted {
    id: CutId,
    readers: usize,
    stores: Vec<String>,
}

/// The state of a node as a host.
#[derive(Default)]
pub(super) struct Hosting {
    waiting: Vec<Waiter>,
    /// Whether a task takes cuts for them.
    is_serving: bool,
    /// The oldest first.
    counted: VecDeque<Counted>,
}

/// One reader's use of a shared cut, until it is dropped.
pub(crate) struct Share<E: Env> {
    cuts: CutCoordinator<E>,
    /// `None` for this node.
    host: Option<String>,
    pub id: CutId,
}

impl<E: Env> Drop for Share<E> {
    fn drop(&mut self) {
        lock(&self.cuts.known).leave(self.id);
        let Some(host) = self.host.take() else { return self.cuts.release(self.id) };
        let (router, request) = (self.cuts.router.clone(), Request::ReleaseCut(self.id));
        let release = async move { drop(router.call_while_responsive(&host, request, PATIENCE).await) };
        self.cuts.router.env().spawn("release a shared cut", release);
    }
}

impl<E: Env> CutCoordinator<E> {
    /// Waits for a cut with the `needed` keys that begins after this call. No failed try is repeated after the
    /// `deadline`. The stores' rest may go beyond it, or on slow disks scans would fail in a healthy cluster.
    pub async fn share(&self, needed: &KeyRange, deadline: Instant) -> Result<Share<E>, Error> {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        let mut host = self.choose_host();
        loop {
            let why = match self.ask_host(host.clone(), needed, deadline + self.longest_rest()).await {
                Ok(share) => return Ok(share),
                Err(why) => why,
            };
            self.back_off(&mut backoff, deadline, &why).await?;
            // The host may be down, or cut off from a store that this node reaches.
            host = if host.is_some() { None } else { self.choose_host() };
        }
    }

    fn longest_rest(&self) -> Duration {
        self.pause_max * PAUSES_APART
    }

    /// The address of the host; `None` for this node.
    fn choose_host(&self) -> Option<String> {
        if !self.router.knows(ClusterVersion::SAFE_DEFAULTS) {
            return None;
        }
        let store = self.router.store();
        let own = self.router.address_book().stores.get(&store).map(|info| info.client_address.clone());
        let first = self.router.store_addresses().into_iter().find(|other| !self.router.is_unresponsive_at(other));
        first.filter(|first| Some(first) != own.as_ref())
    }

    async fn ask_host(&self, host: Option<String>, needed: &KeyRange, deadline: Instant) -> Result<Share<E>, String> {
        let (sender, receiver) = oneshot::channel();
        let (cuts, needed) = (self.clone(), needed.clone());
        // The task outlives a caller that has gone, and then releases the cut by dropping its share.
        self.router.env().spawn("ask for a shared cut", async move {
            let shared = match &host {
                Some(address) => cuts.call_host(address, needed).await,
                None => cuts.host(needed).await,
            };
            let _ = sender.send(shared.map(|SharedCut { id, pieces }| {
                lock(&cuts.known).join(id, pieces, cuts.router.env().now());
                Share { cuts, host, id }
            }));
        });
        let left = deadline.since(self.router.env().now());
        within(self.router.env(), left, receiver).await.and_then(Result::ok).unwrap_or_else(|| Err(still_resting()))
    }

    async fn call_host(&self, address: &str, needed: KeyRange) -> Result<SharedCut, String> {
        let patience = self.router.deadline() + self.longest_rest() + PATIENCE;
        match self.router.call_while_responsive(address, Request::ShareCut(needed), patience).await {
            Ok(Response::SharedCut(shared)) => shared,
            _ => Err(format!("the node at {address}, which takes the snapshots for scans, does not answer")),
        }
    }

    /// Makes a cut of `user` from the next shared one.
    pub(super) async fn copy_shared(
        &self,
        needed: &KeyRange,
        user: &str,
        is_admin: bool,
        deadline: Instant,
    ) -> Result<CutId, String> {
        let share = self.ask_host(self.choose_host(), needed, deadline).await?;
        let cut = CutId::new(self.router.rng().id(), user);
        let (stores, _) = self.present_and_absent();
        let step = CutStep::Copy { shared: share.id, is_admin };
        let replies = self.step_stores(&stores, cut, step, self.router.rpc().patience(PATIENCE)).await;
        let refusal = replies.iter().flatten().find_map(|reply| match reply {
            CutReply::Later(why) => Some(why.clone()),
            _ => None,
        });
        let pieces = Pieces::new(&stores, replies);
        if refusal.is_none() && pieces.cover(needed) {
            lock(&self.known).insert(cut, pieces, self.router.env().now());
            return Ok(cut);
        }
        self.send_step(stores, cut, CutStep::End);
        Err(refusal.unwrap_or_else(|| "a store has lost its part of the snapshot, or does not answer".into()))
    }

    /// Gives one reader the next cut of this node. That reader must call [`Self::release`].
    pub async fn host(&self, needed: KeyRange) -> Result<SharedCut, String> {
        let (reply, receiver) = oneshot::channel();
        let was_serving = {
            let mut hosting = lock(&self.hosting);
            if hosting.waiting.len() >= WAITING_MAX {
                return Err(format!("{WAITING_MAX} scans wait for it"));
            }
            hosting.waiting.push(Waiter { needed, reply });
            std::mem::replace(&mut hosting.is_serving, true)
        };
        if !was_serving {
            self.router.env().spawn("take shared cuts", self.clone().serve());
        }
        let shared = within(self.router.env(), self.router.deadline() + self.longest_rest(), receiver).await;
        shared.and_then(Result::ok).unwrap_or_else(|| Err(still_resting()))
    }

    /// A reader has finished. After the last one the stores give up their views.
    pub fn release(&self, id: CutId) {
        let mut hosting = lock(&self.hosting);
        let Some(place) = hosting.counted.iter().position(|cut| cut.id == id) else { return };
        hosting.counted[place].readers -= 1;
        if hosting.counted[place].readers == 0
            && let Some(Counted { stores, .. }) = hosting.counted.remove(place)
        {
            drop(hosting);
            self.send_step(stores, id, CutStep::End);
        }
    }

    /// Takes cuts until no scan waits.
    async fn serve(self) {
        while self.keep_serving() {
            let id = CutId::new(self.router.rng().id(), "");
            let is_announced = self.router.knows(ClusterVersion::SAFE_DEFAULTS);
            let rest = if is_announced { self.announce(id).await } else { Duration::ZERO };
            if rest.is_zero() {
                self.take_for_waiters(id, is_announced).await;
            } else {
                self.router.env().sleep(rest).await;
            }
        }
    }

    fn keep_serving(&self) -> bool {
        let mut hosting = lock(&self.hosting);
        hosting.waiting.retain(|waiter| !waiter.reply.is_closed());
        hosting.is_serving = !hosting.waiting.is_empty();
        hosting.is_serving
    }

    /// The time until all stores are ready. If one refused the pause, the others would have paused for nothing.
    async fn announce(&self, id: CutId) -> Duration {
        let (stores, _) = self.present_and_absent();
        let replies = self.step_stores(&stores, id, CutStep::AnnounceShared, self.next_pause()).await;
        let rests = replies.into_iter().filter_map(|reply| match reply {
            Some(CutReply::Rest(rest)) => Some(rest),
            _ => None,
        });
        rests.max().unwrap_or_default()
    }

    /// Tries one cut for the scans that wait now. A scan goes on waiting if the next try is likely to succeed.
    async fn take_for_waiters(&self, id: CutId, is_announced: bool) {
        let waiters = std::mem::take(&mut lock(&self.hosting).waiting);
        let step = |length| if is_announced { CutStep::PauseShared(length) } else { CutStep::Pause(length, false) };
        let taken = match self.take(id, step).await {
            Ok(taken) => taken,
            Err(Refused::Later(why)) if !is_announced => return refuse(waiters, &why),
            Err(_) => {
                lock(&self.hosting).waiting.extend(waiters);
                let wait = self.router.rng().jitter(REFUSED_WAIT);
                return self.router.env().sleep(wait).await;
            }
        };
        let (served, unserved): (Vec<_>, Vec<_>) =
            waiters.into_iter().partition(|waiter| taken.pieces.cover(&waiter.needed));
        probe!(Cuts, served.len() > 1, "several scans share a cut");
        if self.adapt_pause(&taken, unserved.is_empty()) {
            lock(&self.hosting).waiting.extend(unserved);
        } else {
            refuse(unserved, &taken.why_incomplete());
        }
        // This task counts as a reader, so that the cut does not end before all have got it.
        self.count_readers(Counted { id, readers: served.len() + 1, stores: taken.stores });
        for Waiter { needed, reply } in served {
            if reply.send(Ok(SharedCut { id, pieces: taken.pieces.within(&needed) })).is_err() {
                self.release(id);
            }
        }
        self.release(id);
    }

    fn count_readers(&self, cut: Counted) {
        let mut hosting = lock(&self.hosting);
        if hosting.counted.len() == COUNTED_MAX {
            hosting.counted.pop_front();
        }
        hosting.counted.push_back(cut);
    }
}

fn refuse(waiters: Vec<Waiter>, why: &str) {
    for waiter in waiters {
        let _ = waiter.reply.send(Err(why.to_owned()));
    }
}

fn still_resting() -> String {
    "a store has just paused for another cut, or is slow".into()
}
