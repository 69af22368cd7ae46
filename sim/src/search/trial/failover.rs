//! The last faults of a run, which hit a leader's node one at a time. In a trial the other nodes must take over within
//! the [`bounds`]. A node that is only isolated or paused also receives client requests and replayed old messages
//! meanwhile.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use futures_util::future::{join, join3, select, try_join_all};
use madsim::time::sleep;
use matrixkv::types::ShardId;

use super::{
    bounds,
    connections::require_healing,
    diagnosis,
    prober::{Prober, Served},
};
use crate::{
    check::{Invariant, Leadership},
    cluster::{Cluster, call::Call, probe, retry},
    fault::{DiskStall, Isolate, Kill, Meanwhile, OldMessages, Pause, PowerLoss, Restart},
    knobs::{LastFault, Links, seeded_rng},
    nemesis::{Nemesis, Tasks},
    plan::Plan,
    show,
    target::Target,
    world::{State, World},
};

/// How often to poll the leaders.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How many times to wait for leadership changes to stop before the fault is injected anyway.
const SETTLING_TRIES: usize = 100;

/// Probability that each old message is included in a replay burst.
const OLD_SHARE: f64 = 0.8;

/// Duration for a fault that must outlast its checks.
const FOREVER: Duration = Duration::from_secs(3600);

/// Maximum time for which clients write through the other nodes while one node shuts down.
const WRITES_BESIDE_STOP: Duration = Duration::from_secs(10);

/// One fault of one node.
#[derive(Clone)]
struct Trial {
    world: World,
    prober: Prober,
    fault: LastFault,
    node: usize,
    /// Whether the time bounds are checked. If not, the other nodes only have to serve eventually.
    has_bounds: bool,
}

/// Injects the last faults, and checks the time bounds if the run is a trial. Returns the node that stays down at the
/// end, if any. Each group must be able to tolerate losing a voter.
pub(crate) async fn lose_leaders(world: &World, plan: &Plan, prober: &Prober) -> Option<usize> {
    let (knobs, has_bounds) = (world.knobs(), plan.is_trial(world.knobs()));
    // The bounds assume links that neither lose nor delay messages.
    let links = Links { loss: 0.0, late: 0.0, ..knobs.links }.policy();
    world.net().set_default_policy(links);
    let mut rng = seeded_rng(knobs.seed, "nodes of last faults");
    if has_bounds && !require_healing(world, plan, prober).await {
        return None;
    }
    for fault in knobs.last_faults.iter().copied() {
        world.net().set_default_policy(links);
        wait_for_settled_leaders(world).await;
        let target = if rng.chance(0.2) { Target::ProphetLeader } else { Target::Leader(rng.below(64)) };
        let node = world.resolve(target)?;
        let trial = Trial { world: world.clone(), prober: prober.clone(), fault, node, has_bounds };
        if let Err(why) = world.watcher().spawn(trial.run()).await.expect("it does not panic") {
            let message = format!("after one {} of node{node} in a whole cluster, {why}", fault.name());
            world.record().violation(Invariant::Converged, world.now(), message);
            return None;
        }
        if !fault.passes() {
            world.record().count("leaders lost at the end", 1);
            return Some(node);
        }
    }
    None
}

/// Waits until leadership stops changing, because Prophet may still be moving leaders. If a successor dies during its
/// election, the voters know of no leader whose death they could detect, and must wait for their timeout.
async fn wait_for_settled_leaders(world: &World) {
    let changes = || {
        let tally = world.model().tally.clone();
        tally.elections + tally.transfers + tally.splits + tally.merge_steps
    };
    for _ in 0..SETTLING_TRIES {
        let before = changes();
        sleep(bounds::settling(world.knobs())).await;
        if changes() == before {
            return;
        }
    }
}

impl Trial {
    async fn run(self) -> Result<(), String> {
        let world = &self.world;
        if self.fault == LastFault::Stop && self.has_bounds {
            return self.stop().await;
        }
        let (led, plan) = (self.begin(), self.plan());
        let nemesis = Tasks::start(world, plan.faults_of(false), world.now());
        if self.has_bounds {
            self.require_failover(led).await?;
            // A node with nothing to write does not notice that its disk hangs.
            if self.fault != LastFault::HungDisk {
                self.require_diagnosis().await?;
            }
        } else {
            sleep(world.knobs().election_timeout() * 4).await;
        }
        if !self.fault.passes() {
            return Ok(());
        }
        nemesis.heal(world).await;
        // Reset the connections, because a stream that was cut backs off ever longer before it retransmits.
        world.break_connections();
        world.end_losses();
        sleep(world.knobs().election_timeout() * 2).await;
        probe::wait_until_fully_replicated(world, world.now() + World::SETTLES_WITHIN).await.map(drop)
    }

