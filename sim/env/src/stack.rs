//! Integration tests of the environment: a storage engine on a disk that loses power at arbitrary points, and a small
//! world that must be deterministic.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use madsim::{runtime::Handle, task::NodeId, time::sleep};
use matrixkv::{
    engine::{Batch, Engine, EngineError, Table},
    env::{
        Channel, Disk, Identity, ListenAddress, NetworkEvent, NetworkLimits, NetworkSetup, Platform, ReplyPath,
        SharedNodeIdentity, Transport,
    },
    types::{CallId, ClusterId, DiskEvent, Incarnation, NodeToken, Rng, TraceEvent},
    wire::{Body, Request, Response},
};

use super::*;

const FILE: &str = "/data/store.redb";

type Rows = BTreeMap<u8, Vec<u8>>;

/// The expected contents of the engine. After a crash it must hold `rows` or one of the `later` states, which result
/// from unsynced batches and from the batch whose commit failed.
#[derive(Default)]
struct Model {
    rows: Rows,
    /// The state after each batch that may be lost, and whether its commit returned successfully.
    later: Vec<(Rows, bool)>,
    /// Counts of successful unsynced commits: those lost in a crash, and those that survived reopening.
    lost: u64,
    kept: u64,
}

impl Model {
    /// Commits a random number of batches, stopping early if the disk fails.
    fn work(&mut self, disk: &SimDisk, rng: &mut Rng) -> Result<(), EngineError> {
        let engine = Engine::open(disk, Path::new(FILE))?;
        self.verify(&engine);
        for _ in 0..rng.between(1, 12) {
            let newest = self.later.last().map_or(&self.rows, |(rows, _)| rows).clone();
            assert!(rows_equal(&newest, &engine), "a view differs from the committed rows");
            let (mut batch, mut after) = (Batch::new(engine.view()), newest);
            for _ in 0..rng.between(1, 8) {
                let (key, value) = (rng.below(64) as u8, vec![rng.below(256) as u8; rng.below(3000) as usize]);
                batch.put(Table::Data, vec![key], Bytes::from(value.clone()));
                after.insert(key, value);
            }
            self.later.push((after, false));
            if rng.chance(0.5) {
                batch.skip_sync();
            }
            let must_sync = batch.must_sync();
            engine.commit(batch)?;
            let (rows, _) = self.later.pop().expect("it was just put there");
            if must_sync {
                self.rows = rows;
                self.later.clear();
            } else {
                self.later.push((rows, true));
            }
        }
        Ok(())
    }

    /// Asserts that every durable batch is present, followed by a prefix of the later ones, and that no batch is
    /// partial.
    fn verify(&mut self, engine: &Engine) {
        let rows = engine.view().scan(Table::Data, &[], &[]).unwrap().map(|row| row.unwrap());
        let rows: Rows = rows.map(|(key, value)| (key[0], value.to_vec())).collect();
        let later = std::mem::take(&mut self.later);
        let kept = later.iter().rposition(|(state, _)| *state == rows).map_or(0, |index| index + 1);
        let ended = |states: &[(Rows, bool)]| states.iter().filter(|(_, has_ended)| *has_ended).count() as u64;
        self.kept += ended(&later[..kept]);
        self.lost += ended(&later[kept..]);
        self.rows = if kept > 0 { rows } else { std::mem::take(&mut self.rows) };
        assert!(rows_equal(&self.rows, engine), "committed rows are lost, or a batch is there in part");
    }
}

fn rows_equal(expected: &Rows, engine: &Engine) -> bool {
    let rows = engine.view().scan(Table::Data, &[], &[]).unwrap();
    rows.map(|row| row.map(|(key, value)| (key[0], value.to_vec())).unwrap()).eq(expected.clone())
}

