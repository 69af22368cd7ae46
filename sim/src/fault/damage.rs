//! Corruption at rest: of one replica's rows, or of one bit in a node's files. The rest of the disk stays intact.

use std::{ops::Range, path::Path, time::Duration};

use matrixkv::{
    engine::{Batch, Engine, EngineError, EngineOptions, Table, View, group_key, log_key},
    raft::ApplyState,
    types::{Rng, ShardId},
    wire::{decode, encode},
};
use serde::{Deserialize, Serialize};

use super::{Drawn, FaultType, Injected, Site, pick, skip};
use crate::{
    check::sums::{PROPHET, PROPHET_WAL, STORE, VALUES, WAL},
    cluster::{probe, retry},
    env::KillKind,
    knobs::Knobs,
    target::Target,
    world::{State, World},
};

/// How long a fault waits for every Raft group to have all its voters.
const TIMEOUT: Duration = Duration::from_secs(3);

/// How often it polls for that.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The start of a WAL file: its header, and the first records of a round. The rest of the file is rarely in use.
const WAL_USED: Range<u64> = 0..16 << 10;

/// Bytes that no valid row begins with.
const RUBBISH: &[u8] = &[0xff; 16];

/// The kind of corruption in a replica's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
pub enum Broken {
    /// The replica's row cannot be decoded, so its id is unknown.
    #[strum(to_string = "an unreadable replica")]
    Row,
    /// An entry of its log cannot be decoded.
    #[strum(to_string = "an unreadable log entry")]
    Entry,
    /// Its row has an impossible value, and an assertion fails when the replica is opened.
    #[strum(to_string = "a replica that contradicts itself")]
    Contradiction,
    /// The row of its state machine ends inside a field.
    #[strum(to_string = "a replica whose row ends inside a field")]
    Field,
}

/// Kills a node, corrupts one of its replicas, and restarts it. Happens only while every shard is fully replicated.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Damage {
    /// Which node.
    pub node: Target,
    /// The number picks the replica.
    pub group: u64,
    /// The damage.
    pub what: Broken,
}

impl FaultType for Damage {
    const NAMES: &'static [&'static str] = &["damage"];
    const TAKES_A_VOTER: bool = true;

    fn draw(_: &str, Drawn { node, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        Damage {
            node,
            group: rng.below(64),
            what: pick(rng, &[Broken::Row, Broken::Entry, Broken::Contradiction, Broken::Field]),
        }
    }

    fn words(&self) -> String {
        format!("{} on {}", self.what, self.node.words())
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let node = kill_when_fully_replicated(world, self.node).await.ok_or(skip::NEVER_REPLICATED)?;
        let shard = edit_at_rest(world, node, |batch| {
            let shards = initialised(batch.view())?;
            let shard = self.group.checked_rem(shards.len() as u64).map(|index| shards[index as usize]);
            let shard = shard.filter(|shard| world.intend(|intents| intents.damage.add_replica(node, *shard)));
            shard.map(|shard| write(shard, self.what, batch).map(|()| shard)).transpose()
        });
        if let Some(shard) = shard {
            site.report(Duration::ZERO, &format!("{} of {shard} on node{node}", self.what));
        }
        world.restart(node);
        shard.map(drop).ok_or("its node has no such row")
    }
}

/// The part of a node's files in which a bit flips.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    /// Any bytes of a file; most are never read again.
    #[default]
    #[strum(to_string = "somewhere")]
    Any,
    /// Those that hold an entry of a replica's log.
    #[strum(to_string = "in a log entry")]
    Log,
    /// Those that hold a row of a replica's data.
    #[strum(to_string = "in a row of data")]
    Data,
    /// Those in use of the journal of Prophet's file, on a node that is a member of Prophet's. Random plans do not draw
    /// it.
    #[strum(to_string = "in Prophet's journal")]
    ProphetJournal,
}

/// Kills a node, flips one bit in its files, and restarts it. If the node reads that bit, it must detect the
/// corruption, and either repair the value or be refilled from its peers. Happens only while every Raft group has all
/// its voters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BitFlip {
    /// Which node.
    pub node: Target,
    /// Where.
    #[serde(default)]
    pub part: Part,
}

impl BitFlip {
    /// Flips the bit, and returns whether that was possible. Only Prophet's members have Prophet's files.
    fn flip(&self, world: &World, node: usize) -> bool {
        let file = match self.part {
            Part::Any => [PROPHET, WAL, STORE, STORE][world.knobs().seed as usize % 4],
            Part::Log | Part::Data => STORE,
            Part::ProphetJournal => PROPHET_WAL,
        };
        let found = match self.part {
            Part::Any => (file == WAL).then_some((file, WAL_USED)),
            Part::ProphetJournal => Some((file, WAL_USED)),
            Part::Log => place_of_a_row(world, node, Table::Log),
            Part::Data => place_of_a_row(world, node, Table::Data),
        };
        let (file, aim) = found.map_or((file, None), |(file, aim)| (file, Some(aim)));
        let is_aimed = aim.is_some() || self.part == Part::Any;
        let may_be_another = self.part != Part::ProphetJournal;
        if let (VALUES, Some(bytes)) = (file, &aim) {
            world.rot(node, bytes.clone());
            return true;
        }
        is_aimed && (world.spoil(node, file, aim.clone()) || may_be_another && world.spoil(node, STORE, aim))
    }
}

