//! Benchmarks Prophet's state machine in isolation, with simulated stores and many shards. Time is simulated, and the
//! real clock is used only for measuring.
//!
//! First all shards send heartbeats for a while, then a store is lost, and then an empty store is added. At the end
//! each shard must have three voters on live stores, and the stores must be balanced.

mod member;
mod report;
mod stores;

use std::{collections::BTreeMap, fs, time::Duration};

use matrixkv::{
    env::Disk,
    prophet::Input,
    types::{NodeToken, Peer, ShardRoute, StoreId},
    wire::{ProphetReply, ProphetRequest},
};

pub use self::report::Report;
use self::{
    member::Member,
    report::Span,
    stores::{Stores, heartbeat, info},
};

/// Simulated time between two turns.
const TICK: Duration = Duration::from_millis(100);
/// Number of initial ticks within which all shards are reported.
const FIRST_REPORT_TICKS: u64 = 20;
/// Simulated time in which heartbeats are counted.
const STEADY: Duration = Duration::from_secs(32);
/// Prophet is considered done after it has issued no command for this much simulated time.
const CALM: Duration = Duration::from_secs(30);
/// The fraction of the average by which stores may differ, as in Prophet's schedulers.
const TOLERANCE: f64 = 0.03;

/// The size of a measurement.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Initial number of stores.
    pub stores: u64,
    /// Number of shards, each with three replicas.
    pub shards: u64,
    /// Simulated seconds between heartbeats of a shard.
    pub heartbeat: u64,
    /// Timeout for the measurement, in real time.
    pub limit: Duration,
}

struct Run {
    options: Options,
    began: std::time::Instant,
    member: Member,
    stores: Stores,
    tick: u64,
    /// When Prophet last issued a command.
    ordered: Span,
}

/// Runs the benchmark, with Prophet's metadata on `disk`.
pub fn measure(disk: &dyn Disk, options: Options) -> Result<Report, String> {
    let mut run = Run::begin(disk, options)?;
    let before = resident_bytes()?;
    run.calm_down()?;
    let view_bytes = resident_bytes()?.saturating_sub(before);
    run.member.longest = Duration::ZERO;

    let (sent, end) = (run.stores.heartbeats, run.now().simulated + STEADY);
    let steady = run.until(|run| run.now().simulated >= end)?;
    let heartbeats = run.stores.heartbeats - sent;

    let lost = *run.stores.living.keys().next_back().expect("there are several stores");
    run.stores.lose(lost);
    let waits = run.until(|run| run.stores.is_repair_begun())?;
    let repair = run.until(|run| run.stores.unhealthy.is_empty())?;
    run.calm_down()?;

    run.add_store(options.stores + 1)?;
    let balance = run.calm_down()?;
    let (longest, before) = (run.member.longest, run.now());
    run.check()?;
    let routes = run.now().since(before).busy;
    let bytes = resident_bytes()?;
    Ok(Report { options, heartbeats, steady, longest, waits, repair, balance, routes, bytes, view_bytes })
}

impl Run {
    fn begin(disk: &dyn Disk, options: Options) -> Result<Run, String> {
        let began = std::time::Instant::now();
        let cuts = (1..options.shards as u32).map(|n| n.to_be_bytes().to_vec());
        let (mut member, mut living) = (Member::found(disk, cuts.collect())?, BTreeMap::new());
        for node in (1..=options.stores).map(NodeToken) {
            living.insert(register(&mut member, node)?, node);
        }
        // Prophet tells the first store to create all shards.
        let (first, node) = living.first_key_value().expect("there are several stores");
        let ProphetReply::StoreHeartbeat(orders) = member.ask(*node, heartbeat(*first, *node))? else {
            return Err(format!("Prophet refuses {first}"));
        };
        let stores = Stores::new(living, orders.shards_to_create);
        let ordered = Span { simulated: Duration::ZERO, busy: Duration::ZERO };
        Ok(Run { options, began, member, stores, tick: 0, ordered })
    }

    /// Returns the time since the start.
    fn now(&self) -> Span {
        Span { simulated: TICK * self.tick as u32, busy: self.member.busy }
    }

    /// Registers an empty store, and sends its first heartbeat.
    fn add_store(&mut self, node: u64) -> Result<(), String> {
        let node = NodeToken(node);
        let store = register(&mut self.member, node)?;
        self.member.ask(node, heartbeat(store, node))?;
        self.stores.living.insert(store, node);
        Ok(())
    }

