//! Applies committed entries to the state machine. Each entry is applied atomically.

use super::*;
use crate::wire::ZeroCopyGuard;

impl<M: Machine> Group<M> {
    /// Applies as many of `entries` as possible, and defers the rest. Returns whether the apply state must be written.
    pub(super) fn apply(
        &mut self,
        entries: Vec<Entry>,
        batch: &mut Batch,
        out: &mut GroupReady<M::Reply, M::Event>,
    ) -> Result<bool, EngineError> {
        let mut is_takeover_allowed = self.apply_queue.begin_ready_cycle();
        if entries.is_empty() {
            return Ok(false);
        }
        let mut entries = entries.into_iter();
        if self.apply_queue.is_blocked() {
            self.defer_committed_entries(entries.collect());
            return Ok(false);
        }
        let mut stall = self.apply_queue.take_corrupt_value_stall();
        while let Some(entry) = entries.next() {
            assert_eq!(entry.index, self.apply_state.applied + 1, "{}: applied out of order", self.shard);
            let savepoint = batch.savepoint();
            let outcomes = out.outcomes.len();
            let trace_event_count = out.trace_events.len();
            // An entry that needs an uncached row is normally postponed until the row has been prefetched. Block on the
            // disk instead if the entry cannot be attempted again:
            // - the store's permission to take over the key range of a merged shard is valid for one attempt only;
            // - so is the retry of an entry that stalled at a corrupt value;
            // - a recovery from quorum loss must apply its whole log in one ready cycle.
            let must_block = is_takeover_allowed || stall.is_some() || self.has_left_group;
            let mode = if must_block { ReadBlockingMode::Blocking } else { self.apply_queue.blocking_mode() };
            let applied = mode.run_in_this_mode(|| {
                self.discard_corrupt_row(stall.as_deref(), batch)?;
                self.apply_entry(&entry, std::mem::take(&mut is_takeover_allowed), batch, out)
            });
            if let Err(error) = applied {
                let is_cache_miss = matches!(error, EngineError::NotCached(_));
                match error {
                    EngineError::NotCached(miss) => self.apply_queue.defer_entry_on_cache_miss(miss),
                    EngineError::CorruptValue(key) => self.apply_queue.stall_on_corrupt_value(key, stall.take()),
                    error => return Err(error),
                }
                // Entries are applied atomically, so roll back the commands of this entry that already ran.
                batch.roll_back(savepoint);
                out.outcomes.truncate(outcomes);
                out.trace_events.truncate(trace_event_count);
                self.machine
                    .as_mut()
                    .expect("only an initialised replica applies entries")
                    .roll_back_to_metadata(&self.apply_state.machine_metadata, is_cache_miss)?;
            } else {
                stall = None;
                self.apply_queue.reset_cache_misses();
            }
            if self.apply_queue.has_deferred_entry() {
                self.defer_committed_entries(std::iter::once(entry).chain(entries).collect());
                break;
            }
            if self.apply_queue.is_blocked() {
                self.defer_committed_entries(entries.collect());
                break;
            }
        }
        Ok(true)
    }

    /// Defers committed entries to the next call of [`Self::ready`].
    #[cold]
    fn defer_committed_entries(&mut self, entries: Vec<Entry>) {
        self.apply_queue.defer(entries, self.config.compact_bytes.min(APPLY_BYTES_MAX.get()));
    }

