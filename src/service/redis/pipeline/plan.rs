//! Turns the commands of a stretch into a program and their replies.
//!
//! Plain writes become steps, which the shards evaluate. The keys of all other commands are read first, and this node
//! evaluates every command on them. Their changes become steps too, under the condition that those keys still have
//! their versions. So the replies that may be long are known, and counted as memory, before anything is written.

use bytes::Bytes;

use super::stretch::{Pipelined, STRETCH_BYTES_MAX};
use crate::{
    redis::{
        on_key::OnKey,
        resp::Reply,
        slot::{Clock, Slot},
        transaction::edit_of,
    },
    threshold::{Threshold, threshold},
    wire::{Change, Program, Seen, Step, StepResult, Test, When},
};

/// Bytes of the values that a stretch reads, and of its replies.
pub(super) const REPLIES_BYTES_MAX: Threshold<usize> = threshold!("pipeline-reply-bytes", 4 << 20);

/// The keys that are read before `commands` run, ascending, each with whether its value is needed.
pub(super) fn keys_to_read(commands: &[&Pipelined]) -> Vec<(Bytes, bool)> {
    let parts_of = |is_plain| {
        commands.iter().filter(move |command| command.is_plain == is_plain).flat_map(|command| &command.on_keys.0)
    };
    let mut keys = Vec::from_iter(parts_of(false).map(|(key, part)| (key.clone(), part.key_use().needs_value)));
    // Of equal keys the first one stays, so it must be one that needs the value.
    keys.sort_unstable_by(|one, other| one.0.cmp(&other.0).then(other.1.cmp(&one.1)));
    keys.dedup_by(|later, first| later.0 == first.0);
    for (key, part) in parts_of(true) {
        if let Ok(place) = keys.binary_search_by(|(read, _)| read.cmp(key)) {
            keys[place].1 |= part.key_use().needs_value;
        }
    }
    keys
}

/// A key that was read.
struct ReadKey {
    key: Bytes,
    seen: Seen,
    /// The key after the commands so far.
    slot: Slot,
    /// The place of the first command that depends on it.
    first_use: Option<usize>,
}

/// The evaluation of one key of a command.
struct Part {
    /// `None` if the result of its step decides it.
    reply: Option<Reply>,
    has_step: bool,
}

/// The first commands of a stretch, evaluated.
pub(super) struct Plan {
    read: Vec<ReadKey>,
    parts: Vec<Part>,
    steps: Vec<Step>,
    /// For each command, the number of steps up to its end.
    steps_until: Vec<usize>,
    /// The bytes of the known replies.
    pub reply_bytes: usize,
    /// The bytes by which the written values exceed those of the commands.
    pub grown_bytes: usize,
}

impl Plan {
    /// Evaluates `commands` up to the first one that cannot join. `seen` belongs to `keys`, their [`keys_to_read`].
    pub fn new(
        commands: &[&Pipelined],
        keys: &[(Bytes, bool)],
        seen: Vec<Seen>,
        clock: Clock,
        value_bytes_max: usize,
    ) -> Plan {
        let read = keys.iter().zip(seen);
        let read =
            read.map(|((key, _), seen)| ReadKey { key: key.clone(), slot: Slot::new(&seen), seen, first_use: None });
        let mut plan = Plan {
            read: read.collect(),
            parts: Vec::with_capacity(commands.len()),
            steps: Vec::new(),
            steps_until: Vec::with_capacity(commands.len()),
            reply_bytes: 0,
            grown_bytes: 0,
        };
        for command in commands {
            let before = (plan.parts.len(), plan.steps.len(), plan.reply_bytes, plan.grown_bytes);
            let is_added = command.on_keys.0.iter().all(|(key, part)| plan.add(key, part, clock, value_bytes_max));
            if !is_added || plan.reply_bytes > REPLIES_BYTES_MAX.get() || plan.grown_bytes > STRETCH_BYTES_MAX.get() {
                plan.parts.truncate(before.0);
                plan.steps.truncate(before.1);
                (plan.reply_bytes, plan.grown_bytes) = (before.2, before.3);
                break;
            }
            plan.steps_until.push(plan.steps.len());
        }
        plan
    }