    /// Returns the fault as a plan, with times relative to now.
    fn plan(&self) -> Plan {
        let (node, timeout) = (Target::Node(self.node), self.world.knobs().election_timeout());
        // The bursts cover the whole time for which a leader can survive without a majority.
        let (holds, after, every) = (Duration::ZERO, timeout / 3, timeout * 2 / 3);
        let old = OldMessages { node, share: OLD_SHARE, holds, meanwhile: Meanwhile::Connected, after, every };
        let (plan, now, cut_off) = (Plan::empty(FOREVER), Duration::ZERO, Isolate { node, lasts: FOREVER });
        // A paused node resumes in isolation, after the others have had time to take over and to write.
        let lasts = timeout * 5 / 2;
        match self.fault {
            LastFault::Isolate => plan.with(now, cut_off).with(now, old),
            LastFault::Pause => plan
                .with(now, Pause { node, lasts })
                .with(lasts - POLL_INTERVAL, cut_off)
                .with(lasts + POLL_INTERVAL, old),
            LastFault::Kill => plan.with(now, Kill { node, down: FOREVER }),
            LastFault::Stop => plan.with(now, Restart { node, down: FOREVER }),
            LastFault::PowerLoss => plan.with(now, PowerLoss { node, down: FOREVER }),
            LastFault::HungDisk => plan.with(now, DiskStall { node, lasts: FOREVER }),
        }
    }

    /// Scans all shards through `node`, once the prober's writes have stalled the store with the hung disk. The scan
    /// encounters that store in one shard after another, and must not wait for it each time.
    async fn scan(&self, node: usize, until: Duration) -> Result<Served, String> {
        let (world, words) = (&self.world, format!("a scan through node{node}"));
        sleep(world.knobs().election_timeout() / 2).await;
        let scan = || async { (Call::get("/scan").to(world, node).await.status() == Some(200)).ok_or(()) };
        retry(world, until, POLL_INTERVAL, scan).await.map_err(|()| format!("{words} is not served"))?;
        Ok(Served { words, at: world.now(), unanswered: Duration::ZERO })
    }

    /// Checks that the status of another node names the faulty one. An isolated node must also report that it is not
    /// ready, close its Redis port and list no leader.
    async fn require_diagnosis(&self) -> Result<(), String> {
        let (world, node) = (&self.world, self.node);
        let asked = (node + 1 + world.knobs().seed as usize % (world.knobs().nodes - 1)) % world.knobs().nodes;
        diagnosis::require_named(world, asked, node).await?;
        if self.fault == LastFault::Isolate {
            diagnosis::require_not_ready(world, node).await?;
            diagnosis::require_redis_closed(world, node).await?;
            diagnosis::require_no_leader_shown(world, node).await?;
        }
        Ok(())
    }

    /// Shuts the node down gracefully. It must hand over its leaderships and respond to the requests in flight,
    /// including those that other nodes forward.
    async fn stop(&self) -> Result<(), String> {
        let (asked, is_asked) = tokio::sync::oneshot::channel();
        let writes = self.prober.write_while(self.node, || {
            // The receiver lives as long as this future.
            let _ = asked.send(self.begin());
            self.world.request_stop(self.node);
        });
        let failover = async { self.require_failover(is_asked.await.map_err(|_| "it was not stopped")?).await };
        let others: Vec<_> = self.world.nodes_in(State::Up).into_iter().filter(|node| *node != self.node).collect();
        let until = self.world.now() + WRITES_BESIDE_STOP;
        let has_stopped = || self.world.state(self.node) == State::Down || self.world.now() > until;
        let (written, beside, failover) = join3(writes, self.prober.write_beside(&others, has_stopped), failover).await;
        written.and(beside).and(failover)
    }

    /// Records the fault. Returns the groups that the node leads, with their terms.
    fn begin(&self) -> BTreeMap<ShardId, u64> {
        let (observer, name) = (&self.world.record().observer, self.fault.name());
        observer.reporter().fault(self.world.now(), Duration::ZERO, format!("{name}: node{}, at the end", self.node));
        self.world.record().count(&format!("failovers after {name}"), 1);
        let led = observer.model().leaders().into_iter().filter(|(_, leader)| leader.node == self.node);
        // An administrator may have left Prophet with too few members to tolerate losing one.
        let led = led.filter(|(shard, _)| *shard != ShardId::METADATA || self.world.members().len() >= 3);
        led.map(|(shard, leader)| (shard, leader.term)).collect()
    }

