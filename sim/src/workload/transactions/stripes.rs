//! A *stripe* is a few keys in three shards that transactions only ever set to the same value, or delete together. So
//! every consistent read must find them equal. The clients work in synchronized rounds, so that reads and consistent
//! snapshots encounter transactions whose secondary keys are not written yet.

use std::{fmt::Debug, time::Duration};

use matrixkv::types::{Order, Rng};
use serde_json::json;

use crate::{
    check::Invariant,
    client::{
        Client, Outcome,
        http::Request,
        redis::list_keys,
        scan::{CONSISTENT, Scan},
    },
    cluster::call::elements,
    fault::split,
    knobs::{pick, seeded_rng},
    plan::Plan,
    world::World,
};

/// The prefix of the keys.
pub const PREFIX: &str = "txs/";

/// The keys. The last two share a shard, so a watcher gets them in one revision.
pub const KEYS: [&str; 4] = ["txs/0", "txs/1", "txs/2", "txs/3"];

/// The keys at which a shard should begin.
const BOUNDARIES: [&str; 2] = [KEYS[1], KEYS[2]];

/// The time between two rounds. A client that still waits for a response skips a round.
const ROUND: Duration = Duration::from_millis(125);

/// Value sizes. Growing values make a page larger than its store has counted. The largest gets a separate lock.
const VALUE_BYTES: [usize; 4] = [0, 0, 40, 300];

/// What a client does in each round.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Write,
    /// Splits shards until the healing, and sometimes competes with the writer.
    Split,
    Read,
    ScanSnapshot,
    List,
}

impl Role {
    pub const ALL: [Role; 5] = [Role::Write, Role::Split, Role::Read, Role::ScanSnapshot, Role::List];

    /// Returns the role's longest delay into a round, in multiples of a commit's latency.
    fn commits(self) -> u32 {
        match self {
            Role::Write => 1,
            Role::Read | Role::List => 2,
            Role::ScanSnapshot => 3,
            Role::Split => 4,
        }
    }
}

/// Runs a client in `role` until the end of `plan`. Must run on the watcher's machine.
pub async fn work(world: World, plan: Plan, role: Role) {
    let (knobs, name) = (world.knobs(), format!("stripe{}", role as usize));
    let (mut client, mut rng) = (Client::of_watcher(&world).twin(role as usize), seeded_rng(knobs.seed, &name));
    let commit = knobs.latency_max() * 2 + knobs.sync_max();
    loop {
        let round = ROUND * (world.now().div_duration_f64(ROUND) as u32 + 1);
        world.sleep_until(round + rng.duration(Duration::ZERO, commit * role.commits())).await;
        if world.now() >= if role == Role::Split { plan.heal_at } else { plan.end_at } {
            return;
        }
        let node = client.draw_node(&mut rng);
        match role {
            Role::Split if rng.chance(0.8) => restore_boundary(&world, &mut rng).await,
            Role::Write | Role::Split => {
                let bytes = pick(&mut rng, &VALUE_BYTES);
                let write = Some(rng.chance(0.7).then(|| client.new_value(bytes)));
                Together { keys: &KEYS, reads: rng.chance(0.5), write, session: &name }.send(&mut client, node).await;
            }
            Role::Read => {
                Together { keys: &KEYS, reads: true, write: None, session: &name }.send(&mut client, node).await
            }
            Role::List if rng.chance(0.3) => _ = list(&client, node).await,
            Role::List | Role::ScanSnapshot => {
                let outcome = match role {
                    Role::List => scan_plainly(&mut client, node, &mut rng).await,
                    _ => scan_snapshot(&mut client, node, pick(&mut rng, &[1, 3, 10, 10])).await,
                };
                client.require_valid(node, &outcome, || "a scan".into());
            }
        }
    }
}

/// Reports a violation unless the read `what` found the same value in all keys, which are only written together.
pub fn require_equal<T: PartialEq + Debug>(world: &World, what: &str, found: impl AsRef<[T]>) {
    let found = found.as_ref();
    if found.iter().any(|value| *value != found[0]) {
        let why = format!("{what} finds {found:?} in keys that are only written together");
        world.record().violation(Invariant::Transactions, world.now(), why);
    }
}

