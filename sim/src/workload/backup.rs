//! An administrator writes awkward keys, and backs the cluster up with the product's code while the faults go on. The
//! backup is interrupted and continued, and must have what was acknowledged before it began. Where clients make
//! transactions it is of one moment, and counts as one read of all their keys.

use std::{path::Path, time::Duration};

use matrixkv::{
    backup::{Backup, Moments, Pace, back_up},
    client::Client as Program,
    env::{Disk, Env, within},
    types::Rng,
};
use serde_json::{Value, json};

use super::client::BACK_OFF;
use crate::{
    check::{
        Invariant,
        backup::{Content, Rows, has_rows},
        ledger::Key,
    },
    cluster::Cluster,
    env::{SimDisk, SimEnv},
    knobs::{BACKUP_KEYS, READERS, pick, seeded_rng},
    world::World,
};

/// The folder of the backup.
pub const BACKUP_FOLDER: &str = "/backup";

/// Pages are short, so that a shard takes several.
pub const BACKUP_PACE: Pace = Pace { rate: Some(1), page_bytes: 2048 };

/// The keys sort before those of all other clients, whose scans would pay for the long ones.
const PREFIX: &[u8] = b"\0\0backup/";

/// No run sees its end, and no jump of a clock takes a tenth of it.
const LIFETIME: Duration = Duration::from_secs(1000 * 24 * 3600);

/// A complete backup.
pub struct BackedUp {
    /// The disk with [`BACKUP_FOLDER`].
    pub disk: SimDisk,
    /// Its files, as the simulator reads them.
    pub content: Content,
}

/// The key after the zeros begins a page, and is too long for a URL. As JSON the zeros are six times as long.
fn awkward_rows() -> Rows {
    let row = |key: &[u8], value: &[u8], lifetime| ([PREFIX, key].concat(), (value.to_vec(), lifetime));
    let rows: [_; BACKUP_KEYS] = [
        row(b"a\t#\\\n", b"# end\r\n\t\\x\xff", Some(LIFETIME)),
        row(b"b empty", b"", None),
        row(b"c zeros", &[0; 16 << 10], None),
        row(&[b"d".as_slice(), &[0xff; 2100]].concat(), b"\0", Some(LIFETIME)),
    ];
    rows.into()
}

/// Begins the backup before `heal_at`, and goes on until it is complete. `None` after a violation. To be run on the
/// watcher's machine.
pub async fn back_up_under_faults(world: World, heal_at: Duration) -> Option<BackedUp> {
    let (env, mut rng) = (world.watcher_env(), seeded_rng(world.knobs().seed, "backup"));
    let mut at = rng.duration(heal_at / 4, heal_at);
    let moments = if world.knobs().has_transactions() { Moments::One } else { Moments::PerShard };
    if moments == Moments::One {
        // Transactions are under way then.
        let (round, latency) = (world.knobs().transaction_round, world.knobs().latency_max());
        at = round * at.div_duration_f64(round) as u32 + rng.duration(Duration::ZERO, latency * 8);
    }
    let written = write_rows(&world, &env, &mut rng, at).await;
    world.sleep_until(at).await;
    let has_user = world.record().counters().get("users added") > 0;
    let mut patience = Some(rng.duration(Duration::from_millis(5), Duration::from_millis(300)));
    let backup = loop {
        let began = world.now();
        let mut nodes: Vec<_> = (0..world.knobs().nodes).map(|node| world.client_address(node)).collect();
        nodes.rotate_left(rng.below(world.knobs().nodes as u64) as usize);
        let copying = back_up(&env, &nodes, Path::new(BACKUP_FOLDER), BACKUP_PACE, moments, |_| {});
        let copied = match patience.take() {
            Some(patience) => within(&env, patience, copying).await,
            None => Some(copying.await),
        };
        match copied {
            Some(Ok(copied)) => break copied.backup,
            Some(Err(why)) if world.truth().is_calm_since(began) => return wrong(&world, format!("fails: {why}")),
            Some(Err(_)) => world.sleep(BACK_OFF.1).await,
            None => world.record().count("backups interrupted", 1),
        }
    };
    let content = Content::of_files(&text(env.disk()));
    if backup.is_of_one_moment() {
        note_read(&world, &content, at);
    } else if moments == Moments::One && !world.knobs().old_builds {
        return wrong(&world, "is not of one moment".into());
    }
    match judge(&world, &backup, &content, written, has_user, at) {
        Ok(()) => Some(BackedUp { disk: env.disk().clone(), content }),
        Err(why) => wrong(&world, why),
    }
}

