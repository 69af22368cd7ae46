//! Checks that the preview of a recovery matches its result. The two may differ only if the replicas reported one of
//! these events after the preview, and that event explains the difference:
//! - a replica received the rows of a shard whose outcome the preview had not marked as final;
//! - a membership change that was in progress was applied;
//! - a merge that was in progress was applied, so the shard needs no recovery.

use std::time::Duration;

use matrixkv::{
    api::recovery::{Fate, Outlook, Recovery},
    types::{Epoch, Shard, TraceEvent},
};
use serde_json::json;

use crate::{show, world::World};

/// The response to `GET /recovery`, and the state of the cluster that it describes.
pub(super) struct Preview {
    pub response: Recovery,
    /// The time of the request.
    pub asked_at: Duration,
    /// The shards that did not change while the request was in flight. Only these are checked.
    pub shards: Vec<Shard>,
}

impl Preview {
    /// Checks the preview against the result of the recovery from the loss of the stores `lost`. Call it after the
    /// recovery has finished.
    pub fn check(&self, world: &World, lost: &[u64]) {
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
            let (name, is_final) = (json!(result), view.is_none_or(|view| view.is_final));
            let counter = match view.map(|view| view.fate) {
                Some(fate) if fate == result => name.as_str().expect("a fate has a name"),
                Some(fate) if !is_final && keeps_more(result, fate) && self.has_caught_up(world, shard, result) => {
                    "a replica caught up"
                }
                Some(fate) if was_overtaken(world, shard, lost, fate, result) => "the members changed",
                _ if !is_recovered && observer.model().shards.is_absorbed(shard.id) => "it was merged",
                _ => {
                    let (view, shard) = (json!(view), show::shard(shard));
                    world.report_wrong_admin_response(format!(
                        "the preview of the recovery says {view}, and {name} came true: {shard}"
                    ));
                    continue;
                }
            };
            world.record().count(&format!("shards in previews: {counter}"), 1);
        }
    }

    /// Returns the preview's entry for the shard, or the entry that covers its first key if no node knew the shard.
    fn view(&self, shard: &Shard) -> Option<&Outlook> {
        let (all, start) = (&self.response.shards, String::from_utf8_lossy(&shard.range.start));
        let named = all.iter().find(|view| view.shard_id == Some(shard.id.0));
        named.or_else(|| all.iter().rfind(|view| *view.range.start <= *start))
    }

    /// Returns whether a replica that `result` depends on received its rows after the preview, through a split, a
    /// snapshot or an orphaned range. That replica is the one from which the shard was recovered, or one of the shard's
    /// voters.
    fn has_caught_up(&self, world: &World, shard: &Shard, result: Fate) -> bool {
        let source = source_of(world, shard).filter(|_| result == Fate::OneReplica);
        let model = world.model();
        let mut since = model.copies.sources.iter().filter(|(at, ..)| *at >= self.asked_at);
        since.any(|(at, node, event)| match (event, source) {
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
}

/// Returns whether the outcome `one` is better than `other`.
fn keeps_more(one: Fate, other: Fate) -> bool {
    matches!((one, other), (Fate::Kept, Fate::OneReplica | Fate::Empty) | (Fate::OneReplica, Fate::Empty))
}

/// Returns whether the preview was right for the membership at its time, and the result is right for a later one.
fn was_overtaken(world: &World, shard: &Shard, lost: &[u64], announced: Fate, result: Fate) -> bool {
    let next = |Shard { id, epoch, .. }: &Shard| {
        let epochs = [Epoch { conf_ver: epoch.conf_ver + 1, ..*epoch }, Epoch { version: epoch.version + 1, ..*epoch }];
        epochs.into_iter().find_map(|epoch| world.model().shards.reported(*id, epoch).cloned())
    };
    fate_by_members(shard, lost) == announced
        && std::iter::successors(next(shard), next).any(|later| fate_by_members(&later, lost) == result)
}

fn fate_by_members(shard: &Shard, lost: &[u64]) -> Fate {
    let voters_left = shard.voters().filter(|peer| !lost.contains(&peer.store.0)).count();
    if 2 * voters_left > shard.voters().count() {
        Fate::Kept
    } else if shard.peers.iter().any(|peer| !lost.contains(&peer.store.0)) {
        Fate::OneReplica
    } else {
        Fate::Empty
    }
}

/// Returns the time and node of the last forced recovery from a replica that had rows of the shard.
fn source_of(world: &World, shard: &Shard) -> Option<(Duration, usize)> {
    let has_rows =
        |event: &TraceEvent| matches!(event, TraceEvent::RecoveryForced { range, .. } if range.overlaps(&shard.range));
    world.model().copies.sources.iter().rfind(|(.., event)| has_rows(event)).map(|(at, node, _)| (*at, *node))
}