#[test]
fn what_an_engine_committed_survives_every_crash() {
    let (mut crashes, mut lost, mut created, mut commits) = (0, 0, 0, (0, 0));
    for seed in 0..75 {
        let (disk, mut rng, mut model) = (SimDisk::new(seed, 0, Trace::new()), Rng::new(seed), Model::default());
        disk.mount().create_dir(Path::new("/data")).unwrap();
        for _ in 0..50 {
            disk.revive();
            // Opening an engine takes about half of these operations.
            disk.arm_crash(rng.between(1, 90));
            let outcome = model.work(&disk.mount(), &mut rng);
            // The crash may also hit the engine's destructor, which reports no error.
            assert!(outcome.is_ok() || disk.crashed(), "{:?}", outcome.err());
            crashes += u64::from(disk.crashed());
            created += u64::from(disk.crashed() && model.rows.is_empty());
            // Sometimes also cut the power after the process has exited.
            if rng.chance(0.2) {
                disk.power_loss();
            }
        }
        lost += disk.counters().bytes_lost;
        commits = (commits.0 + model.lost, commits.1 + model.kept);
    }
    assert!(commits.0 > 500 && commits.1 > 100, "{} non-durable commits were lost, {} were kept", commits.0, commits.1);
    assert!(crashes > 2000 && created > 30 && lost > 1 << 20, "{crashes} crashes, {created} early, {lost} bytes lost");
}

#[test]
fn a_process_killed_in_any_state_leaves_a_sound_engine() {
    let (disk, mut rng, mut model) = (SimDisk::new(1, 0, Trace::new()), Rng::new(1), Model::default());
    disk.mount().create_dir(Path::new("/data")).unwrap();
    for _ in 0..100 {
        disk.revive();
        model.work(&disk.mount(), &mut rng).unwrap();
        disk.fence();
    }
}

/// Runs a node that sends requests to random nodes, commits each message it receives, and emits a trace event for it.
async fn live(env: Platform, node: usize, nodes: usize, incarnation: u64) -> Result<(), EngineError> {
    env.disk().create_dir(Path::new("/data")).map_err(|error| EngineError::Disk(error.to_string()))?;
    let engine = Engine::open(env.disk(), Path::new(FILE))?;
    let (identity, limits) = (identity(node, incarnation), limits());
    let listen = vec![ListenAddress { address: "0.0.0.0:81".into(), channels: vec![Channel::Client] }];
    let (network, mut events) =
        Transport::start(env.clone(), NetworkSetup { identity, listen_addresses: listen, limits })
            .await
            .expect("it can bind");
    let (asker, mut rng) = (network.clone(), env.rng());
    let clock = env.clone();
    env.spawn("asks", async move {
        for call in 1..=u64::MAX {
            clock.sleep(rng.jitter(Duration::from_millis(4))).await;
            let to = rng.below(nodes as u64);
            let request = Body::Request { call: CallId(call), request: Request::Routes };
            asker.send(Channel::Client, &format!("node{to}:81"), request);
        }
    });
    while let Some(event) = events.recv().await {
        let NetworkEvent::Message { sender, via, body, .. } = event else { continue };
        let mut batch = Batch::new(engine.view());
        batch.put(Table::Data, sender.seq.to_be_bytes().to_vec(), Bytes::from(format!("{body:?}")));
        let (committer, bytes) = (engine.clone(), batch.bytes());
        env.offload(move || committer.commit(batch)).await?;
        env.observe(&TraceEvent::Disk(DiskEvent::Committed { bytes }));
        answer(&network, &via, body);
    }
    Ok(())
}

fn answer(network: &Transport, via: &ReplyPath, body: Body) {
    if let Body::Request { call, .. } = body {
        let response = Response::Routes { routes: vec![], stores: vec![] };
        network.reply(via, Body::Response { call, response });
    }
}

fn identity(node: usize, incarnation: u64) -> SharedNodeIdentity {
    let (cluster, node) = (ClusterId(1), NodeToken(1 + node as u64));
    SharedNodeIdentity::new(Identity { cluster, node, incarnation: Incarnation(incarnation), ..Identity::default() })
}

fn limits() -> NetworkLimits {
    NetworkLimits {
        queue_messages_max: 100,
        queue_bytes_max: 1 << 20,
        frame_bytes_max: 1 << 20,
        queued_events_max: 1000,
        connections_max: 100,
    }
}

/// The result of a run of the small world.
#[derive(Debug, PartialEq)]
struct Outcome {
    trace: u64,
    recorded: u64,
    text: String,
    facts: u64,
}

