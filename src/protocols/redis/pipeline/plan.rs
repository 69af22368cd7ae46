//! Compiles the commands of a group into a program, and builds their replies.
//!
//! Plain writes become steps that the shards evaluate. The keys of all other commands are read first, and this node
//! evaluates every command on those keys. The resulting changes become steps too, conditional on the versions that were
//! read. As a result, all potentially large replies are known, and their memory is reserved, before anything is
//! written.

use bytes::Bytes;
use matrixkv_base::{
    threshold::{Threshold, threshold},
    wire::{Change, KeyCondition, ObservedKey, Program, Step, StepResult, When},
};

use super::group::{GROUP_BYTES_MAX, PipelinedCommand};
use crate::{
    resp::Reply,
    single_key::SingleKeyCommand,
    slot::{WallClockReading, WorkingKey},
    transaction::to_edit_and_ttl,
};

/// The maximum size in bytes of the values that one group of pipelined commands reads, and of its replies.
pub(super) const REPLIES_BYTES_MAX: Threshold<usize> = threshold!("pipeline-reply-bytes", 4 << 20);

/// Returns the sorted keys that must be read before `commands` run, each with whether its value is needed.
pub(super) fn keys_to_read(commands: &[&PipelinedCommand]) -> Vec<(Bytes, bool)> {
    let parts_of = |is_plain| {
        commands.iter().filter(move |command| command.is_plain_write == is_plain).flat_map(|command| &command.command.0)
    };
    let mut keys = Vec::from_iter(parts_of(false).map(|(key, part)| (key.clone(), part.key_use().needs_value)));
    // `dedup_by` keeps only the first entry for each key. Among the entries of one key, sort those that need its value
    // first, so that this requirement is not lost.
    keys.sort_unstable_by(|one, other| one.0.cmp(&other.0).then(other.1.cmp(&one.1)));
    keys.dedup_by(|later, first| later.0 == first.0);
    for (key, part) in parts_of(true) {
        if let Ok(index) = keys.binary_search_by(|(prefetched, _)| prefetched.cmp(key)) {
            keys[index].1 |= part.key_use().needs_value;
        }
    }
    keys
}

/// A key whose state this node has read from its shard in advance, in order to evaluate pipelined commands against it.
struct PrefetchedKey {
    key: Bytes,
    observed: ObservedKey,
    /// The state of the key after the commands evaluated so far.
    working_key: WorkingKey,
    /// The index, within the group of pipelined commands, of the first command that depends on this key's state.
    first_command_index: Option<usize>,
}

/// The result of planning a command for one of its keys.
struct PlannedKeyCommand {
    /// The reply if this node has computed it, or `None` if it depends on the result of the write that is sent to the
    /// shard.
    precomputed_reply: Option<Reply>,
    has_txn_step: bool,
}

/// The execution plan for a prefix of a group of pipelined commands: the transaction steps to send to the shards, and
/// the replies that are already known.
pub(super) struct CommandGroupPlan {
    prefetched_keys: Vec<PrefetchedKey>,
    planned_key_commands: Vec<PlannedKeyCommand>,
    steps: Vec<Step>,
    /// For each command, the total number of transaction steps of that command and all earlier ones.
    cumulative_step_counts: Vec<usize>,
    /// The total size in bytes of the replies computed locally.
    pub reply_bytes: usize,
    /// How many more bytes the commands write than they were sent with, for example through the zero padding of
    /// `SETRANGE`.
    pub write_amplification_bytes: usize,
}

