//! The data folders of a cluster of format 6, which was killed under load, are started with this build. Its nodes lose
//! power during their migration and soon after it. That is a [second cluster](second).

use std::{collections::BTreeMap, io::Read, path::Path, time::Duration};

use flate2::read::GzDecoder;
use futures_util::future::join_all;
use matrixkv::{
    client::Client as Program,
    config::Config,
    env::{Disk, Env, File},
    types::Rng,
};

use crate::{
    check::{Invariant, Past},
    cluster::Cluster,
    env::{KillKind, SimDisk, SimEnv},
    knobs::{Knobs, seeded_rng},
    workload::second,
    world::{State, World},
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

/// Migrates the folders, and reports each key that is lost.
pub(super) async fn demand_whole_migration(first: &World) {
    let mut rng = seeded_rng(first.knobs().seed, "migration");
    // The journal's two segments are shorter than the old one, or longer.
    let journal_bytes_max = if rng.chance(0.5) { 64_000 } else { 640_000 };
    let plain = second::knobs(first.knobs(), NODES);
    let knobs = Knobs { journal_bytes_max, has_users: false, has_peers: false, zones: 0, shards: 1, ..plain };
    let story = async |world: World| {
        world.intend(|intents| (intents.past, intents.may_lack_remnants) = (Past::Skewed, true));
        join_all((0..NODES).map(|node| start_despite_cuts(&world, node, rng.fork()))).await;
        let env = world.watcher_env();
        if let Err(why) = world.watcher().spawn(async move { judge(&env).await }).await.expect("clients do not die") {
            return second::fail(&world, Invariant::Durable, why);
        }
        second::exercise(&world, second::ORDINARY, &mut rng).await
    };
    if second::run(first, "the cluster that is migrated from format 6", knobs, story).await {
        first.record().count("clusters migrated", 1);
    }
}

/// The addresses are in the data.
fn host(node: usize) -> String {
    format!("127.46.2.{}", node + 1)
}

/// The keys of the old configuration that say where `node` is.
fn old_addresses(node: usize) -> Config {
    let own = host(node);
    let membership = if node < NODES - 1 {
        format!(
            "prophet-node = true\nembed-etcd = {{ client-urls = \"http://{own}:8084\", peer-urls = \"http://{own}:2380\" }}"
        )
    } else {
        format!("external-etcd = {:?}", Vec::from_iter((0..node).map(|at| format!("http://{}:8084", host(at)))))
    };
    let text = format!(
        "addr-raft = \"{own}:20001\"\naddr-client = \"{own}:20002\"\n\
         [prophet]\nname = {own:?}\nrpc-addr = \"{own}:10001\"\n{membership}\n"
    );
    Config::parse(&text, "migrated.toml").expect("the configuration is valid").0
}

/// Starts `node` until a start has no power cut.
async fn start_despite_cuts(world: &World, node: usize, mut rng: Rng) {
    let (disk, old) = (world.disk(node), old_addresses(node));
    unpack(&host(node), &disk.mount()).expect("the archive is sound, and the disk has no faults yet");
    world.configure(node, move |options| {
        let (config, old) = (&mut options.config, old.clone());
        (config.addr_raft, config.addr_advertise_raft) = (old.addr_raft, old.addr_advertise_raft);
        (config.addr_client, config.addr_advertise_client) = (old.addr_client, old.addr_advertise_client);
        config.prophet = old.prophet;
    });
    loop {
        world.sleep(GLANCE * rng.below(20) as u32).await;
        second::start(world, &[node]);
        if rng.chance(0.4) {
            return;
        }
        disk.arm_crash(1 + rng.below(OPERATIONS_MAX));
        let until = world.now() + UPTIME_MAX;
        while world.state(node) == State::Up && world.now() < until {
            world.sleep(GLANCE).await;
        }
        world.kill(node, KillKind::Power).await;
        world.lose_power(node);
        world.record().count("power cuts around a migration", 1);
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
        let program = Program::with_env(env.clone(), [format!("{}:8080", host(node))]);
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
