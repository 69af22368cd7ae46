//! An administrator writes awkward keys, and backs up the cluster with the product's code while faults are active. The
//! backup is interrupted and resumed, and must contain every write acknowledged before it started. If clients run
//! transactions, the backup is always a consistent snapshot, and is checked as one read of all their keys. Incremental
//! backups follow in the same way, each after some of the administrator's keys have changed.

use std::{collections::BTreeSet, ops::RangeInclusive, path::Path, pin::pin, time::Duration};

use futures_util::future::{Either, select};
use matrixkv::{
    client::{Client as Program, Failure},
    env::{Platform, SignalSender, within},
    probe::Subsystem,
    types::{KeyRange, Rng},
};
use matrixkv_backup::{Backup, Consistency, Context, Event, Pace, back_up, is_file_of_backup};
use serde_json::{Value, json};

use super::{
    Backups,
    content::{Content, Row, Rows, aged_up_to, compare},
    saved_point::SavedPoint,
    storage::SimStorage,
    ttls::{self, Clocks},
};
use crate::{
    check::{Invariant, ledger::Key, reads::Read},
    client::{BACK_OFF, reserved::without_reserved},
    cluster::Cluster,
    fault::InnerCalls,
    knobs::{READERS, pick, seeded_rng},
    show,
    workload::transactions::{Transactions, stripes},
    world::World,
};

/// The directory of the full backup, followed by those of the incremental backups.
pub const BACKUP_DIRS: [&str; 3] = ["/backup", "/first-increment", "/second-increment"];

/// Uses small pages, so that each shard needs several.
pub const BACKUP_PACE: Pace = Pace { rate: Some(1), page_bytes: 2048 };

/// The prefix of the administrator's keys. It sorts before the keys of all other clients, so that their scans do not
/// pay for the long ones.
pub const BACKUP_PREFIX: &[u8] = b"\0\0backup/";

/// A TTL so long that it never expires in a run, and that no clock jump consumes a tenth of it.
pub const TTL: Duration = Duration::from_secs(1000 * 24 * 3600);

/// A backup that pauses for this long loses its consistent snapshot, and must start over.
const OUTLASTS_SNAPSHOT: Duration = Duration::from_secs(12);

/// A complete backup.
pub struct BackedUp {
    /// The storage with [`BACKUP_DIRS`].
    pub storage: SimStorage,
    /// The content of the backup's chain of files, as parsed by the simulator.
    pub content: Content,
    pub source: Source,
}

/// The backup that is restored.
pub enum Source {
    /// The last backup in [`BACKUP_DIRS`] after this many increments.
    Increments(usize),
    Point(SavedPoint),
}

/// Returns rows that are hard to back up. The key after the zero-filled value starts a page, and is too long for a URL.
/// The zeros grow sixfold when encoded as JSON.
fn awkward_rows() -> [(Vec<u8>, Row); 4] {
    let row = |key: &[u8], value: &[u8], ttl| ([BACKUP_PREFIX, key].concat(), (value.to_vec(), ttl));
    [
        row(b"a\t#\\\n", b"# end\r\n\t\\x\xff", Some(TTL)),
        row(b"b empty", b"", None),
        row(b"c zeros", &[0; 16 << 10], None),
        row(&[b"d".as_slice(), &[0xff; 2100]].concat(), b"\0", Some(TTL)),
    ]
}

