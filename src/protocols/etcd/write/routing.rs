//! Routes commands to the write sequencer. A sequencer starts on the node that leads the shard of the head (the
//! keyspace's metadata row), so that a commit needs no extra network hop. When leadership moves, commands go to the new
//! leader, which then [takes over](super::handover).
//!
//! Routing affects only performance and liveness. A sequencer on any other node would be equally safe.

use std::{sync::Arc, time::Duration};

use matrixkv_base::probe::probe;

use super::{forward, handover, lessor, sequencer, writer::KeyspaceWriter};
use crate::{
    format::{
        Error, ErrorCause,
        call::{Command, Reply},
    },
    mvcc::KeyspaceCache,
};

/// The initial delay before a command is retried. It doubles up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(160);
/// How long [`Command::PollForRevisionAfter`] waits for a new revision.
pub(super) const REVISION_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum number of attempts that an idempotent command gets. One attempt may take at most the request timeout
/// divided by this number.
const IDEMPOTENT_COMMAND_ATTEMPTS_MIN: u32 = 3;
/// No retry starts once the remaining time is less than the request timeout divided by this number.
const RETRY_CUTOFF_TIMEOUT_DIVISOR: u32 = 10;

/// Tracks one caller's failed attempts to reach the sequencer (the task that orders a keyspace's writes), in order to
/// choose the next node to try.
#[derive(Default)]
pub(super) struct SequencerLocator {
    failed_attempts: usize,
    /// The id of the write sequencer that the caller last failed to reach, if any.
    failed_sequencer: Option<u64>,
    /// Whether the next attempt skips the leader of the shard that holds the keyspace's head (metadata) row, and goes
    /// to the last known write sequencer instead. Set after that leader has failed to take over, or after the sequencer
    /// has responded that it is busy.
    prefers_known_sequencer: bool,
}

impl SequencerLocator {
    /// Returns the node of the last known sequencer, unless an attempt to reach that sequencer has failed.
    fn known_sequencer_node(&self, cache: &KeyspaceCache) -> Option<u64> {
        cache
            .cached_head()
            .filter(|head| head.node != 0 && Some(head.sequencer) != self.failed_sequencer)
            .map(|head| head.node)
    }

    /// Returns the node to try next. Prefers the leader of the shard with the keyspace's head row, because a write
    /// sequencer on a former leader may be frozen and would leave a write hanging.
    pub fn next_node_to_try(&self, writer: &KeyspaceWriter) -> Option<u64> {
        let host = writer.host();
        let leader = |failures| host.leader_of(&writer.cache.row_keys.head_row_key(), failures);
        let Some(node) = self.known_sequencer_node(&writer.cache) else { return leader(self.failed_attempts) };
        if self.prefers_known_sequencer {
            return Some(node);
        }
        leader(0).or(Some(node))
    }

    pub fn has_sequencer_call_failed(&self) -> bool {
        self.failed_sequencer.is_some()
    }

    /// Sends `command` once to the node `target`, or fails with `NoLeader` if that is `None`. Records the result for
    /// the next choice of [`Self::next_node_to_try`].
    pub async fn send(
        &mut self,
        writer: &Arc<KeyspaceWriter>,
        target: Option<u64>,
        command: &Command,
        timeout: Duration,
    ) -> Result<Reply, Error> {
        let cache = &writer.cache;
        let sequencer = cache.cached_head().map(|head| head.sequencer);
        let is_successor = self.known_sequencer_node(cache).is_some_and(|node| Some(node) != target);
        let outcome = match target {
            None => Err(ErrorCause::NoLeader.into()),
            Some(node) if node == writer.host().cluster_and_node_id().1 => {
                execute(writer, command.clone(), timeout).await
            }
            Some(node) => {
                probe!(Etcd, !command.is_idempotent(), "an etcd write goes to the sequencer on another node");
                forward::send(writer, node, command, timeout).await
            }
        };
        *self = match &outcome {
            // There are two cases. Either the current sequencer (the task that orders the keyspace's writes) is alive
            // but busy. Or the request went to a shard leader that should have taken over as the sequencer, but could
            // not. In both cases, send the next attempt to the node of the current sequencer.
            Err(error) if error.is(ErrorCause::Busy) || error.is_transient() && is_successor => {
                SequencerLocator { prefers_known_sequencer: true, ..SequencerLocator::default() }
            }
            Err(error) if error.is_transient() => {
                let failed_attempts = if self.failed_sequencer == sequencer { self.failed_attempts + 1 } else { 0 };
                SequencerLocator { failed_attempts, failed_sequencer: sequencer, prefers_known_sequencer: false }
            }
            _ => SequencerLocator::default(),
        };
        outcome
    }
}