/// A transaction that treats all its keys alike.
pub(super) struct Together<'a> {
    pub keys: &'a [&'a str],
    /// Whether it reads the keys first.
    pub reads: bool,
    /// `None` writes nothing, `Some(None)` deletes the keys, and any other value is written to all of them.
    pub write: Option<Option<String>>,
    /// The name of the session that half of the writes use.
    pub session: &'a str,
}

impl Together<'_> {
    pub async fn send(self, client: &mut Client<World>, node: usize) {
        let Together { keys, reads, write, session } = self;
        let mut steps: Vec<_> = keys.iter().filter(|_| reads).map(|key| json!({ "op": "get", "key": key })).collect();
        steps.extend(keys.iter().filter_map(|key| match write.as_ref()? {
            Some(value) => Some(json!({ "op": "set", "key": key, "value": value })),
            None => Some(json!({ "op": "delete", "key": key })),
        }));
        let id = client.maybe_in_session(session).filter(|_| write.is_some());
        let outcome = client.execute(node, &Request::post("/txn", json!({ "then": steps })).with_id(id.as_ref())).await;
        if let Some(value) = write.flatten() {
            keys.iter().for_each(|key| client.note_write(key, &value, &outcome));
        }
        let body = outcome.map(|response| response.json()).unwrap_or_default();
        if let Some(results) = elements(&body["results"]).get(..keys.len()).filter(|_| reads) {
            let found: Vec<_> = results.iter().map(|result| &result["value"]).collect();
            require_equal(&client.cluster, &format!("a transaction on {keys:?} through node{node}"), found);
            client.cluster.record().count("stripes read by transactions", (keys == KEYS).into());
        }
    }
}

/// Splits at one of `BOUNDARIES` if no shard starts there. Merges keep removing these boundaries.
async fn restore_boundary(world: &World, rng: &mut Rng) {
    let (key, shards) = (pick(rng, &BOUNDARIES), world.model().shards.unabsorbed());
    if shards.iter().all(|shard| shard.range.start != key.as_bytes()) {
        split(world, rng.below(64), key).await;
    }
}

async fn scan_snapshot(client: &mut Client<World>, node: usize, limit: usize) -> Outcome<()> {
    let pages = client.pages(node, Scan::of_prefix(PREFIX, Order::Ascending, limit).with(CONSISTENT)).await?;
    let found = KEYS.map(|key| pages.iter().find_map(|page| page.text(key)));
    require_equal(&client.cluster, &format!("a consistent scan of {PREFIX} through node{node}"), found);
    client.cluster.record().count("stripes scanned", 1);
    let Some(cut) = &pages[0].cut else { return Ok(()) };
    client.send(node, &Request::new("DELETE", format!("/cuts?cut={cut}"), "")).await.map(drop)
}

async fn scan_plainly(client: &mut Client<World>, node: usize, rng: &mut Rng) -> Outcome<()> {
    let scan = Scan::of_prefix(PREFIX, Order::reversed_if(rng.chance(0.4)), 100);
    let page = client.page(node, &scan.with(format!("&keys-only={}", rng.chance(0.4)))).await?;
    // Check only a complete scan. Long values may fill a small page before all keys are read.
    if page.next.is_none() {
        let what = format!("a plain scan of {PREFIX} through node{node}");
        require_equal(&client.cluster, &what, KEYS.map(|key| page.text(key)));
        client.cluster.record().count("stripes scanned plainly", 1);
    }
    Ok(())
}

async fn list(client: &Client<World>, node: usize) -> Outcome<()> {
    let keys = list_keys(&mut [&mut client.connect_redis(node).await?], &format!("{PREFIX}*"), None).await?;
    let found = KEYS.map(|key| keys.iter().any(|listed| listed == key));
    require_equal(&client.cluster, &format!("KEYS {PREFIX}* through node{node}"), found);
    client.cluster.record().count("stripes listed", 1);
    Ok(())
}