impl CommandGroupPlan {
    /// Plans `commands`, stopping before the first one that cannot be included. `keys` is the result of
    /// [`keys_to_read`], and `observed` has the state of each of those keys.
    pub fn new(
        commands: &[&PipelinedCommand],
        keys: &[(Bytes, bool)],
        observed: Vec<ObservedKey>,
        clock: WallClockReading,
        value_bytes_max: usize,
    ) -> CommandGroupPlan {
        let prefetched = keys.iter().zip(observed);
        let prefetched = prefetched.map(|((key, _), observed)| PrefetchedKey {
            key: key.clone(),
            working_key: WorkingKey::new(&observed),
            observed,
            first_command_index: None,
        });
        let mut plan = CommandGroupPlan {
            prefetched_keys: prefetched.collect(),
            planned_key_commands: Vec::with_capacity(commands.len()),
            steps: Vec::new(),
            cumulative_step_counts: Vec::with_capacity(commands.len()),
            reply_bytes: 0,
            write_amplification_bytes: 0,
        };
        for command in commands {
            let before =
                (plan.planned_key_commands.len(), plan.steps.len(), plan.reply_bytes, plan.write_amplification_bytes);
            let is_added = command.command.0.iter().all(|(key, part)| plan.add(key, part, clock, value_bytes_max));
            if !is_added
                || plan.reply_bytes > REPLIES_BYTES_MAX.get()
                || plan.write_amplification_bytes > GROUP_BYTES_MAX.get()
            {
                plan.planned_key_commands.truncate(before.0);
                plan.steps.truncate(before.1);
                (plan.reply_bytes, plan.write_amplification_bytes) = (before.2, before.3);
                break;
            }
            plan.cumulative_step_counts.push(plan.steps.len());
        }
        plan
    }

    /// Adds `part` to the plan: the operation that the next pipelined command performs on `key`, one of its keys.
    /// Returns `false` if the command cannot be grouped with others, and has to run alone.
    fn add(&mut self, key: &Bytes, part: &SingleKeyCommand, clock: WallClockReading, value_bytes_max: usize) -> bool {
        let Ok(index) = self.prefetched_keys.binary_search_by(|prefetched| prefetched.key.cmp(key)) else {
            let Some(step) = part.to_txn_step(key, clock) else { return false };
            self.steps.push(step);
            self.planned_key_commands.push(PlannedKeyCommand { precomputed_reply: None, has_txn_step: true });
            return true;
        };
        let prefetched = &mut self.prefetched_keys[index];
        if prefetched.observed.may_be_stale {
            return false;
        }
        prefetched.first_command_index.get_or_insert(self.cumulative_step_counts.len());
        let existed = prefetched.working_key.exists();
        let reply = part.apply(&mut prefetched.working_key, clock, value_bytes_max);
        let change = prefetched.working_key.take_change();
        // The command created the key and deleted it again, as `SET` with an expiry in the past does. Run it alone: in
        // a group it would become a delete of a missing key, which a client that uses `WATCH` would not notice.
        if !existed && change == Some(Change::Remove) {
            return false;
        }
        self.reply_bytes += reply.bytes();
        self.planned_key_commands
            .push(PlannedKeyCommand { precomputed_reply: Some(reply), has_txn_step: change.is_some() });
        if let Some(change) = change {
            self.write_amplification_bytes += change.written_value_bytes().saturating_sub(part.value_argument_bytes());
            let (edit, ttl) = to_edit_and_ttl(change);
            self.steps.push(Step::Write(key.clone(), edit, ttl));
        }
        true
    }

    /// Returns the number of commands in the plan.
    pub fn command_count(&self) -> usize {
        self.cumulative_step_counts.len()
    }

    /// Removes the planned writes, and returns them as a transaction that applies only if the keys that were read still
    /// have the same versions. Returns `None` if there are no writes.
    pub fn take_program(&mut self) -> Option<Program> {
        if self.steps.is_empty() {
            return None;
        }
        let mut program = Program { then: std::mem::take(&mut self.steps), ..Program::default() };
        for prefetched in &self.prefetched_keys {
            if prefetched.first_command_index.is_some_and(|index| index < self.command_count()) {
                let when =
                    prefetched.observed.found_value.as_ref().map_or(When::Absent, |found| When::Version(found.version));
                program.conditions.push((prefetched.key.clone(), KeyCondition::ExistenceOrVersion(when)));
            }
        }
        Some(program)
    }

    /// Returns the number of commands that are complete once the first `steps` steps of the planned transaction have
    /// run.
    pub fn commands_completed_by(&self, steps: usize) -> usize {
        // The transaction is conditional on the prefetched keys being unchanged. If no step has run, that condition may
        // have failed and the prefetched values may be stale. So no command counts as complete, not even the leading
        // reads that need no step.
        if steps == 0 { 0 } else { self.cumulative_step_counts.partition_point(|until| *until <= steps) }
    }