    /// Adds one key of the next command. False if that command has to run alone.
    fn add(&mut self, key: &Bytes, part: &OnKey, clock: Clock, value_bytes_max: usize) -> bool {
        let Ok(place) = self.read.binary_search_by(|read| read.key.cmp(key)) else {
            let Some(step) = part.step(key, clock) else { return false };
            self.steps.push(step);
            self.parts.push(Part { reply: None, has_step: true });
            return true;
        };
        let read = &mut self.read[place];
        if read.seen.is_in_doubt {
            return false;
        }
        read.first_use.get_or_insert(self.steps_until.len());
        let was_there = read.slot.is_there();
        let reply = part.apply(&mut read.slot, clock, value_bytes_max);
        let change = read.slot.take_change();
        // The key has come and gone, and a step would leave no trace of that for `WATCH`.
        if !was_there && change == Some(Change::Remove) {
            return false;
        }
        self.reply_bytes += reply.bytes();
        self.parts.push(Part { reply: Some(reply), has_step: change.is_some() });
        if let Some(change) = change {
            self.grown_bytes += change.bytes().saturating_sub(part.bytes());
            let (edit, ttl) = edit_of(change);
            self.steps.push(Step::Write(key.clone(), edit, ttl));
        }
        true
    }

    /// The number of its commands.
    pub fn commands(&self) -> usize {
        self.steps_until.len()
    }

    /// The program that makes its changes; `None` if there are none.
    pub fn take_program(&mut self) -> Option<Program> {
        if self.steps.is_empty() {
            return None;
        }
        let mut program = Program { then: std::mem::take(&mut self.steps), ..Program::default() };
        for read in &self.read {
            if read.first_use.is_some_and(|place| place < self.commands()) {
                let when = read.seen.found.as_ref().map_or(When::Absent, |found| When::Version(found.version));
                program.conditions.push((read.key.clone(), Test::When(when)));
            }
        }
        Some(program)
    }

    /// The number of commands that have taken effect with the first `steps` of the program.
    pub fn commands_within(&self, steps: usize) -> usize {
        // Without a step nothing shows that the conditions have held.
        if steps == 0 { 0 } else { self.steps_until.partition_point(|until| *until <= steps) }
    }

    /// The number of commands before the first one whose key differs in a `later` read of the same keys.
    pub fn commands_unchanged_in(&self, later: &[Seen]) -> usize {
        let mut commands = self.commands();
        for (read, later) in self.read.iter().zip(later) {
            if later.is_in_doubt || !later.is_unchanged_since(&read.seen) {
                commands = commands.min(read.first_use.unwrap_or(commands));
            }
        }
        commands
    }

    /// The replies to its first `commands`, whose steps have had these `results`.
    pub fn into_replies(self, commands: &[&Pipelined], results: Vec<StepResult>) -> Vec<Reply> {
        let mut planned = self.parts.into_iter();
        let mut results = results.into_iter();
        let mut replies = Vec::with_capacity(commands.len());
        for command in commands {
            let (parts, combine) = command.on_keys;
            let mut of_keys = Vec::with_capacity(parts.len());
            for ((_, part), Part { reply, has_step }) in parts.iter().zip(&mut planned) {
                let result = if has_step { results.next() } else { None };
                of_keys.push(reply.unwrap_or_else(|| part.step_reply(result)));
            }
            replies.push(combine.replies(of_keys));
        }
        replies
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::stretch::tests::{CLOCK, described, parsed},
        *,
    };
    use crate::wire::{Edit, Found, Ttl};

    /// A key with the value "7".
    fn seen(version: u64, is_in_doubt: bool) -> Seen {
        let found = Some(Found { value: "7".into(), version, millis_left: None });
        Seen { found, unix_end: None, revision: version, removed: 0, is_in_doubt, unix_time: None }
    }

    fn plan(pipeline: &'static str, seen: Vec<Seen>) -> Plan {
        let commands = parsed(pipeline);
        let commands = described(&commands);
        let commands = Vec::from_iter(&commands);
        Plan::new(&commands, &keys_to_read(&commands), seen, CLOCK, 100)
    }

    #[test]
    fn only_keys_that_were_read_become_conditions() {
        let mut plan = plan("INCR a; INCR b; EXISTS b; SET b 1 NX; DEL c; GET d", vec![seen(3, false), seen(4, true)]);
        let program = plan.take_program().unwrap();
        assert_eq!(program.conditions, [("b".into(), Test::When(When::Version(3)))]);
        assert_eq!(program.then[0], Step::Write("a".into(), Edit::Add(1), Ttl::Keep));
        assert_eq!(program.then[1], Step::Write("b".into(), Edit::Put("8".into()), Ttl::Keep));
        assert_eq!([0, 1, 2, 3].map(|steps| plan.commands_within(steps)), [0, 1, 4, 5]);
    }

    #[test]
    fn reads_count_up_to_the_first_changed_key() {
        let plan = plan("GET c; GET a; MGET c b; GET a", vec![seen(1, false); 3]);
        assert_eq!(plan.commands_unchanged_in(&[seen(1, false), seen(1, false), seen(1, false)]), 4);
        assert_eq!(plan.commands_unchanged_in(&[seen(1, false), seen(2, false), seen(1, false)]), 2);
        assert_eq!(plan.commands_unchanged_in(&[seen(1, true), seen(2, false), seen(1, false)]), 1);
    }
}
