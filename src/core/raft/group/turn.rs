//! The way of a command through the group. [`Group::propose`] queues it. [`Group::ready`] packs the queued commands
//! into log entries, and applies the entries that are committed. [`Group::advance`] hears that the batch of the
//! turn is saved.
//!
//! Entries, votes and applied data go into that batch, and the messages that depend on it wait for the commit.

use super::*;
use crate::probe::probe;

impl<M: Machine> Group<M> {
    /// Queues a command for the next turn's log entry. A membership change is appended at once. A later turn reports
    /// the outcome under `token`.
    pub fn propose(&mut self, token: Token, command: &M::Command) -> Result<(), Refused> {
        // A refused proposal wakes the group too: the router may have come to a follower because the leader is gone.
        self.wake_for_request();
        if !self.leads() {
            return Err(Refused::NotLeader);
        }
        if self.has_successor() {
            probe!(Raft, "a write reaches a leader that hands over");
            return Err(Refused::Transferring);
        }
        if self.proposals.len() >= self.config.proposals_max {
            return Err(Refused::Overloaded);
        }
        let (encoded, row_use) = (encode(command), M::row_use(command));
        if encoded.len() as u64 > self.config.max_entry_bytes && row_use != RowUse::Brings {
            return Err(Refused::TooLarge);
        }
        match M::membership(command) {
            Some(change) => self.propose_membership(token, change, encoded),
            None => {
                self.proposals.queued.push((token, encoded, row_use));
                Ok(())
            }
        }
    }

    fn propose_membership(&mut self, token: Token, change: MemberChange, encoded: Vec<u8>) -> Result<(), Refused> {
        // With a change pending raft-rs would append an empty entry, which looks like success.
        if self.raft.has_pending_conf() {
            probe!(Raft, "a membership change meets another one");
            return Err(Refused::ChangePending);
        }
        let (change_type, replica) = match change {
            MemberChange::Put(peer) if peer.role == PeerRole::Voter => (ConfChangeType::AddNode, peer.replica),
            MemberChange::Put(peer) => (ConfChangeType::AddLearnerNode, peer.replica),
            MemberChange::Remove(replica) if replica == self.row.replica => return Err(Refused::IsLeader),
            MemberChange::Remove(replica) if !self.may_remove(replica) => return Err(Refused::NeededVoter),
            MemberChange::Remove(replica) => (ConfChangeType::RemoveNode, replica),
        };
        planted!(PhantomVoter, let change_type = {
            if change_type == ConfChangeType::AddLearnerNode { ConfChangeType::AddNode } else { change_type }
        });
        let change = ConfChange { change_type, node_id: replica.0, ..Default::default() };
        let context = encode(&vec![Bytes::from(encoded)]);
        self.flush_proposals();
        self.raft.propose_conf_change(context, change).map_err(|_| Refused::Overloaded)?;
        self.appended(vec![token]);
        Ok(())
    }

    /// Whether [`Self::ready`] would have something to do. There is nothing until [`Self::advance`], since a store may
    /// look at a group twice in a turn.
    pub fn has_work(&self) -> bool {
        self.outstanding.is_none() && self.has_input()
    }

    /// Whether this replica leads, and has entries that are not committed.
    pub fn awaits_followers(&self) -> bool {
        let log = &self.raft.raft_log;
        self.leads() && log.committed < log.last_index()
    }

    fn has_input(&self) -> bool {
        self.reads.is_due(self.readable_index()) || self.has_more_than_reads()
    }

    /// The reads that can be answered from the view, in place of [`Self::ready`]; `None` if that has more to do.
    pub(crate) fn take_reads_alone(&mut self) -> Option<Vec<Token>> {
        let is_alone = self.outstanding.is_none() && !self.has_more_than_reads();
        is_alone.then(|| self.reads.due(self.readable_index()))
    }

    fn has_more_than_reads(&self) -> bool {
        self.raft.has_ready()
            || self.unapplied.has_work() && !self.withholds_entries()
            || self.must_cut_log()
            || !self.proposals.queued.is_empty()
            || self.may_ask()
            || self.raft.store().is_waited_for()
            || !self.unfilled_snapshots.is_empty()
            || !self.next_ready.outcomes.is_empty()
            || !self.next_ready.refused_reads.is_empty()
            || !self.next_ready.facts.is_empty()
    }