/// Runs three nodes for the `simulated` time, with all kinds of faults.
fn small_world(seed: u64, harms_envelopes: bool, simulated: Duration) -> (Outcome, NetCounters) {
    run_seed(seed, move || async move {
        let trace = Trace::with_text();
        let net = Net::new(seed, trace.clone());
        if harms_envelopes {
            net.harm_envelopes();
        }
        let late_by = Duration::from_millis(50);
        net.set_default_policy(Policy { loss: 0.02, duplicate: 0.02, late: 0.05, late_by, ..Policy::GOOD });
        let disks: Vec<_> = (0..3).map(|node| SimDisk::new(seed, node, trace.clone())).collect();
        let facts = Arc::new(AtomicU64::new(0));
        let machines: Vec<_> =
            (0..3).map(|node| machine(seed, node, (&net, &trace, &disks[node]), facts.clone())).collect();
        disturb(&net, &disks, &machines, simulated, &mut rng_for(seed, "test", &[])).await;
        // Kill the nodes explicitly, because madsim would otherwise leak their tasks.
        machines.iter().for_each(|machine| Handle::current().kill(*machine));
        sleep(Duration::from_millis(1)).await;
        let facts = facts.load(Ordering::Relaxed);
        let outcome = Outcome { trace: trace.hash(), recorded: trace.recorded(), text: trace.text(), facts };
        (outcome, net.counters())
    })
}

/// Counts trace events.
impl Witness for AtomicU64 {
    fn fact(&self, _: &TraceEvent) {
        self.fetch_add(1, Ordering::Relaxed);
    }
    fn claim(&self, _: &matrixkv::read_trace::ReadTraceEvent) {}
    fn message(&self, _: &str, _: &Body) {}
}

fn machine(seed: u64, node: usize, (net, trace, disk): (&Net, &Trace, &SimDisk), facts: Arc<AtomicU64>) -> NodeId {
    let (net, trace, disk) = (net.clone(), trace.clone(), disk.clone());
    let incarnations = Arc::new(AtomicU64::new(0));
    let start = move || {
        let (net, trace, disk, facts) = (net.clone(), trace.clone(), disk.clone(), facts.clone());
        let incarnation = incarnations.fetch_add(1, Ordering::Relaxed) + 1;
        async move {
            let env = HostSetup { node, seed, disk, net, trace }.start_server(Cpu::default(), facts);
            live(env, node, 3, incarnation).await.ok();
        }
    };
    Handle::current().create_node().init(start).build().id()
}

async fn disturb(net: &Net, disks: &[SimDisk], machines: &[NodeId], simulated: Duration, rng: &mut Rng) {
    let began = madsim::time::Instant::now();
    while began.elapsed() < simulated {
        sleep(rng.jitter(Duration::from_millis(800))).await;
        let node = rng.below(3) as usize;
        match rng.below(5) {
            0 => net.cut(node, (node + 1) % 3),
            1 => net.mend_all(),
            2 => net.reset(node, (node + 1) % 3),
            3 => disks[node].arm_crash(rng.between(1, 40)),
            _ => {
                let kill_kind = if rng.chance(0.5) { KillKind::Process } else { KillKind::Power };
                disks[node].fence();
                net.kill_node(node, kill_kind);
                Handle::current().kill(machines[node]);
                sleep(Duration::from_millis(1)).await;
                if kill_kind == KillKind::Power {
                    disks[node].power_loss();
                }
                sleep(rng.jitter(Duration::from_millis(400))).await;
                disks[node].revive();
                Handle::current().restart(machines[node]);
            }
        }
    }
}

#[test]
fn the_same_seed_gives_the_same_world_and_another_seed_another() {
    for harms_envelopes in [false, true] {
        let simulated = Duration::from_secs(10);
        let (first, counters) = small_world(1, harms_envelopes, simulated);
        let (again, _) = small_world(1, harms_envelopes, simulated);
        if let Some((a, b)) = first.text.lines().zip(again.text.lines()).find(|(a, b)| a != b) {
            panic!("the traces differ\n{a}\n{b}");
        }
        assert!(first == again);
        let (other, _) = small_world(2, harms_envelopes, simulated);
        assert_ne!(first.trace, other.trace);
        assert!(first.facts > 500 && first.recorded > 5000, "{} facts, {} entries", first.facts, first.recorded);
        if harms_envelopes {
            let NetCounters { lost, duplicated, late, cut, delivered, .. } = counters;
            assert!(lost > 10 && duplicated > 10 && late > 10 && cut > 10 && delivered > 500, "{counters:?}");
        }
    }
}
