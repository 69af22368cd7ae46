//! Divides a pipeline into *lanes*. The commands within a lane run in order, and different lanes run in parallel.

use std::collections::BTreeMap;

use matrixkv_base::types::ShardId;

use super::group::PipelinedCommand;
use crate::group_limits::PipelineOrder;

/// Divides the commands into lanes: sequences that each run in order, but in parallel with one another. `order` selects
/// one lane for the whole connection, or one per shard. A command on several shards merges their lanes, since it must
/// stay ordered with the commands of each.
pub(super) fn split_into_lanes<'a, 'b>(
    commands: &'a [PipelinedCommand<'b>],
    order: PipelineOrder,
) -> Vec<Vec<&'a PipelinedCommand<'b>>> {
    if order == PipelineOrder::PerConnection {
        return vec![commands.iter().collect()];
    }
    let mut joined = ShardUnionFind::default();
    for command in commands {
        for other in &command.shards_of_other_keys {
            joined.join(command.shard, *other);
        }
    }
    let mut lanes = BTreeMap::<_, Vec<_>>::new();
    for command in commands {
        lanes.entry(joined.find_root(command.shard)).or_default().push(command);
    }
    lanes.into_values().collect()
}

/// A union-find structure over shards. Every shard except the lowest in its set points to a lower one.
#[derive(Default)]
struct ShardUnionFind(BTreeMap<Option<ShardId>, Option<ShardId>>);

impl ShardUnionFind {
    fn find_root(&mut self, shard: Option<ShardId>) -> Option<ShardId> {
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
        let one = self.find_root(one);
        let other = self.find_root(other);
        if one != other {
            self.0.insert(one.max(other), one.min(other));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::group::tests::{parse_pipeline, to_pipelined_commands},
        *,
    };

    #[test]
    fn multi_shard_command_stays_ordered_with_commands_on_each_shard() {
        let commands = parse_pipeline("SET a 1; GET b; SET c 1; GET a2; MGET c d; GET d; MSET d 1 b 1; GET e");
        let commands = to_pipelined_commands(&commands);
        let lane_indexes = |order| -> Vec<Vec<usize>> {
            split_into_lanes(&commands, order)
                .iter()
                .map(|lane| lane.iter().map(|command| command.index).collect())
                .collect()
        };
        assert_eq!(lane_indexes(PipelineOrder::PerShard), [vec![0, 3], vec![1, 2, 4, 5, 6], vec![7]]);
        assert_eq!(lane_indexes(PipelineOrder::PerConnection), [Vec::from_iter(0..8)]);
    }
}
