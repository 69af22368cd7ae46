//! Divides a pipeline into *lanes*. The commands within a lane run in order, and different lanes run in parallel.

use std::collections::BTreeMap;

use super::stretch::Pipelined;
use crate::{planted, redis::pace::Order, types::ShardId};

/// Divides the commands into lanes according to `order`. A command on several shards merges their lanes, since it must
/// stay ordered with the commands of each.
pub(super) fn divide<'a, 'b>(commands: &'a [Pipelined<'b>], order: Order) -> Vec<Vec<&'a Pipelined<'b>>> {
    planted!(OvertakeInPipeline, let order = Order::Shard);
    if order == Order::Connection {
        return vec![commands.iter().collect()];
    }
    let mut joined = JoinedShards::default();
    for command in commands {
        for other in &command.other_shards {
            joined.join(command.shard, *other);
        }
    }
    let mut lanes = BTreeMap::<_, Vec<_>>::new();
    for command in commands {
        lanes.entry(joined.lowest(command.shard)).or_default().push(command);
    }
    lanes.into_values().collect()
}

/// A union-find structure over shards. Every shard except the lowest in its set points to a lower one.
#[derive(Default)]
struct JoinedShards(BTreeMap<Option<ShardId>, Option<ShardId>>);

impl JoinedShards {
    fn lowest(&mut self, shard: Option<ShardId>) -> Option<ShardId> {
        let mut lowest = shard;
        while let Some(lower) = self.0.get(&lowest) {
            lowest = *lower;
        }
        if lowest != shard {
            self.0.insert(shard, lowest);
        }
        lowest
    }

    fn join(&mut self, one: Option<ShardId>, other: Option<ShardId>) {
        let one = self.lowest(one);
        let other = self.lowest(other);
        if one != other {
            self.0.insert(one.max(other), one.min(other));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::stretch::tests::{described, parsed},
        *,
    };

    #[test]
    fn a_command_on_several_shards_joins_their_lanes() {
        let commands = parsed("SET a 1; GET b; SET c 1; GET a2; MGET c d; GET d; MSET d 1 b 1; GET e");
        let commands = described(&commands);
        let places = |order| -> Vec<Vec<usize>> {
            divide(&commands, order).iter().map(|lane| lane.iter().map(|command| command.place).collect()).collect()
        };
        assert_eq!(places(Order::Shard), [vec![0, 3], vec![1, 2, 4, 5, 6], vec![7]]);
        assert_eq!(places(Order::Connection), [Vec::from_iter(0..8)]);
    }
}