    /// Fills `batch`, and gives messages and results. `batch` must be committed and [`Self::advance`] called before the
    /// next `step`.
    pub fn ready(&mut self, batch: &mut Batch) -> Result<GroupReady<M::Reply, M::Event>, EngineError> {
        assert!(self.outstanding.is_none(), "{}: ready before advance", self.shard);
        let batch_must_sync = batch.must_sync();
        // The view is as of the last advance, so it shows what was applied then.
        let applied_in_view = self.row.applied;
        self.flush_proposals();
        self.move_fence();
        self.flush_reads();
        let mut out = std::mem::take(&mut self.next_ready);
        out.facts.extend(self.new_commit());
        self.read_entries(batch.view())?;
        self.fill_snapshots(batch.view(), &mut out)?;
        let mut ready = self.raft.ready();
        for state in ready.take_read_states() {
            probe!(
                Raft,
                state.index > applied_in_view && !self.leads(),
                "a follower's read index is ahead of what it has applied"
            );
            self.reads.confirm(&state.request_ctx, state.index.max(self.fence.index));
        }
        probe!(
            Raft,
            !ready.snapshot().is_empty() && self.reads.is_due(applied_in_view),
            "a confirmed read waits while a snapshot is installed"
        );
        out.reads.extend(self.reads.due(self.readable_index()));
        // raft-rs lets a leader's messages leave before the commit. But the only voter of a group leads before its own
        // vote is durable, and after a crash it could lead the same term again. So its first messages wait too.
        let is_vote_durable = ready.hs().is_none_or(|hard| hard.term == self.raft.store().vote().0);
        let has_unapplied_conf_change = self.has_unapplied_conf_change();
        let leader_messages = if is_vote_durable && !has_unapplied_conf_change {
            &mut out.send_before_commit
        } else {
            &mut out.send_after_commit
        };
        self.collect_messages(ready.take_messages(), leader_messages);
        self.release_read_indexes(leader_messages);
        self.quiescence.is_announcing = false;
        self.collect_messages(ready.take_persisted_messages(), &mut out.send_after_commit);
        if !ready.snapshot().is_empty() {
            // A snapshot reaches beyond the commit index, so it covers the entries that were about to be applied.
            let covered = self.unapplied.len();
            planted!(ApplyBehindSnapshot, let covered = 0);
            self.unapplied.skip(covered);
            self.install(ready.snapshot().clone(), batch, &mut out)?;
            out.timed = Some(Timed { index: self.row.applied, term: self.row.applied_term, is_snapshot: true });
        }
        if self.has_observer && (!ready.entries().is_empty() || !ready.snapshot().is_empty()) {
            let (term, index) = self.log_end();
            out.facts.push(Fact::Logged { shard: self.shard, replica: self.row.replica, index, term, is_new: true });
        }
        self.raft.mut_store().append(ready.take_entries(), batch);
        let before = self.raft.store().vote();
        if let Some(hard) = ready.hs() {
            let hard = hard.clone();
            self.raft.mut_store().set_hard(hard, batch);
            let (term, vote) = self.raft.store().vote();
            if (term, vote) != before {
                out.facts.push(Fact::Voted { shard: self.shard, replica: self.row.replica, term, vote });
            }
        }
        self.unapplied.push(ready.take_committed_entries());
        let is_withheld = self.withholds_entries();
        probe!(Raft, is_withheld && self.unapplied.len() > 0, "a witness leaves committed entries unapplied");
        let entries = if is_withheld { Vec::new() } else { self.unapplied.take_entries() };
        let changes_members = entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal);
        let has_applied = self.apply(entries, batch, &mut out)?;
        self.raft.mut_store().forget_applied(applied_in_view);
        let has_compacted = self.compact(applied_in_view, batch);
        if has_applied || has_compacted {
            self.row.write(self.shard, batch);
        }
        // On disk the commit index must not be behind the applied index. That of a change of members must be durable
        // before a message reveals it.
        if ready.hs().is_none() && (has_applied || has_compacted || has_unapplied_conf_change) {
            self.raft.store().write_hard(batch);
        }
        // A recovery takes the whole log for committed, but may stop before a merge. A restart forgets the recovery,
        // so it must forget that commit index too: the merge would take rows that the order then discards.
        if self.has_left {
            self.raft.store().write_hard_up_to(self.row.applied, batch);
        }
        planted!(AppliedAhead, {
            let log = &self.raft.raft_log;
            if self.machine.is_some() && log.committed > self.row.applied {
                let term = log.term(log.committed).expect("what is committed is in the log");
                GroupRow { applied: log.committed, applied_term: term, ..self.row.clone() }.write(self.shard, batch);
            }
        });
        // Applied data may be lost with the power: they are applied again from the log, which a majority has on disk. A
        // membership may not, or the restarted replica would ask for votes of replicas that are gone. Events may not
        // either, since the store handles each once.
        let changes_only_rows = out.events.is_empty() && !changes_members && !has_unapplied_conf_change;
        let must_sync = ready.must_sync();
        planted!(VoteWithoutSync, let must_sync = {
            must_sync && !(self.raft.raft_log.unstable_entries().is_empty() && ready.snapshot().is_empty())
        });
        if changes_only_rows && !batch_must_sync && !must_sync {
            batch.skip_sync();
        } else if changes_only_rows
            && !batch_must_sync
            && ready.snapshot().is_empty()
            && before == self.raft.store().vote()
        {
            batch.defer_sync();
        }
        self.outstanding = Some(Box::new(ready));
        Ok(out)
    }

    /// The commit index of this leader, if it has risen. Only applied entries change the voters, so at the start of a
    /// turn they are still those by which raft-rs has counted.
    fn new_commit(&mut self) -> Option<Fact> {
        let raft = &self.raft;
        let (index, term) = (raft.raft_log.committed, raft.term);
        if !self.has_observer || index <= self.reported_commit || !self.leads() || !raft.commit_to_current_term() {
            return None;
        }
        self.reported_commit = index;
        Some(Fact::Committed { shard: self.shard, replica: self.row.replica, index, term, voters: self.voters() })
    }

    /// Batches queued commands into entries of at most `batch_bytes_max`, or of one command. A command that may copy
    /// a row ends its entry, so that a turn can stop after it.
    fn flush_proposals(&mut self) {
        let mut queued = std::mem::take(&mut self.proposals.queued).into_iter().peekable();
        while queued.peek().is_some() {
            let (mut tokens, mut commands, mut bytes) = (Vec::new(), Vec::new(), 0);
            let mut reads = 0;
            while let Some((token, command, row_use)) = queued.next_if(|(_, command, row_use)| {
                bytes == 0 || bytes + command.len() as u64 <= self.config.batch_bytes_max && *row_use != RowUse::Brings
            }) {
                bytes += command.len() as u64;
                tokens.push(token);
                commands.push(Bytes::from(command));
                reads += u32::from(row_use == RowUse::Reads);
                if matches!(row_use, RowUse::Copies | RowUse::Brings) || reads == ROW_READS_MAX.get() {
                    break;
                }
            }
            match self.raft.propose(encode(&commands)) {
                Ok(()) => self.appended(tokens),
                Err(_) => {
                    let refused = tokens.into_iter().map(|token| (token, Outcome::Refused(Refused::Overloaded)));
                    self.next_ready.outcomes.extend(refused);
                }
            }
        }
    }

    fn appended(&mut self, tokens: Vec<Token>) {
        let index = self.raft.raft_log.last_index();
        self.proposals.appended(index, self.raft.term, tokens);
    }

    /// Reads the entries that lagging followers need, and lets raft-rs send them.
    fn read_entries(&mut self, view: &View) -> Result<(), EngineError> {
        for wanted in self.raft.mut_store().take_wanted() {
            // An acknowledgement makes raft-rs ask again.
            let Some(credit) = self.credit_from(wanted.from) else { continue };
            let (bytes_max, patience) = (self.read_bytes_max.min(credit), self.take_log_patience());
            match patience.run(|| self.raft.mut_store().read(&wanted, bytes_max, view)) {
                Ok(()) => self.raft.on_entries_fetched(wanted.context),
                Err(EngineError::Cold(miss)) => self.wait_for_log(wanted, miss),
                Err(error) => return Err(error),
            }
        }
        self.raft.mut_store().forget_read();
        Ok(())
    }

    /// Before [`Self::advance`]: the entries of this turn are in the journal, and not durable yet. They may be applied
    /// once others have committed them, since their rows follow them in the journal. A leader counts itself only after
    /// [`Self::synced`], so it gives term and index of its last entry for that.
    pub(crate) fn stage(&mut self) -> Option<(u64, u64)> {
        let (last, leads) = (self.log_end(), self.leads());
        let has_staged = self.outstanding.is_some() && self.raft.raft_log.persisted != last.1;
        planted!(CountOwnBeforeSync, let has_staged = has_staged && !leads);
        if !has_staged {
            return None;
        }
        self.raft.allow_applying_unsynced();
        leads.then_some(last)
    }

    /// The entries up to this one of [`Self::stage`] are durable. Whether that commits some.
    pub(crate) fn synced(&mut self, (term, index): (u64, u64)) -> bool {
        let leads = self.leads() && self.raft.term == term;
        probe!(
            Raft,
            leads && self.raft.raft_log.committed >= index,
            "followers commit an entry before their leader has synced it"
        );
        leads && self.raft.count_own_log(term, index)
    }

    /// The batch of the last [`Self::ready`] is committed. Gives messages that may leave now.
    pub fn advance(&mut self) -> Vec<Outgoing> {
        let Some(ready) = self.outstanding.take() else { return Vec::new() };
        let farewell = self.step_down_if_removed();
        let mut light = self.raft.advance(*ready, self.row.applied);
        self.unapplied.push(light.take_committed_entries());
        let (mut messages, mut after) = (Vec::new(), Vec::new());
        self.collect_messages(farewell, &mut messages);
        self.collect_messages(
            light.take_messages(),
            if self.has_unapplied_conf_change() { &mut after } else { &mut messages },
        );
        self.next_ready.send_after_commit.extend(after);
        if let Some(message) = self.hand_over.take_delayed() {
            self.take_over(*message);
        }
        self.transfer_when_decided();
        self.notice_role_change();
        self.assert_invariants();
        messages
    }

    /// Whether this leader's messages reveal a committed membership change that is not durable here yet. They must wait
    /// for the sync. Example: one of two replicas is removed, hears of it, and is destroyed. If the leader then
    /// restarted without the change, it would need the vote of the destroyed replica, and never lead again.
    fn has_unapplied_conf_change(&self) -> bool {
        planted!(AnnounceUnsavedChange, return false);
        let raft = &self.raft;
        self.leads() && (self.row.applied + 1..=raft.raft_log.committed).contains(&raft.pending_conf_index)
    }
}
