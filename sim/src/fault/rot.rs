//! Flips bits in the long values of all nodes, whether they are running or down.

use std::{ops::Range, time::Duration};

use matrixkv::{
    engine::Table,
    types::{KeyRange, Rng},
};
use serde::{Deserialize, Serialize};

use super::{Drawn, FaultType, Injected, Site, damage::wait_for_all_voters, skip};
use crate::{
    check::sums::VALUES,
    cluster::Cluster,
    knobs::{Knobs, seeded_rng},
    span,
    world::World,
};

/// The time between two rounds of flips.
const INTERVAL: Duration = Duration::from_millis(700);
/// The average number of values that one round corrupts on a node, if it has that many.
const VALUES_MAX: usize = 64;
/// The probability that a bit flips in a record's header instead of its value. Only a scrub reads the header.
const IN_HEAD: f64 = 0.1;
/// The size of a record's header, which precedes the key: table, key length and value length.
const HEAD_BYTES: usize = 9;

/// Repeatedly corrupts long values, each key on one fixed node only. Every value therefore keeps an intact copy, as
/// long as each shard has three replicas and no data directory is lost. A replica is spared while all its peers lag:
/// they may be stalled on corruption of their own, which leaves it with the only copy of each new value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BitRot {
    /// For how long.
    #[serde(with = "span")]
    pub lasts: Duration,
}

impl FaultType for BitRot {
    const NAMES: &'static [&'static str] = &["bit-rot"];

    fn draw(_: &str, _: Drawn, _: &Knobs, rng: &mut Rng) -> Self {
        BitRot { lasts: Duration::from_millis(rng.between(2_000, 15_000)) }
    }

    fn words(&self) -> String {
        "in the long values of all nodes".into()
    }

    fn check(&self, knobs: &Knobs) -> Result<(), String> {
        if knobs.replicas < 3 {
            return Err("it needs three replicas".into());
        }
        Ok(())
    }

    async fn simulate(&self, site: &Site<World>) -> Injected {
        let world = &site.cluster;
        // Wait for full replication, because the first replicas of a new cluster have no peers yet.
        if !world.model().intents.damage.has_rot && !wait_for_all_voters(world).await {
            return Err(skip::NEVER_REPLICATED);
        }
        let (nodes, until) = (world.knobs().nodes, world.now() + self.lasts);
        let mut rng = seeded_rng(world.knobs().seed ^ site.number as u64, "bit-rot");
        let mut injected = Err("no long value was hit");
        let mut were_alone = Vec::new();
        while world.now() < until {
            let mut spared = replicas_alone(world);
            let before = std::mem::replace(&mut were_alone, spared.clone());
            spared.retain(|replica| before.contains(replica));
            for node in 0..nodes {
                let content = world.disk(node).content(VALUES).unwrap_or_default();
                let mut own = records(&content);
                own.retain(|record| record.key.iter().map(|byte| usize::from(*byte)).sum::<usize>() % nodes == node);
                own.retain(|record| !spared.iter().any(|(home, range)| *home == node && range.contains(record.key)));
                let chance = VALUES_MAX as f64 / own.len().max(VALUES_MAX) as f64;
                for Record { head, value, .. } in own {
                    if !rng.chance(chance) {
                        continue;
                    }
                    if std::mem::replace(&mut injected, Ok(())).is_err() {
                        site.report(until - world.now(), "bits flip in the long values of all nodes");
                    }
                    world.rot(node, if rng.chance(IN_HEAD) { head } else { value });
                }
            }
            world.sleep(INTERVAL).await;
        }
        injected
    }
}

/// Returns the node and key range of each replica that is the only one with all changes of its shard.
fn replicas_alone(world: &World) -> Vec<(usize, KeyRange)> {
    let model = world.model();
    let alone = model.shards.iter().filter_map(|shard| {
        let mut current = (0..world.knobs().nodes).filter(|node| model.progress.has_all(*node, shard.id));
        current.next().filter(|_| current.next().is_none()).map(|node| (node, shard.range.clone()))
    });
    alone.collect()
}

/// A user's row in the file of long values.
struct Record<'a> {
    /// The header's bytes. They exclude the key, because a corrupt key would assign the record to another node in the
    /// next round.
    head: Range<u64>,
    key: &'a [u8],
    value: Range<u64>,
}

/// Finds all records in `file`, live or not, by scanning its bytes. It does not consult the product's own tables.
fn records(file: &[u8]) -> Vec<Record<'_>> {
    let (mut found, mut at) = (Vec::<Record>::new(), 0);
    while let Some(head) = file.get(at..at + HEAD_BYTES) {
        let length = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("four bytes")) as usize;
        let (key, value) = (at + HEAD_BYTES, at + HEAD_BYTES + length(1));
        let end = value + length(5);
        if head[0] == Table::Data as u8 && length(1) > 0 && end > value && end <= file.len() {
            // If the previous record overlaps this one, its length is corrupt. Drop it, because its "value" covers
            // records that are assigned to other nodes.
            found.pop_if(|last| last.value.end > at as u64);
            found.push(Record { head: at as u64..key as u64, key: &file[key..value], value: value as u64..end as u64 });
            // Continue at the key rather than after the value, because a corrupt length could hide the next records.
            at = key;
        }
        at += 1;
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_length_does_not_lead_into_the_next_record() {
        let record = |key: u8, length: u8| [Table::Data as u8, 1, 0, 0, 0, length, 0, 0, 0, key, b'v', b'v'];
        let keys = |file: &[u8]| records(file).iter().map(|record| record.key[0]).collect::<Vec<_>>();
        assert_eq!(keys(&[record(b'a', 2), record(b'b', 2)].concat()), b"ab");
        assert_eq!(keys(&[record(b'a', 2 | 8), record(b'b', 2)].concat()), b"b");
    }
}
