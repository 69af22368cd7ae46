//! Programs compete for one lock. Fencing tokens must increase, two programs may hold the lock at once only if a fast
//! clock expired it, and no write under an older token may succeed after a newer grant. `unlock` must return
//! whether the lock was still held.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::future::{join, join_all};
use matrixkv::{
    client::{Client, Lock, Step, Txn},
    env::{Platform, within},
};

use super::has_lost_writes;
use crate::{
    check::{Invariant, model::FastClocks},
    client::{BACK_OFF, fast_clocks},
    cluster::Cluster,
    knobs::{pick, seeded_rng},
    plan::Plan,
    world::World,
};

const KEY: &str = "mutex/lock";
const PROGRAMS: usize = 3;
const TTLS: [Duration; 2] = [Duration::from_millis(900), Duration::from_secs(3)];
const RETRIES: Duration = Duration::from_secs(5);

/// The state that the programs share.
struct Contest {
    world: World,
    clocks: FastClocks,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The highest token granted so far.
    newest: u64,
    /// The locks not yet released, by token, each with the time at which it was requested.
    open: BTreeMap<u64, (Arc<Lock>, Duration)>,
}

/// Runs the competing programs until the end of `plan`.
pub async fn compete(world: World, plan: Plan) {
    let contest = Contest { world: world.clone(), clocks: fast_clocks(&plan), state: Mutex::default() };
    let all = join(join_all((0..PROGRAMS).map(|number| contest.program(number))), contest.observe());
    within(&world.watcher_env(), plan.end_at.saturating_sub(world.now()), all).await;
}

impl Contest {
    /// Returns the client of program `number`. The first program knows all nodes. Each other one knows a single node,
    /// so it is cut off when that node is.
    fn client(&self, number: usize) -> Client<Platform> {
        let nodes = 0..self.world.knobs().nodes;
        let known = nodes.filter(|node| number == 0 || *node == number % self.world.knobs().nodes);
        Client::with_env(self.world.watcher_env(), known.map(|node| self.world.client_address(node)))
            .with_retries(RETRIES)
    }

    async fn program(&self, number: usize) {
        let (world, client) = (&self.world, self.client(number));
        let mut rng = seeded_rng(world.knobs().seed, &format!("holder {number}"));
        loop {
            world.sleep(rng.duration(BACK_OFF.0, BACK_OFF.1)).await;
            let (ttl, requested, before) = (pick(&mut rng, &TTLS), world.now(), self.state().newest);
            let taken = match rng.below(3) {
                0 => client.try_lock(KEY, ttl).await.ok().flatten(),
                1 => client.lock(KEY, ttl).await.ok(),
                // Some programs stop waiting.
                _ => {
                    let campaign = client.campaign(KEY, format!("program {number}"), ttl);
                    within(&world.watcher_env(), rng.duration(Duration::ZERO, ttl), campaign).await.and_then(Result::ok)
                }
            };
            let Some(lock) = taken.map(Arc::new) else { continue };
            self.check_grant(&lock, requested, before);
            // Write without checking that the lock is still held, as a program would after a pause.
            for _ in 0..rng.between(1, 3) {
                world.sleep(rng.duration(Duration::ZERO, ttl)).await;
                let newest = self.state().newest;
                let write = client.txn(&Txn::new().when_held(&lock).then(Step::add("mutex/work", 1))).await;
                if write.is_ok_and(|write| write.is_then) && lock.token() < newest {
                    self.fail(format!("a write under token {} succeeds after the grant of {newest}", lock.token()));
                }
            }
            self.state().open.remove(&lock.token());
            if let Some(lock) = Arc::into_inner(lock).filter(|_| rng.chance(0.7)) {
                self.unlock(lock, requested, ttl).await;
            }
        }
    }

    /// Releases a lock that was requested at `requested`, and checks the result.
    async fn unlock(&self, lock: Lock, requested: Duration, ttl: Duration) {
        let (token, was_held, sent, newest) = (lock.token(), lock.is_held(), self.world.now(), self.state().newest);
        let Ok(is_released) = lock.unlock().await else { return };
        // A holder considers its lock lost a tenth of the TTL before the key can expire. Rely on half of that margin.
        let now = self.world.now();
        let is_unexpired = was_held && now - sent < ttl / 20 && self.clocks.gain(requested, now).is_zero();
        if is_released && token < newest {
            self.fail(format!("`unlock` of token {token} returns true after the grant of {newest}"));
        } else if !is_released && is_unexpired {
            self.fail(format!("`unlock` of token {token} returns false, although the lock cannot have expired"));
        }
    }

    /// Checks a granted lock. `before` was the newest token when the program requested it.
    fn check_grant(&self, lock: &Arc<Lock>, requested: Duration, before: u64) {
        let (mut state, token) = (self.state(), lock.token());
        self.world.record().count("locks granted", 1);
        state.newest = state.newest.max(token);
        if state.open.insert(token, (lock.clone(), requested)).is_some() || token <= before {
            self.fail(format!("token {token} is granted after {before}, or twice"));
        }
        for (older, (lock, requested)) in state.open.range(..state.newest) {
            if lock.is_held() && self.clocks.gain(*requested, self.world.now()).is_zero() {
                self.fail(format!("the holder of token {older} still holds it after the grant of {}", state.newest));
            }
        }
    }

    /// Checks that an observer of the election never sees two vacancies in a row, and only sees values that programs
    /// have set.
    async fn observe(&self) {
        let client = self.client(0);
        loop {
            self.world.sleep(BACK_OFF.1).await;
            let Ok(mut leaders) = client.observe(KEY).await else { continue };
            let mut was_vacant = false;
            while let Ok(leader) = leaders.changed().await {
                if leader.as_ref().map_or(was_vacant, |value| !value.is_empty() && !value.starts_with(b"program ")) {
                    self.fail(format!("an observer hears of the leader {leader:?}"));
                }
                was_vacant = leader.is_none();
            }
        }
    }

    fn fail(&self, why: String) {
        if !has_lost_writes(&self.world) {
            self.world.record().violation(Invariant::Linearizable, self.world.now(), format!("{KEY}: {why}"));
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }
}
