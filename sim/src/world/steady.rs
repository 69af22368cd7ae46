//! Shards that must serve while faults harm other nodes. A shard is *steady* for a node once a write through that node
//! has been done after the last disturbance: the node then knows the leader, and its connections work.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::ShardId;

use super::{State, World};
use crate::check::Undisturbed;

/// The time in which the effects of a fault end: followers catch up, and a store sees that its disk has space again.
const AFTERMATH: Duration = Duration::from_secs(2);

/// When each shard has become steady for each node, and for any node.
pub(super) type Served = BTreeMap<(ShardId, Option<usize>), Duration>;

impl World {
    fn undisturbed(&self, key: &[u8], node: Option<usize>) -> Option<Undisturbed> {
        let (knobs, found) = (self.knobs(), self.record().observer.undisturbed(key, node)?);
        // A disk fails before its fault is reported.
        let is_sound = |node: &usize| {
            let disk = self.disk(*node);
            let has_failed = disk.crashed() || disk.failed() || disk.is_unreadable();
            self.state(*node) == State::Up && !self.may_have_forgotten(*node) && !has_failed
        };
        let is_reliable = knobs.links.loss + knobs.links.late == 0.0 && !knobs.is_overloaded_on_purpose();
        let since = found.since.max(self.truth().broken_at);
        (is_reliable && found.nodes.iter().all(is_sound)).then_some(Undisturbed { since, ..found })
    }

    /// A write of `key` that was sent to `node` at `asked` is done now.
    pub(crate) fn note_write(&self, key: &[u8], node: usize, asked: Duration) {
        for node in [Some(node), None] {
            let Some(found) = self.undisturbed(key, node).filter(|found| found.since + AFTERMATH <= asked) else {
                continue;
            };
            let (now, served) = (self.now(), &mut self.truth().served);
            let steady = served.entry((found.shard, node)).or_insert(now);
            if *steady < found.since {
                *steady = now;
            }
        }
    }

    /// The time since which the shard of `key` has been steady for `node`, or for any node.
    pub(crate) fn steady_since(&self, key: &[u8], node: Option<usize>) -> Option<Duration> {
        let found = self.undisturbed(key, node)?;
        self.truth().served.get(&(found.shard, node)).copied().filter(|steady| found.since < *steady)
    }
}
