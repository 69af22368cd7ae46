//! The data folders of a cluster of format 6, which was killed under load, are started with this build. Its nodes lose
//! power during their migration and soon after it. That cluster has a network of its own, and it lives for some seconds
//! after the first one has stopped.

use std::{collections::BTreeMap, io::Read, path::Path, time::Duration};

use flate2::read::GzDecoder;
use futures_util::future::join_all;
use madsim::{
    runtime::Handle,
    task::{JoinHandle, NodeId},
    time::{sleep, timeout},
};
use matrixkv::{
    client::Client as Program,
    config::Config,
    env::{Disk, Env, File, Raise},
    node::{NodeError, NodeOptions},
    types::{ClusterVersion, Rng},
};

use crate::{
    check::{Invariant, sums},
    env::{KillKind, SimDisk, SimEnv, run_node},
    knobs::seeded_rng,
    world::{FIRST_CLIENT, World, annex::Annex, client_machine},
};

/// The folders, and for each key the values that it may have. `make.py` beside them made both with the old release.
const FOLDERS: &[u8] = include_bytes!("../../../../format6/killed.tar.gz");
const VALUES: &str = include_str!("../../../../format6/killed.json");

/// The first three are members of Prophet.
const NODES: usize = 4;
const DATA: &str = "/data/matrixkv";

/// A power cut strikes one of so many disk operations after a start. A migration has fewer.
const OPERATIONS_MAX: u64 = 200;
/// A node that has not reached that operation loses power after this time.
const UPTIME_MAX: Duration = Duration::from_secs(3);
/// The time for the cluster to serve every key after the last power cut.
const PATIENCE: Duration = Duration::from_secs(30);
const GLANCE: Duration = Duration::from_millis(100);

struct Node {
    number: usize,
    config: Config,
    disk: SimDisk,
}

type Running = (NodeId, JoinHandle<Result<(), NodeError>>);

/// Migrates the folders, and reports each key that is lost and each replica that differs from the others.
pub(super) async fn demand_whole_migration(world: &World) {
    let (annex, stop) = (Annex::new(world.knobs().seed), Raise::new());
    let mut rng = seeded_rng(world.knobs().seed, "migration");
    let nodes: Vec<_> = (0..NODES).map(|number| Node::new(&annex, number, &mut rng)).collect();
    let starts = nodes.iter().map(|node| node.start_despite_cuts(world, &annex, &stop, Rng::new(rng.below(u64::MAX))));
    let running = join_all(starts).await;

    let client = annex.clone();
    let judging = async move { judge(&client.env(FIRST_CLIENT, client.disk(FIRST_CLIENT))).await };
    match client_machine(0).spawn(judging).await.expect("clients do not die") {
        Ok(()) => world.record().count("clusters migrated", 1),
        Err(why) => report(world, Invariant::Durable, &why),
    }
    stop.raise();
    for (node, (machine, ended)) in nodes.iter().zip(running) {
        match timeout(PATIENCE, ended).await {
            Ok(Ok(Ok(()))) => {}
            end => report(world, Invariant::Stopped, &format!("node{} does not stop in order: {end:?}", node.number)),
        }
        annex.end(node.number, machine, &node.disk, KillKind::Process);
    }
    // The destructors of the nodes run meanwhile.
    sleep(GLANCE).await;
    for (invariant, why) in sums::recount_all(nodes.into_iter().map(|node| (node.number, node.disk))) {
        report(world, invariant, &why);
    }
}

fn report(world: &World, invariant: Invariant, why: &str) {
    world.record().violation(invariant, world.now(), format!("in the cluster that was migrated from format 6, {why}"));
}

/// The addresses are in the data.
fn host(node: usize) -> String {
    format!("127.46.2.{}", node + 1)
}

fn address(node: usize) -> String {
    format!("{}:8080", host(node))
}