/// Writes a backup of one moment into the ledger. The restore is compared with the backup, so its sum is exact too.
fn note_read(world: &World, content: &Content, began: Duration) {
    let value = |key: Key| content.rows.get(key.name(world.knobs()).as_bytes());
    let found = Key::all().map(|key| (key, value(key).map(|(value, _)| String::from_utf8_lossy(value).into_owned())));
    let watcher = world.knobs().clients + READERS;
    world.record().ledger.read(watcher, "the backup".into(), [began, world.now()], found.into());
    world.record().count("backups of one moment", 1);
}

fn wrong(world: &World, why: String) -> Option<BackedUp> {
    world.record().violation(Invariant::Backup, world.now(), format!("the backup {why}"));
    None
}

/// The rows that are acknowledged by `until`.
async fn write_rows(world: &World, env: &SimEnv, rng: &mut Rng, until: Duration) -> Rows {
    let (mut written, nodes): (_, Vec<_>) = (Rows::new(), (0..world.knobs().nodes).collect());
    for (key, (value, lifetime)) in awkward_rows() {
        while !written.contains_key(&key) && world.now() < until {
            world.think(rng.duration(BACK_OFF.1, Duration::from_secs(1))).await;
            let program = Program::with_env(env.clone(), [world.client_address(pick(rng, &nodes))]);
            let outcome = match lifetime {
                Some(lifetime) => program.set_for(&key, &value, lifetime).await,
                None => program.set(&key, &value).await,
            };
            written.extend(outcome.ok().map(|()| (key.clone(), (value.clone(), lifetime))));
        }
    }
    written
}

/// All files of the backup, one after the other.
fn text(disk: &SimDisk) -> String {
    let folder = Path::new(BACKUP_FOLDER);
    let names = disk.list(folder).expect("the backup is there");
    let files = names.iter().flat_map(|name| disk.read(&folder.join(name)).expect("this disk has no faults"));
    String::from_utf8_lossy(&files.collect::<Vec<_>>()).into_owned()
}

/// Compares a backup that `began` then with what the simulator knows.
fn judge(
    world: &World,
    backup: &Backup,
    content: &Content,
    written: Rows,
    has_user: bool,
    began: Duration,
) -> Result<(), String> {
    let may_lack_lifetimes = world.knobs().old_builds && backup.gaps().iter().any(|gap| gap.contains("lifetimes"));
    let written = written.into_iter().filter(|(_, (_, lifetime))| lifetime.is_none() || !may_lack_lifetimes);
    has_rows(&content.rows, &written.collect(), LIFETIME / 10)?;
    // An old copy of a folder may answer for Prophet before its node notices what it is.
    if (0..world.knobs().nodes).any(|node| world.may_have_forgotten(node)) && content.metadata["fresh"] != true {
        return Ok(());
    }
    let truth = world.truth();
    let known_by = if content.metadata["fresh"] == true { truth.known_by(began) } else { Duration::ZERO };
    if has_user && known_by == began && content.users().is_empty() {
        return Err("has no users".into());
    }
    let settings = content.metadata["settings"].as_object().into_iter().flatten();
    let settings: Vec<Value> = settings.map(|(key, value)| json!({ "key": key, "value": value })).collect();
    let judged = truth.settings.judge_shown(&json!({ "settings": settings }).to_string(), known_by);
    judged.map_err(|why| format!("has a wrong setting: {why}"))
}