    /// Returns the number of leading commands whose keys are unchanged in `later`, a second read of the same keys.
    pub fn count_leading_unchanged_commands(&self, later: &[ObservedKey]) -> usize {
        let mut commands = self.command_count();
        for (prefetched, later) in self.prefetched_keys.iter().zip(later) {
            if later.may_be_stale || !later.is_unchanged_since(&prefetched.observed) {
                commands = commands.min(prefetched.first_command_index.unwrap_or(commands));
            }
        }
        commands
    }

    /// Builds the Redis replies to `commands`, which are the first commands of this plan. `results` holds the results
    /// of the transaction steps that executed them.
    pub fn into_replies(self, commands: &[&PipelinedCommand], results: Vec<StepResult>) -> Vec<Reply> {
        let mut planned = self.planned_key_commands.into_iter();
        let mut results = results.into_iter();
        let mut replies = Vec::with_capacity(commands.len());
        for command in commands {
            let (parts, combiner) = command.command;
            let mut key_replies = Vec::with_capacity(parts.len());
            for ((_, part), PlannedKeyCommand { precomputed_reply, has_txn_step }) in parts.iter().zip(&mut planned) {
                let result = if has_txn_step { results.next() } else { None };
                key_replies.push(precomputed_reply.unwrap_or_else(|| part.step_result_to_reply(result)));
            }
            replies.push(combiner.merge(key_replies));
        }
        replies
    }
}

#[cfg(test)]
mod tests {
    use matrixkv_base::wire::{Edit, FoundValue, Ttl};

    use super::{
        super::group::tests::{CLOCK, parse_pipeline, to_pipelined_commands},
        *,
    };

    /// Builds the state that a transaction would read for a key with the value "7" at `version`.
    fn observed(version: u64, may_be_stale: bool) -> ObservedKey {
        let found_value = Some(FoundValue { value: "7".into(), version, remaining_ttl_millis: None });
        ObservedKey {
            found_value,
            expires_at_ms: None,
            revision: version,
            last_removal_revision: 0,
            may_be_stale,
            unix_time_millis: None,
        }
    }

    fn plan(pipeline: &'static str, observed: Vec<ObservedKey>) -> CommandGroupPlan {
        let commands = parse_pipeline(pipeline);
        let commands = to_pipelined_commands(&commands);
        let commands = Vec::from_iter(&commands);
        CommandGroupPlan::new(&commands, &keys_to_read(&commands), observed, CLOCK, 100)
    }

    #[test]
    fn only_keys_that_were_read_become_conditions() {
        let mut plan =
            plan("INCR a; INCR b; EXISTS b; SET b 1 NX; DEL c; GET d", vec![observed(3, false), observed(4, true)]);
        let program = plan.take_program().unwrap();
        assert_eq!(program.conditions, [("b".into(), KeyCondition::ExistenceOrVersion(When::Version(3)))]);
        assert_eq!(program.then[0], Step::Write("a".into(), Edit::Add(1), Ttl::Keep));
        assert_eq!(program.then[1], Step::Write("b".into(), Edit::Put("8".into()), Ttl::Keep));
        assert_eq!([0, 1, 2, 3].map(|steps| plan.commands_completed_by(steps)), [0, 1, 4, 5]);
    }

    #[test]
    fn reads_are_valid_up_to_the_first_changed_key() {
        let plan = plan("GET c; GET a; MGET c b; GET a", vec![observed(1, false); 3]);
        assert_eq!(
            plan.count_leading_unchanged_commands(&[observed(1, false), observed(1, false), observed(1, false)]),
            4
        );
        assert_eq!(
            plan.count_leading_unchanged_commands(&[observed(1, false), observed(2, false), observed(1, false)]),
            2
        );
        assert_eq!(
            plan.count_leading_unchanged_commands(&[observed(1, true), observed(2, false), observed(1, false)]),
            1
        );
    }
}