impl FaultType for BitFlip {
    const NAMES: &'static [&'static str] = &["bit-flip"];
    const TAKES_A_VOTER: bool = true;

    fn draw(_: &str, Drawn { node, .. }: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        BitFlip { node, part: pick(rng, &[Part::Any, Part::Log, Part::Data]) }
    }

    fn words(&self) -> String {
        format!("{} on {}", self.part, self.node.words())
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        let node = kill_when_fully_replicated(world, self.node).await.ok_or(skip::NEVER_REPLICATED)?;
        let injected = !world.is_corrupted(node) && !world.model().intents.damage.has_rot && self.flip(world, node);
        if injected {
            site.report(Duration::ZERO, &format!("a bit on the disk of node{node} flips, {}", self.part));
        }
        world.restart(node);
        injected.ok_or("its node is damaged already, or has no such part")
    }
}

/// Returns the file and the byte range that hold the value of one row of `table`. The seed chooses the row.
fn place_of_a_row(world: &World, node: usize, table: Table) -> Option<(&'static str, Range<u64>)> {
    let disk = world.disk(node);
    disk.revive();
    let sizes = EngineOptions { checkpoint_on_open: true, ..EngineOptions::default() };
    let open =
        || Engine::open_with(&disk.mount(), Path::new(STORE), &sizes).unwrap_or_else(|error| sound(node, &error));
    let engine = open();
    let rows = engine.view().scan(table, &[], &[]).unwrap_or_else(|error| sound(node, &error));
    let rows: Vec<_> = rows.map(|row| row.unwrap_or_else(|error| sound(node, &error))).collect();
    drop(engine);
    let nth = (world.knobs().seed as usize).checked_rem(rows.len());
    let place = nth.map(|nth| &rows[nth]).and_then(|(key, value)| {
        // Reopen the engine for each read, because a page is read from disk only once. A small table's page is already
        // read when the file is opened.
        let read = || {
            let engine = open();
            engine.view().get(table, key).unwrap_or_else(|error| sound(node, &error));
            engine
        };
        [VALUES, STORE].into_iter().find_map(|file| Some((file, disk.find_read(file, value, read)?)))
    });
    disk.fence();
    place
}

fn sound(node: usize, error: &EngineError) -> ! {
    panic!("the disk of node{node} was sound: {error}")
}

/// Waits until every Raft group has all its voters, then kills the target. Returns the node that was killed.
async fn kill_when_fully_replicated(world: &World, node: Target) -> Option<usize> {
    let node = wait_for_all_voters(world).await.then(|| world.resolve(node))??;
    (world.kill(node, KillKind::Process).await && world.state(node) == State::Down).then_some(node)
}

/// Waits until every Raft group has all its voters. Returns false on timeout.
pub(super) async fn wait_for_all_voters(world: &World) -> bool {
    retry(world, world.now() + TIMEOUT, POLL_INTERVAL, || async { has_all(world).await.ok_or(()) }).await.is_ok()
}

async fn has_all(world: &World) -> bool {
    let seems_so =
        || world.model().intents.damage.replicas.is_empty() && world.nodes_in(State::Up).len() == world.knobs().nodes;
    // Check again afterwards, because another fault may begin while the nodes are queried.
    seems_so() && probe::is_fully_replicated(world).await.is_ok() && seems_so()
}

/// Lets `edit` change rows of the stopped `node`. The engine commits the changes, so all checksums stay valid.
pub(crate) fn edit_at_rest<T>(
    world: &World,
    node: usize,
    edit: impl FnOnce(&mut Batch) -> Result<T, EngineError>,
) -> T {
    let disk = world.disk(node);
    disk.revive();
    let edited = Engine::open(&disk.mount(), Path::new(STORE)).and_then(|engine| {
        let mut batch = Batch::new(engine.view());
        let result = edit(&mut batch)?;
        if !batch.is_empty() {
            engine.commit(batch)?;
        }
        Ok(result)
    });
    disk.fence();
    edited.unwrap_or_else(|error| sound(node, &error))
}

fn initialised(view: &View) -> Result<Vec<ShardId>, EngineError> {
    let mut shards = Vec::new();
    for row in view.scan(Table::Group, &[], &[])? {
        let (key, row) = row?;
        let row: ApplyState = decode(&row)?;
        let shard = ShardId(u64::from_be_bytes(key[..].try_into().expect("a group's key")));
        shards.extend(row.is_initialised().then_some(shard));
    }
    Ok(shards)
}

fn write(shard: ShardId, what: Broken, batch: &mut Batch) -> Result<(), EngineError> {
    let row = ApplyState::read(batch.view(), shard)?.expect("listed just now");
    let last = batch.view().scan(Table::Log, &log_key(shard, 0), &log_key(ShardId(shard.0 + 1), 0))?.last();
    match (what, last.transpose()?) {
        (Broken::Entry, Some((key, _))) => batch.put(Table::Log, key, RUBBISH.into()),
        (Broken::Contradiction, _) => {
            // An applied index below the truncated index is impossible in raft-rs.
            let row = ApplyState { applied: row.truncated_index - 1, ..row };
            batch.put(Table::Group, group_key(shard), encode(&row).into());
        }
        (Broken::Field, _) => {
            // Append the first byte of a multi-byte varint.
            let row = ApplyState { machine_metadata: [&row.machine_metadata[..], &[0x80]].concat().into(), ..row };
            batch.put(Table::Group, group_key(shard), encode(&row).into());
        }
        (Broken::Row | Broken::Entry, _) => batch.put(Table::Group, group_key(shard), RUBBISH.into()),
    }
    Ok(())
}