impl Node {
    fn new(annex: &Annex, number: usize, rng: &mut Rng) -> Node {
        let (own, disk) = (host(number), annex.disk(number));
        unpack(&own, &disk.mount()).expect("the archive is sound, and the disk has no faults yet");
        let membership = if number < NODES - 1 {
            format!(
                "prophet-node = true\nembed-etcd = {{ client-urls = \"http://{own}:2379\", peer-urls = \"http://{own}:2380\" }}"
            )
        } else {
            format!("external-etcd = {:?}", Vec::from_iter((0..number).map(|at| format!("http://{}:2379", host(at)))))
        };
        // The journal's two segments are shorter than the old one, or longer.
        let journal = if rng.chance(0.5) { "64KB" } else { "640KB" };
        let text = format!(
            "addr-raft = \"{own}:20001\"\naddr-client = \"{own}:20002\"\ndir-data = {DATA:?}\n\
             replication.store-heartbeat-duration = \"1s\"\n\
             limits = {{ journal-bytes-max = {journal:?}, disk-reserve = \"1MB\" }}\n\
             [prophet]\nname = {own:?}\nrpc-addr = \"{own}:10001\"\n{membership}\n"
        );
        let (config, _) = Config::parse(&text, "migrated.toml").expect("the configuration is valid");
        Node { number, config, disk }
    }

    fn start(&self, annex: &Annex, stop: &Raise) -> Running {
        let (config, http_address) = (self.config.clone(), address(self.number));
        let options = NodeOptions { config, http_address, build: ClusterVersion::BUILD };
        let (annex, number, disk, stop) = (annex.clone(), self.number, self.disk.clone(), stop.signal());
        let machine = Handle::current().create_node().name(format!("migrated{number}")).build();
        (machine.id(), machine.spawn(async move { run_node(annex.env(number, disk), options, stop).await }))
    }

    /// Starts the node until a start has no power cut.
    async fn start_despite_cuts(&self, world: &World, annex: &Annex, stop: &Raise, mut rng: Rng) -> Running {
        loop {
            sleep(GLANCE * rng.below(20) as u32).await;
            if rng.chance(0.4) {
                return self.start(annex, stop);
            }
            self.disk.arm_crash(1 + rng.below(OPERATIONS_MAX));
            let (machine, ended) = self.start(annex, stop);
            if let Ok(end) = timeout(UPTIME_MAX, ended).await
                && !self.disk.crashed()
            {
                report(world, Invariant::Stopped, &format!("node{} ends without a fault: {end:?}", self.number));
            }
            annex.end(self.number, machine, &self.disk, KillKind::Power);
            sleep(GLANCE).await;
            self.disk.power_loss();
            self.disk.revive();
            world.record().count("power cuts around a migration", 1);
        }
    }
}

/// Writes the files of `host` to its disk.
fn unpack(host: &str, disk: &SimDisk) -> std::io::Result<()> {
    disk.create_dir(Path::new(DATA))?;
    for entry in tar::Archive::new(GzDecoder::new(FOLDERS)).entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let Some(name) = path.file_name().filter(|_| path.parent() == Some(&Path::new(host).join("data"))) else {
            continue;
        };
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes)?;
        let file = disk.create(&Path::new(DATA).join(name))?;
        file.write_at(0, &bytes)?;
        file.sync()?;
    }
    disk.sync_dir(Path::new(DATA))
}

/// Each node has every key with a value that the old cluster may have acknowledged, and no other key.
async fn judge(env: &SimEnv) -> Result<(), String> {
    let allowed: BTreeMap<String, Vec<Option<String>>> = serde_json::from_str(VALUES).expect("the list is sound");
    let deadline = env.now() + PATIENCE;
    let mut first = None;
    for node in 0..NODES {
        let program = Program::with_env(env.clone(), [address(node)]);
        let found = loop {
            match read(&program).await {
                Ok(found) => break found,
                Err(why) if env.now() > deadline => return Err(format!("node{node} serves no scan: {why}")),
                Err(_) => env.sleep(GLANCE).await,
            }
        };
        for key in allowed.keys().chain(found.keys()) {
            let (value, values) = (found.get(key).cloned(), allowed.get(key));
            if !values.is_some_and(|values| values.contains(&value)) {
                return Err(format!("{key} is {value:?} on node{node}, and was written as {values:?}"));
            }
        }
        if *first.get_or_insert_with(|| found.clone()) != found {
            return Err(format!("node{node} has other values than node0"));
        }
    }
    Ok(())
}

async fn read(program: &Program<SimEnv>) -> Result<BTreeMap<String, String>, String> {
    let (mut rows, mut next) = (BTreeMap::new(), Some(Default::default()));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    while let Some(start) = next {
        let page = program.scan(start, 1000).await.map_err(|failure| failure.to_string())?;
        rows.extend(page.rows.iter().map(|(key, value)| (text(key), text(value))));
        next = page.next;
    }
    Ok(rows)
}