/// Starts the backup before `heal_at`, and retries until it is complete. Returns `None` after a violation. Must run on
/// the watcher's machine.
pub async fn back_up_under_faults(
    world: World,
    heal_at: Duration,
    increments: usize,
    clocks: Clocks,
) -> Option<BackedUp> {
    let env = world.watcher_env();
    let storage = SimStorage::default();
    let mut rng = seeded_rng(world.knobs().seed, "backup");
    let mut at = rng.duration(heal_at / 4, heal_at * 3 / (3 + increments as u32));
    let has_transactions = world.knobs().has_transactions();
    let consistency = if has_transactions || rng.chance(0.5) { Consistency::Snapshot } else { Consistency::PerShard };
    if has_transactions {
        // Start early in a round, while transactions are in flight.
        let (round, latency) = (world.knobs().get::<Transactions>().transaction_round, world.knobs().latency_max());
        at = round * at.div_duration_f64(round) as u32 + rng.duration(Duration::ZERO, latency * 8);
    }
    let mut keys = OwnKeys::default();
    keys.write(&world, &env, &mut rng, at).await;
    world.sleep_until(at).await;
    let mut content = Content::default();
    for (number, dir) in BACKUP_DIRS.into_iter().enumerate().take(1 + increments) {
        let mut base = None;
        if number > 0 {
            // Meanwhile the other clients' keys change too, and their shards split and move.
            world.sleep(rng.duration(Duration::ZERO, heal_at / 6)).await;
            keys.change(&world, &env, &mut rng, number).await;
            at = world.now();
            match Backup::open(&storage.repository(), Path::new(BACKUP_DIRS[number - 1])) {
                Ok(backup) => base = Some(backup),
                Err(error) => return wrong(&world, format!("cannot be opened: {error}")),
            }
        }
        let has_user = world.record().counters().get("users added") > 0;
        let backup = copy(&world, &env, &storage, &mut rng, (dir, base.as_ref()), consistency).await?;
        content = content.with_files(&text(&storage, Path::new(dir)));
        let what = format!("the backup in {dir}");
        if backup.is_consistent() {
            check_snapshot(&world, &content, &what, at..=world.now());
        } else {
            // Only a backup from a consistent snapshot includes the etcd keyspaces.
            compare_with_model(&world, &content, &what, without_reserved(KeyRange::all()), at..=world.now());
        }
        if consistency == Consistency::Snapshot && !backup.is_consistent() {
            return wrong(&world, "is not of one moment".into());
        }
        let checked = check(&world, &backup, &content, &keys, has_user, at);
        if let Err(error) = checked.and_then(|()| ttls::check(&world, clocks, &content, &[at..=world.now()])) {
            return wrong(&world, error);
        }
    }
    Some(BackedUp { storage, content, source: Source::Increments(increments) })
}

/// Writes a backup to `dir`, incremental if there is a `base`. The first attempt is interrupted, at a random time or
/// after its first file.
async fn copy(
    world: &World,
    env: &Platform,
    storage: &SimStorage,
    rng: &mut Rng,
    (dir, base): (&str, Option<&Backup>),
    consistency: Consistency,
) -> Option<Backup> {
    let mut timeout = Some(rng.duration(Duration::from_millis(5), Duration::from_millis(300)));
    let is_after_file = rng.chance(0.4);
    loop {
        let began = world.now();
        let nodes = nodes_in_turn(world, rng);
        let file = SignalSender::new();
        let has_file = file.signal();
        let context = Context::new(env, &nodes, storage.repository(), move |event| {
            if let Event::FileCopied(_) = event {
                file.raise();
            }
        });
        let copying = back_up(&context, Path::new(dir), base, BACKUP_PACE, consistency);
        let copying = with_failing_calls(world, copying);
        let copied = match timeout.take() {
            Some(_) if is_after_file => match select(pin!(copying), pin!(has_file.raised())).await {
                Either::Left((copied, _)) => Some(copied),
                Either::Right(_) => None,
            },
            Some(timeout) => within(env, timeout, copying).await,
            None => Some(copying.await),
        };
        match copied {
            Some(Ok(copied)) => return Some(copied),
            Some(Err(error)) if must_succeed(world, began) => return wrong(world, format!("fails: {error}")),
            Some(Err(_)) => world.sleep(BACK_OFF.1).await,
            // The interruption may come after the last file, while the snapshot is being released.
            None => match Backup::open(&storage.repository(), Path::new(dir)) {
                Ok(complete) => return Some(complete),
                Err(_) if is_after_file && rng.chance(0.5) => world.sleep(OUTLASTS_SNAPSHOT).await,
                Err(_) => {}
            },
        }
    }
}