/// Sends `command` to the sequencer and returns its reply. Retries only if the command certainly had no effect, or is
/// idempotent.
pub(crate) async fn send_to_sequencer(writer: &Arc<KeyspaceWriter>, command: Command) -> Result<Reply, Error> {
    let cache = &writer.cache;
    let host = cache.host();
    let timeout = cache.limits().request_timeout;
    let deadline = host.now() + timeout;
    let mut pause = BACKOFF_MIN;
    let mut locator = SequencerLocator::default();
    if cache.cached_head().is_none() {
        cache.read_linearizable_head().await?;
    }
    loop {
        let remaining = deadline.since(host.now());
        let attempt_timeout =
            if command.is_idempotent() { remaining.min(timeout / IDEMPOTENT_COMMAND_ATTEMPTS_MIN) } else { remaining };
        let error = match locator.send(writer, locator.next_node_to_try(writer), &command, attempt_timeout).await {
            Err(error) if error.may_have_happened() && command.is_idempotent() => error,
            Err(error) if !error.may_have_happened() && error.is_transient() => error,
            outcome => return outcome,
        };
        host.sleep(pause.min(deadline.since(host.now()))).await;
        pause = BACKOFF_MAX.min(pause * 2);
        // Before retrying, reread the keyspace's head row, which identifies its current write sequencer. Another node
        // may have just taken over, and a retry sent to a different node could cause a second takeover.
        host.with_timeout(deadline.since(host.now()), cache.read_linearizable_head()).await;
        // Do not retry with almost no time left, because a write would then time out with an unknown outcome.
        if deadline.since(host.now()) <= timeout / RETRY_CUTOFF_TIMEOUT_DIVISOR {
            return Err(error);
        }
    }
}

/// Executes `command` on this node. Fails with [`ErrorCause::NoLeader`] unless the sequencer (the task that orders a
/// keyspace's writes) runs here or may start here.
pub(crate) async fn execute(writer: &Arc<KeyspaceWriter>, command: Command, timeout: Duration) -> Result<Reply, Error> {
    let cache = &writer.cache;
    let host = cache.host();
    if let Command::ResignSequencer(sequencer_id) = command {
        let is_active = writer.state().is_active(sequencer_id);
        let reply = if is_active {
            sequencer::submit_and_wait(writer, command, handover::SEQUENCER_RESIGN_TIMEOUT).await
        } else {
            None
        };
        // If the sequencer has not confirmed that it stopped, hand over its lease timers on its behalf, unless it is
        // still making progress. That works even if its task has exited in the meantime, because the timers outlive the
        // task.
        return reply.filter(Result::is_ok).unwrap_or_else(|| handover::resign_if_stalled(writer, sequencer_id));
    }
    if !writer.has_sequencer()
        && host.leader_of(&cache.row_keys.head_row_key(), 0) != Some(host.cluster_and_node_id().1)
    {
        return Err(ErrorCause::NoLeader.into());
    }
    if let Command::ForwardedWrites(all) = command {
        return Box::pin(forward::execute_forwarded_writes(writer, all.encoded, timeout)).await;
    }
    if let Command::KeepLeaseAlive(id) = command {
        sequencer::submit(writer, None);
        return host.with_timeout(timeout, lessor::keep_alive(writer, id)).await.unwrap_or(Err(Error::UNKNOWN));
    }
    if let Command::PollForRevisionAfter(revision) = command {
        sequencer::submit(writer, None);
        cache.wait_for_revision_after(revision, REVISION_POLL_TIMEOUT).await;
        return Ok(Reply { head: cache.cached_head().map(Box::new), ..Reply::default() });
    }
    sequencer::submit_and_wait(writer, command, timeout).await.unwrap_or(Err(Error::UNKNOWN))
}
