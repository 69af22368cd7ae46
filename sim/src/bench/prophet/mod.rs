//! Benchmarks Prophet's state machine in isolation, with simulated stores and many shards. Time is simulated, and the
//! real clock is used only for measuring.
//!
//! First all shards send heartbeats for a while, then a store is lost, and then an empty store is added. At the end
//! each shard must have three voters on live stores, and the stores must be balanced.

mod member;
mod stores;

use std::{collections::BTreeMap, fs, time::Duration};

use clap::{Args, value_parser};
use matrixkv::{
    env::Disk,
    prophet::Input,
    types::{NodeToken, Peer, ShardRoute, StoreId},
    wire::{ProphetReply, ProphetRequest},
};

use self::{
    member::Member,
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

/// The size of a measurement, as the command line gives it.
#[derive(Args, Clone, Copy, Debug)]
pub struct Options {
    /// How many stores; Prophet accepts at most 1,024, and the run adds one later
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u64).range(4..1024))]
    stores: u64,
    /// How many shards, with three replicas each
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(1..=1_000_000))]
    shards: u64,
    /// Simulated seconds between heartbeats of a shard: 2 is the default of a node, 16 that of shards without traffic
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u64).range(1..=30))]
    heartbeat: u64,
    /// Real minutes after which it gives up
    #[arg(long, default_value_t = 10)]
    minutes: u64,
}

/// How long something took.
#[derive(Clone, Copy, Default)]
struct Span {
    simulated: Duration,
    /// Real time spent in Prophet during that period, on heartbeats and everything else.
    busy: Duration,
}

impl Span {
    /// Returns the time from `earlier` to `self`. Both must be measured from the same start.
    fn since(self, earlier: Span) -> Span {
        Span { simulated: self.simulated - earlier.simulated, busy: self.busy - earlier.busy }
    }

    fn describe(self) -> String {
        format!("{:.1} s simulated; Prophet takes {:.2} s", self.simulated.as_secs_f64(), self.busy.as_secs_f64())
    }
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

/// Runs the benchmark, with Prophet's metadata on `disk`, and prints each figure once it is known.
pub fn measure(disk: &dyn Disk, options: Options) -> Result<(), String> {
    let Options { stores, shards, heartbeat, .. } = options;
    println!("{stores} stores, {shards} shards, each sends a heartbeat every {heartbeat} s");
    let row = |name: &str, value: String| println!("{name:<36} {value}");
    let millis = |time: Duration| format!("{:.1} ms", time.as_secs_f64() * 1e3);

    let mut run = Run::begin(disk, options)?;
    let before = resident_bytes()?;
    run.calm_down()?;
    let view = resident_bytes()?.saturating_sub(before) >> 20;
    run.member.longest = Duration::ZERO;

    let (sent, end) = (run.stores.heartbeats, run.now().simulated + STEADY);
    let Span { simulated, busy } = run.until(|run| run.now().simulated >= end)?;
    let (heartbeats, load) = (run.stores.heartbeats - sent, busy.div_duration_f64(simulated));
    let verdict = if load > 1.0 { ": Prophet falls behind" } else { "" };
    row("heartbeats a second and core", format!("{:.0}", heartbeats as f64 / busy.as_secs_f64()));
    row("load of these heartbeats", format!("{load:.3} of a core{verdict}"));

    let lost = *run.stores.living.keys().next_back().expect("there are several stores");
    run.stores.lose(lost);
    row("a store is lost: first repair after", run.until(|run| run.stores.is_repair_begun())?.describe());
    row("all its shards repaired after", run.until(|run| run.stores.unhealthy.is_empty())?.describe());
    run.calm_down()?;

    run.add_store(stores + 1)?;
    row("a store is added: balanced after", run.calm_down()?.describe());
    row("longest turn", millis(run.member.longest));

    let before = run.now();
    run.check()?;
    row("answer with all routes", millis(run.now().since(before).busy));
    let all = resident_bytes()? >> 20;
    row("memory, with simulated stores", format!("{all} MiB; {view} MiB came with the first heartbeats"));
    Ok(())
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
        Ok(Run { options, began, member, stores, tick: 0, ordered: Span::default() })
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
            if self.began.elapsed() > Duration::from_mins(self.options.minutes) {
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