/// Returns the client addresses of all nodes, starting at a random one.
pub fn nodes_in_turn(world: &World, rng: &mut Rng) -> Vec<String> {
    let mut nodes: Vec<_> = (0..world.knobs().nodes).map(|node| world.client_address(node)).collect();
    nodes.rotate_left(rng.below(world.knobs().nodes as u64) as usize);
    nodes
}

/// Runs `copying` with faults injected into its inner calls, if the knob asks for that. The plan's own faults seldom
/// hit a backup, because it makes few calls and increments often start after the faults are healed.
pub async fn with_failing_calls<T>(world: &World, copying: impl Future<Output = T>) -> T {
    if !world.knobs().get::<Backups>().fails_backup_calls {
        return copying.await;
    }
    let failing = InnerCalls::early_in(&[Subsystem::Backups]).inflict(world.clone());
    match select(pin!(failing), Box::pin(copying)).await {
        Either::Left(((), copying)) => copying.await,
        Either::Right((copied, _)) => copied,
    }
}

/// Returns whether an attempt that started at `began` must succeed: in a trial, or long after the faults were healed.
pub fn must_succeed(world: &World, began: Duration) -> bool {
    let is_overdue = began.checked_sub(World::SETTLES_WITHIN).is_some_and(|at| world.model().is_settled_since(at));
    is_overdue || world.model().is_calm_since(began)
}

/// Checks a backup that must be a consistent snapshot of some instant in `during`.
pub fn check_snapshot(world: &World, content: &Content, what: &str, during: RangeInclusive<Duration>) {
    for range in content.without_dead_rows(KeyRange::all()) {
        compare_with_model(world, content, what, range, during.clone());
    }
    if world.knobs().has_transactions() {
        note_read(world, content, during);
    }
    if world.knobs().get::<Transactions>().writes_stripes {
        let found = stripes::KEYS.map(|key| content.rows.get(key.as_bytes()).map(|(value, _)| show::bytes(value)));
        stripes::require_equal(world, what, found);
    }
}

/// Reports the backup to the model as a read of `range`: each key must be as it was at some instant in `during`.
fn compare_with_model(world: &World, content: &Content, what: &str, range: KeyRange, during: RangeInclusive<Duration>) {
    let mut read = Read::new(what.to_owned(), during, range);
    read.invariant = Invariant::Backup;
    // A restore omits a key whose TTL has run out within the chain.
    for (key, (value, ttl)) in content.rows.iter().filter(|(_, (_, ttl))| *ttl != Some(Duration::ZERO)) {
        read.found_with_ttl(key, value, Some(ttl.is_some()));
    }
    world.record().observer.requests().note_read(read);
}

/// Records a consistent backup as a read in the transaction ledger. The restored cluster is compared with the backup,
/// so this verifies its sum too.
fn note_read(world: &World, content: &Content, during: RangeInclusive<Duration>) {
    let value = |key: Key| content.rows.get(key.name(world.knobs()).as_bytes());
    let found = Key::all().map(|key| (key, value(key).map(|(value, _)| String::from_utf8_lossy(value).into_owned())));
    let watcher = world.knobs().clients + READERS;
    world.record().ledger.read(watcher, "the backup".into(), during.into_inner().into(), found.into());
}

pub fn wrong<T>(world: &World, reason: String) -> Option<T> {
    world.record().violation(Invariant::Backup, world.now(), format!("the backup {reason}"));
    None
}

/// The administrator's keys, as far as their state is known for certain.
#[derive(Default)]
pub struct OwnKeys {
    written: Rows,
    /// The keys in `written`, and those that were deleted since.
    acknowledged: BTreeSet<Vec<u8>>,
    /// Keys with a write whose outcome is unknown. That write could still take effect after a later change.
    unsure: BTreeSet<Vec<u8>>,
}