    async fn require_failover(&self, led: BTreeMap<ShardId, u64>) -> Result<(), String> {
        let (world, knobs, began) = (&self.world, self.world.knobs(), self.world.now());
        let bound = bounds::service_bound(knobs, self.fault);
        let until = began + self.election_bound(ShardId::METADATA, bounds::TERMS_MAX) + knobs.request_deadline + bound;
        let deposed = self.fault.passes().then_some(self.node);
        let healthy: Vec<_> = world.nodes_in(State::Up).into_iter().filter(|node| *node != self.node).collect();
        let is_hung = self.fault == LastFault::HungDisk;
        let scans = try_join_all(healthy.iter().filter(|_| is_hung).map(|node| self.scan(*node, until)));
        let serving = pin!(async {
            let (keys, scans) = join(self.prober.serve_each_key(&healthy, deposed, until), scans).await;
            let is_excused = self.fault.is_silent() && !is_hung;
            let keys =
                keys?.into_iter().map(move |key| (if is_excused { key.unanswered } else { Duration::ZERO }, key));
            // The bound covers one shard, so allow a scan extra time for the others.
            let scan_time = bounds::scan_time(knobs, world.model().shards.count());
            Ok(keys.chain(scans?.into_iter().map(move |scan| (scan_time, scan))))
        });
        let mut elections = vec![began];
        let served = async { select(serving, pin!(self.note_elections(&led, &mut elections))).await.factor_first().0 };
        // A leader with a hung disk stays leader for as long as it has nothing to write, so do not require a successor.
        let leaderless = if is_hung { BTreeMap::new() } else { led.clone() };
        let (elected, served) = join(self.require_successors(leaderless), served).await;
        let mut last = began;
        for (excused, Served { words, at, .. }) in elected.and(served)? {
            let elected = elections.iter().rfind(|elected| **elected <= at).expect("the first one is the fault");
            let took = (at - *elected).saturating_sub(excused);
            if took > bound {
                let (took, bound) = (show::time(took), show::time(bound));
                return Err(format!("{words} is served {took} after the last election, instead of {bound} at most"));
            }
            last = last.max(at);
        }
        world
            .record()
            .count(&format!("failovers after {} in ms", self.fault.name()), (last - began).as_millis() as u64);
        Ok(())
    }

    /// Records the time of each new leader of the shards in `led`, and never returns. There may be several per shard,
    /// because the first successor can be deposed by a candidate that had not heard of it.
    async fn note_elections<T>(&self, led: &BTreeMap<ShardId, u64>, elections: &mut Vec<Duration>) -> T {
        let mut terms = led.clone();
        terms.remove(&ShardId::METADATA);
        loop {
            sleep(POLL_INTERVAL).await;
            for (shard, leader) in self.world.model().leaders() {
                if let Some(term) = terms.get_mut(&shard).filter(|term| **term < leader.term) {
                    *term = leader.term;
                    elections.push(self.world.now() - POLL_INTERVAL);
                }
            }
        }
    }

    /// Waits until other nodes lead the groups in `led`. Returns an error if an election exceeds its bound.
    async fn require_successors(&self, mut led: BTreeMap<ShardId, u64>) -> Result<(), String> {
        let began = self.world.now();
        while !led.is_empty() {
            // Take the time before sleeping. A leader seen at the next poll may have been elected at any moment after
            // this one.
            let waited = self.world.now() - began;
            sleep(POLL_INTERVAL).await;
            led.retain(|shard, _| !self.world.model().shards.is_absorbed(*shard));
            for (shard, Leadership { node, term }) in self.world.model().leaders() {
                let Some(before) = led.get(&shard) else { continue };
                let has_successor = node != self.node;
                let terms = if has_successor { (term - before).min(bounds::TERMS_MAX) } else { bounds::TERMS_MAX };
                let bound = self.election_bound(shard, terms);
                if waited > bound {
                    let (waited, bound) = (show::time(waited), show::time(bound));
                    return Err(format!("{shard} has no new leader for {waited}, instead of {bound} at most"));
                }
                if has_successor {
                    led.remove(&shard);
                }
            }
        }
        Ok(())
    }

    fn election_bound(&self, shard: ShardId, terms: u64) -> Duration {
        let knobs = self.world.knobs();
        let is_known = shard != ShardId::METADATA && !self.world.has_changed_settings();
        let voters = if is_known { knobs.replicas.min(knobs.nodes) } else { knobs.nodes };
        bounds::election_bound(knobs, self.fault, shard, voters, terms)
    }
}