    /// Advances all stores and Prophet by one tick.
    fn tick(&mut self) -> Result<(), String> {
        self.tick += 1;
        self.member.now = self.member.now + TICK;
        let heartbeat_ticks = self.options.heartbeat * 1000 / TICK.as_millis() as u64;
        // Stores report all their shards promptly to a new Prophet leader.
        let heartbeat_ticks = if self.tick <= FIRST_REPORT_TICKS { FIRST_REPORT_TICKS } else { heartbeat_ticks };
        let mut inputs = self.stores.requests(self.tick, heartbeat_ticks);
        inputs.push(Input::Tick);
        for reply in self.member.turn(inputs)? {
            let ProphetReply::Shards { orders, .. } = reply else { continue };
            if !orders.is_empty() {
                self.ordered = self.now();
            }
            orders.into_iter().for_each(|order| self.stores.obey(order));
        }
        Ok(())
    }

    fn until(&mut self, is_done: impl Fn(&Run) -> bool) -> Result<Span, String> {
        let from = self.now();
        while !is_done(self) {
            if self.began.elapsed() > self.options.limit {
                let (now, unhealthy) = (self.now().simulated, self.stores.unhealthy.len());
                return Err(format!(
                    "not done in time: {unhealthy} shards are unhealthy after {now:.1?} of simulated time"
                ));
            }
            self.tick()?;
        }
        Ok(self.now().since(from))
    }

    /// Runs until Prophet stops issuing commands. Returns the time until its last command.
    fn calm_down(&mut self) -> Result<Span, String> {
        let from = self.now();
        self.ordered = from;
        self.until(|run| run.now().since(run.ordered).simulated >= CALM)?;
        Ok(self.ordered.since(from))
    }

    /// Checks the final placement, as Prophet itself reports it.
    fn check(&mut self) -> Result<(), String> {
        let ProphetReply::Cluster { routes, .. } = self.member.ask(NodeToken(1), ProphetRequest::Cluster)? else {
            return Err("Prophet does not return the routes of the shards".into());
        };
        if routes.len() as u64 != self.options.shards {
            return Err(format!("Prophet knows {} of {} shards", routes.len(), self.options.shards));
        }
        let none: BTreeMap<StoreId, u64> = self.stores.living.keys().map(|store| (*store, 0)).collect();
        let (mut replicas, mut leaders) = (none.clone(), none);
        for ShardRoute { shard, leader, .. } in &routes {
            let is_live = |peer: &&Peer| self.stores.living.contains_key(&peer.store);
            let leader = leader.as_ref().filter(is_live);
            if shard.peers.len() != 3 || shard.voters().filter(is_live).count() != 3 || leader.is_none() {
                return Err(format!("{shard:?} does not have three voters and a leader on live stores"));
            }
            shard.peers.iter().for_each(|peer| *replicas.entry(peer.store).or_default() += 1);
            leader.into_iter().for_each(|leader| *leaders.entry(leader.store).or_default() += 1);
        }
        // Allow more slack for leaders. Leadership moves only within a shard, so differences may remain between stores
        // that share no shard.
        check_even("replicas", &replicas, 1.0)?;
        check_even("leaders", &leaders, 4.0)
    }
}

fn register(member: &mut Member, node: NodeToken) -> Result<StoreId, String> {
    match member.ask(node, ProphetRequest::Register(Box::new(info(StoreId::NONE, node))))? {
        ProphetReply::Registered { store, .. } => Ok(store),
        other => Err(format!("Prophet does not register a store: {other:?}")),
    }
}

/// Checks that the stores' counts differ by at most `slack` times what Prophet tolerates between two stores.
fn check_even(kind: &str, counts: &BTreeMap<StoreId, u64>, slack: f64) -> Result<(), String> {
    let average = counts.values().sum::<u64>() as f64 / counts.len() as f64;
    let (least, most) = (counts.values().min(), counts.values().max());
    let difference = most.zip(least).map_or(0, |(most, least)| most - least);
    if difference as f64 <= slack * (average * TOLERANCE).max(1.0) {
        return Ok(());
    }
    Err(format!("the stores have {least:?} to {most:?} {kind}, {average:.1} on average"))
}

/// Returns the resident memory of this process.
fn resident_bytes() -> Result<u64, String> {
    let status = fs::read_to_string("/proc/self/status").map_err(|error| format!("/proc/self/status: {error}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kilobytes.map(|kilobytes| kilobytes << 10).ok_or_else(|| "/proc/self/status has no VmRSS".into())
}
