//! Consistent snapshots that scans share. After each write pause a store has a cooldown, so one snapshot per scan would
//! serve only a few scans.
//!
//! The *host* is the responsive node with the lowest address. As soon as the cooldowns end, it takes one snapshot for
//! all waiting scans, and releases it when all of them have finished. If nodes disagree about the host, they merely
//! compete for pauses. Before cluster version 18, each node hosts its own scans and takes ordinary consistent
//! snapshots.
//!
//! Invariant: a scan gets a snapshot whose pause began after its request reached the host. An earlier one could lack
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

/// Maximum number of scans that can wait for a shared snapshot at one host.
const WAITING_MAX: usize = 1 << 16;
/// Maximum number of shared snapshots for which a host counts readers. If a release is lost, the stores expire the
/// snapshot themselves.
const COUNTED_MAX: usize = 64;
/// The interval between two write pauses, as a multiple of the pause length. A store's cooldown is nine times as long
/// as its pause.
const PAUSES_APART: u32 = 10;
/// Retry delay after a store refuses a pause although it announced no cooldown, as happens when two hosts compete.
const REFUSED_WAIT: Duration = Duration::from_millis(5);

/// A scan that is waiting for the next shared snapshot.
struct Waiter {
    needed: KeyRange,
    reply: oneshot::Sender<Result<SharedCut, String>>,
}

/// A shared snapshot that is in use, with its reader count.
struct Counted {
    id: CutId,
    readers: usize,
    stores: Vec<String>,
}

/// A node's state as the host of shared consistent snapshots.
#[derive(Default)]
pub(super) struct Hosting {
    waiting: Vec<Waiter>,
    /// Whether the task that takes snapshots for the waiting scans is running.
    is_serving: bool,
    /// The shared snapshots that are in use, oldest first.
    counted: VecDeque<Counted>,
}

/// One reader's handle to a shared consistent snapshot, released on drop.
pub(crate) struct Share<E: Env> {
    cuts: CutCoordinator<E>,
    /// The address of the snapshot's host, or `None` for this node.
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
    /// Waits for a shared snapshot that covers `needed` and starts after this call. Failed attempts are not retried
    /// after `deadline`. The wait for the stores' cooldown may exceed the deadline, because otherwise scans would fail
    /// in a healthy cluster with slow disks.
    pub async fn share(&self, needed: &KeyRange, deadline: Instant) -> Result<Share<E>, Error> {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        let mut host = self.choose_host();
        loop {
            let why = match self.ask_host(host.clone(), needed, deadline + self.longest_rest()).await {
                Ok(share) => return Ok(share),
                Err(why) => why,
            };
            self.back_off(&mut backoff, deadline, &why).await?;
            // Alternate between the host and this node. The host may be down, or cut off from a store that this node
            // can reach.
            host = if host.is_some() { None } else { self.choose_host() };
        }
    }

    fn longest_rest(&self) -> Duration {
        self.pause_max * PAUSES_APART
    }

    /// Returns the address of the node that should host shared snapshots, or `None` for this node.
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
        // Use a separate task, so that if the caller is cancelled, the handle is still created and dropped, which
        // releases the snapshot.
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

    /// Creates a consistent snapshot owned by `user` as a copy of the next shared one.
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

    /// Waits for the next shared snapshot that this node hosts, on behalf of one reader. The reader must call
    /// [`Self::release`] afterwards.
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

    /// Releases one reader's reference to a shared snapshot. After the last one, the stores free their views.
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

    /// Takes shared snapshots until no scan is waiting.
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

    /// Announces a shared snapshot, and returns the time until all stores are ready to pause. Without this step, one
    /// store's refusal would waste the pauses of all others.
    async fn announce(&self, id: CutId) -> Duration {
        let (stores, _) = self.present_and_absent();
        let replies = self.step_stores(&stores, id, CutStep::AnnounceShared, self.next_pause()).await;
        let rests = replies.into_iter().filter_map(|reply| match reply {
            Some(CutReply::Rest(rest)) => Some(rest),
            _ => None,
        });
        rests.max().unwrap_or_default()
    }

    /// Attempts one snapshot for the scans that are currently waiting. A scan that is not served keeps waiting if the
    /// next attempt is likely to succeed.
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
        // Count this task as a reader, so that the snapshot is not released before every waiter has received it.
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