impl OwnKeys {
    /// Writes the awkward rows, retrying each until it is acknowledged. Gives up at `until`.
    pub async fn write(&mut self, world: &World, env: &Platform, rng: &mut Rng, until: Duration) {
        for (key, row) in awkward_rows() {
            while !self.written.contains_key(&key) && world.now() < until {
                self.try_once(world, env, rng, &key, Some(&row)).await;
            }
        }
    }

    /// Changes keys before increment `number`. For the first it deletes one key and overwrites another. For the second
    /// it renews, removes and adds a TTL.
    pub async fn change(&mut self, world: &World, env: &Platform, rng: &mut Rng, number: usize) {
        let [timed, empty, zeros, long] = awkward_rows();
        let ones = vec![1; zeros.1.0.len()];
        let changes = match number {
            1 => vec![(empty.0, None), (zeros.0, Some((ones, None)))],
            _ => vec![(timed.0, Some(timed.1)), (long.0, Some((long.1.0, None))), (zeros.0, Some((ones, Some(TTL))))],
        };
        for (key, row) in changes {
            if self.written.contains_key(&key) && !self.unsure.contains(&key) {
                while !self.try_once(world, env, rng, &key, row.as_ref()).await {}
            }
        }
    }

    /// Writes `row`, or deletes the key if `row` is `None`. Returns whether the request was acknowledged.
    async fn try_once(&mut self, world: &World, env: &Platform, rng: &mut Rng, key: &[u8], row: Option<&Row>) -> bool {
        world.think(rng.duration(BACK_OFF.1, Duration::from_secs(1)) / world.knobs().load_factor).await;
        let nodes: Vec<_> = (0..world.knobs().nodes).collect();
        let program = Program::with_env(env.clone(), [world.client_address(pick(rng, &nodes))]);
        let outcome = match row {
            Some((value, Some(ttl))) => program.set_for(key, value, *ttl).await,
            Some((value, None)) => program.set(key, value).await,
            None => program.delete(key).await,
        };
        match (&outcome, row) {
            (Ok(()), Some(row)) => {
                self.written.insert(key.into(), row.clone());
                self.acknowledged.insert(key.into());
            }
            (Ok(()), None) => _ = self.written.remove(key),
            (Err(Failure::Unknown(_)), _) => _ = self.unsure.insert(key.into()),
            (Err(_), _) => {}
        }
        outcome.is_ok()
    }
}

/// Returns the concatenated files of a backup.
fn text(storage: &SimStorage, dir: &Path) -> String {
    let is_own = |path: &Path| path.strip_prefix(dir).is_ok_and(|name| is_file_of_backup(&name.to_string_lossy()));
    storage.volume().files().filter(|(path, _)| is_own(path)).map(|(_, bytes)| String::from_utf8_lossy(bytes)).collect()
}

/// Compares a backup that started at `began` with what the simulator knows.
fn check(
    world: &World,
    backup: &Backup,
    content: &Content,
    keys: &OwnKeys,
    has_user: bool,
    began: Duration,
) -> Result<(), String> {
    compare(&content.rows, &keys.written, |key| keys.acknowledged.contains(key), aged_up_to(TTL / 10))?;
    if backup.rows != content.rows.len() {
        return Err(format!("counts {} keys, and has {}", backup.rows, content.rows.len()));
    }
    // A node running on an old copy of its data directory may respond for Prophet before it detects that it is stale.
    if (0..world.knobs().nodes).any(|node| world.may_have_forgotten(node)) && content.metadata["fresh"] != true {
        return Ok(());
    }
    let model = world.model();
    let known_by = if content.metadata["fresh"] == true { model.known_by(began) } else { Duration::ZERO };
    if has_user && known_by == began && content.users().is_empty() {
        return Err("has no users".into());
    }
    let settings = content.metadata["settings"].as_object().into_iter().flatten();
    let settings: Vec<Value> = settings.map(|(key, value)| json!({ "key": key, "value": value })).collect();
    let checked = model.intents.settings.check_shown(&json!({ "settings": settings }).to_string(), known_by);
    checked.map_err(|error| format!("has a wrong setting: {error}"))
}