    /// Applies one entry. An entry that [takes over](Machine::shard_taken_over_by) another shard's key range, as a
    /// merge does, is left unapplied unless `is_takeover_allowed` says that the store has confirmed the range to be
    /// free.
    fn apply_entry(
        &mut self,
        entry: &Entry,
        is_takeover_allowed: bool,
        batch: &mut Batch,
        out: &mut GroupReady<M::Reply, M::Event>,
    ) -> Result<(), EngineError> {
        let machine = self.machine.as_mut().expect("only an initialised replica applies entries");
        let is_conf_change = entry.get_entry_type() != EntryType::EntryNormal;
        let commands: Vec<&[u8]> = match if is_conf_change { &entry.context } else { &entry.data } {
            empty if empty.is_empty() => Vec::new(),
            bytes => format6::decode(bytes)?,
        };
        if let [command] = commands[..]
            && let Some(taken_over) = machine.shard_taken_over_by(command).filter(|_| !is_takeover_allowed)
        {
            self.apply_queue.wait_for_range_takeover(taken_over);
            return Ok(());
        }
        // Leave the proposals registered until the whole entry is applied, because a later command of the entry may
        // still hit an uncached row or a corrupt value, and roll the entry back.
        let mut tokens = self.proposals.tokens_at(entry.index, entry.term).iter().copied();
        let shard = self.shard;
        let replica = self.apply_state.replica;
        let index = entry.index;
        let _sharing = ZeroCopyGuard::of(&entry.data);
        for (command, bytes) in (0..).zip(commands) {
            if !is_conf_change {
                batch.set_source_raft_entry(
                    log_key_array(shard, index),
                    entry.data.as_ptr_range().end.addr() - bytes.as_ptr_range().end.addr(),
                );
            }
            let is_format6 = format6::is_format6(bytes);
            let reply = match is_format6 {
                false => machine.apply(decode(bytes)?, batch)?,
                true => machine.apply_format6(bytes, batch)?,
            };
            if let Some(range) = machine.take_deleted_range() {
                out.trace_events.push(TraceEvent::RangeDeleted {
                    shard,
                    replica,
                    index,
                    command,
                    epoch: machine.epoch(),
                    range,
                });
            }
            // Emit no `RowChanged` trace events for commands that were logged in the old data format 6. Those commands
            // give every value the same key version, so the simulator's model cannot tell their writes apart.
            let mut steps = BTreeMap::new();
            for change in machine.take_changes().filter(|_| self.is_observed_by_simulator && !is_format6) {
                let step = *steps.entry(change.key.clone()).and_modify(|step| *step += 1).or_insert(0);
                out.trace_events.push(TraceEvent::RowChanged { shard, replica, index, command, step, change });
            }
            if is_conf_change && M::is_conf_change_accepted(&reply) {
                let conf = change_membership(&mut self.raft, entry)?;
                self.apply_state.set_conf_state(&conf);
                if self.raft.state == StateRole::Leader {
                    // Send heartbeats right after a membership change. If the change added a replica, its store creates
                    // that replica only when the first heartbeat arrives.
                    self.raft.ping();
                }
            }
            out.outcomes.extend(tokens.next().map(|token| (token, ProposalOutcome::Applied(reply))));
        }
        self.proposals.finish_entry(entry.index, entry.term, &mut out.outcomes);
        // Charge the ready cycle's budget for reading rows only with the bytes read in excess of the entry's own size.
        // The budget then does not keep a follower from applying plain writes as fast as it receives them.
        let extra_bytes = machine.take_bytes_read().saturating_sub(entry.data.len() as u64);
        self.apply_queue.consume_row_read_budget(extra_bytes);
        if machine.take_timestamp_applied_flag() {
            out.last_timestamped_entry =
                Some(TimestampedEntry { index: entry.index, term: entry.term, is_from_snapshot: false });
        }
        let events = machine.take_events();
        if !events.is_empty() && self.raft.state == StateRole::Leader {
            // Broadcast the commit index, so that followers apply this entry (a split, for example) now instead of with
            // the next write.
            self.raft.broadcast_commit();
        }
        out.events.extend(events);
        self.apply_state.applied = entry.index;
        self.apply_state.applied_term = entry.term;
        self.apply_state.rolling_hash = extend_rolling_hash(self.apply_state.rolling_hash, entry);
        self.apply_state.machine_metadata = machine.encode_metadata().into();
        self.recent_state_hashes.record(entry.index, || machine.data_hash());
        out.trace_events.push(TraceEvent::EntryApplied {
            shard: self.shard,
            replica: self.apply_state.replica,
            index: entry.index,
            term: entry.term,
            rolling_hash: self.apply_state.rolling_hash,
            data_hash: if self.is_observed_by_simulator { machine.data_hash() } else { 0 },
        });
        if is_conf_change {
            self.has_new_follower = true;
            self.peers.on_membership_change(&self.raft.prs().iter().map(|(id, _)| *id).collect(), self.ticks);
        }
        Ok(())
    }
}

fn change_membership(raft: &mut Node, entry: &Entry) -> Result<ConfState, EngineError> {
    let corruption_error =
        |error: String| EngineError::CorruptRow(format!("membership entry {}: {error}", entry.index));
    let change = ConfChange::parse_from_bytes(&entry.data).map_err(|error| corruption_error(error.to_string()))?;
    raft.apply_conf_change(&change).map_err(|error| corruption_error(error.to_string()))
}

/// Extends the rolling hash `before` with `entry`.
fn extend_rolling_hash(before: u64, entry: &Entry) -> u64 {
    let stamp = [before, entry.index, entry.term].map(u64::to_be_bytes);
    xxh3_64_with_seed(&entry.data, xxh3_64_with_seed(&entry.context, xxhash_rust::xxh3::xxh3_64(stamp.as_flattened())))
}
