//! Checks that the preview of a recovery matches its result. The two may differ only if the replicas reported one of
//! these events after the preview, and that event explains the difference:
//! - a replica received the rows of a shard whose outcome the preview had not marked as final;
//! - a membership change that was in progress was applied;
//! - a merge that was in progress was applied, so the shard needs no recovery.

use std::time::Duration;

use matrixkv::types::{Epoch, Shard, TraceEvent};
use serde_json::Value;

use crate::{cluster::call::elements, show, world::World};

/// The outcome of a recovery for one shard, ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
enum Fate {
    Empty,
    OneReplica,
    Kept,
}

/// The cluster's shards just before a preview is requested.
pub(super) struct Before {
    at: Duration,
    shards: Vec<Shard>,
}

impl Before {
    pub fn now(world: &World) -> Before {
        Before { at: world.now(), shards: world.model().shards.descriptors() }
    }
}

/// The response to `GET /recovery`.
pub(super) struct Preview {
    answer: Value,
    /// The time of the request.
    asked_at: Duration,
    /// The stores whose data directories are lost.
    lost: Vec<u64>,
    /// The shards that did not change while the request was in flight. Only these are checked.
    shards: Vec<Shard>,
}

impl Preview {
    /// Creates the preview. Call it as soon as `answer` arrives, because it compares the shards before and after.
    pub fn new(world: &World, Before { at, mut shards }: Before, answer: Value, lost: &[u64]) -> Preview {
        let after = world.model().shards.descriptors();
        shards.retain(|shard| after.contains(shard));
        Preview { answer, asked_at: at, lost: lost.to_vec(), shards }
    }

    /// Returns whether the preview says that a majority of Prophet's members survives.
    pub fn keeps_prophet(&self) -> bool {
        self.answer["prophet-keeps-majority"] == true
    }

    /// Checks the preview against the result. Call it after the recovery has finished.
    pub fn judge(&self, world: &World) {
        let observer = &world.record().observer;
        for shard in &self.shards {
            let is_recovered = observer.model().shards.is_recovered_since(shard);
            let source = source_of(world, shard);
            let result = match (is_recovered, source) {
                (false, _) => Fate::Kept,
                (true, Some(_)) => Fate::OneReplica,
                (true, None) => Fate::Empty,
            };
            let view = self.view(shard);
            let announced = view["fate"].as_str().and_then(|fate| fate.parse::<Fate>().ok());
            let counter = match announced {
                Some(fate) if fate == result => result.to_string(),
                Some(fate) if fate < result && view["final"] == false && self.has_caught_up(world, shard, result) => {
                    "a replica caught up".into()
                }
                Some(fate) if self.was_overtaken(world, shard, fate, result) => "the members changed".into(),
                _ if !is_recovered && observer.model().shards.is_absorbed(shard.id) => "it was merged".into(),
                _ => {
                    let shard = show::shard(shard);
                    world.misleads(format!("the preview of the recovery says {view}, and {result} came true: {shard}"));
                    continue;
                }
            };
            world.record().count(&format!("shards in previews: {counter}"), 1);
        }
    }

    /// Returns the preview's entry for the shard, or the entry that covers its first key if no node knew the shard.
    fn view(&self, shard: &Shard) -> &Value {
        let (all, start) = (elements(&self.answer["shards"]), String::from_utf8_lossy(&shard.range.start));
        let named = all.iter().find(|view| view["shard-id"] == shard.id.0);
        named.or_else(|| all.iter().rfind(|view| view["start"].as_str() <= Some(&*start))).unwrap_or(&Value::Null)
    }

    /// Returns whether a replica that `result` depends on received its rows after the preview, through a split, a
    /// snapshot or an orphaned range. That replica is the one from which the shard was recovered, or one of the shard's
    /// voters.
    fn has_caught_up(&self, world: &World, shard: &Shard, result: Fate) -> bool {
        let source = source_of(world, shard).filter(|_| result == Fate::OneReplica);
        let model = world.model();
        let mut since = model.copies.sources.iter().filter(|(at, ..)| *at >= self.asked_at);
        since.any(|(at, node, fact)| match (fact, source) {
            (_, Some((used_at, used))) if *node != used || *at > used_at => false,
            (TraceEvent::Split { right, .. }, Some(_)) => right.range.covers(&shard.range),
            (TraceEvent::OrphanedRangeKept { range }, Some(_)) => range.overlaps(&shard.range),
            (TraceEvent::Split { right, .. }, None) => right.id == shard.id,
            (TraceEvent::SnapshotInstalled { shard: id, replica, .. }, _) => {
                *id == shard.id && shard.peer(*replica).is_some()
            }
            _ => false,
        })
    }

    /// Returns whether the preview was right for the membership at its time, and the result is right for a later one.
    fn was_overtaken(&self, world: &World, shard: &Shard, announced: Fate, result: Fate) -> bool {
        let next = |Shard { id, epoch, .. }: &Shard| {
            let epochs =
                [Epoch { conf_ver: epoch.conf_ver + 1, ..*epoch }, Epoch { version: epoch.version + 1, ..*epoch }];
            epochs.into_iter().find_map(|epoch| world.model().shards.reported(*id, epoch).cloned())
        };
        self.fate_by_members(shard) == announced
            && std::iter::successors(next(shard), next).any(|later| self.fate_by_members(&later) == result)
    }

    fn fate_by_members(&self, shard: &Shard) -> Fate {
        let voters_left = shard.voters().filter(|peer| !self.lost.contains(&peer.store.0)).count();
        if 2 * voters_left > shard.voters().count() {
            Fate::Kept
        } else if shard.peers.iter().any(|peer| !self.lost.contains(&peer.store.0)) {
            Fate::OneReplica
        } else {
            Fate::Empty
        }
    }
}

/// Returns the time and node of the last forced recovery from a replica that had rows of the shard.
fn source_of(world: &World, shard: &Shard) -> Option<(Duration, usize)> {
    let has_rows =
        |fact: &TraceEvent| matches!(fact, TraceEvent::RecoveryForced { range, .. } if range.overlaps(&shard.range));
    world.model().copies.sources.iter().rfind(|(.., fact)| has_rows(fact)).map(|(at, node, _)| (*at, *node))
}
