//! Moves a keyspace's write sequencer (the task that orders its writes) to the node that leads the shard with the
//! keyspace's metadata row.
//!
//! A new sequencer first asks its predecessor to *resign*. The predecessor does so between two batches of writes: it
//! stops acknowledging lease keep-alives, and responds with the remaining time of each lease. A predecessor in the
//! middle of a long batch responds that it is busy, and stays as long as it makes progress. A stalled predecessor, for
//! example on a hung disk, abandons its batch. If the predecessor does not respond, the successor performs a failover.
//!
//! Safety does not depend on the handover. After any failure, the successor recovers from the stored rows alone.

use std::{collections::BTreeMap, time::Duration};

use matrixkv_base::{buggify::buggify, probe::probe, types::Instant};

use super::writer::KeyspaceWriter;
use crate::{
    format::{
        Error, ErrorCause,
        call::{Command, Reply},
        rows::Head,
    },
    mvcc::KeyspaceCache,
};

/// How long a new sequencer (the task that orders a keyspace's writes) waits for a response from the node of the
/// sequencer that it replaces. A failover from an unresponsive node is delayed by this much.
const PREVIOUS_SEQUENCER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node waits for its sequencer to finish the current batch of commands, after being asked to make it
/// resign.
pub(super) const SEQUENCER_RESIGN_TIMEOUT: Duration = Duration::from_millis(300);
/// The minimum time without progress after which a sequencer counts as stalled, assuming low network latency.
const SEQUENCER_STALL_TIMEOUT: Duration = Duration::from_millis(800);
/// How long a stopping node tries to hand over a sequencer. It keeps trying beyond that only while the sequencer is
/// working on a batch of commands.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between two handover attempts of a stopping node.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Asks the write sequencer named in `head` (the keyspace's metadata row) to resign, and returns the remaining time of
/// each lease. The map is empty if that sequencer could not hand over its leases, as in a failover. `head` must have
/// been read after the time `began`, because that read confirms that this node has led the head's shard since then.
pub(super) async fn ask_sequencer_to_resign(
    writer: &KeyspaceWriter,
    head: &Head,
    began: Instant,
) -> Result<BTreeMap<i64, Duration>, Error> {
    let cache = &writer.cache;
    let host = cache.host();
    if head.node == host.cluster_and_node_id().1 {
        return Ok(writer.resign(head.sequencer));
    }
    if head.node == 0 {
        return Ok(BTreeMap::new());
    }
    // Take over only if a linearizable read has confirmed since `began` that this node leads the shard with the
    // keyspace's head row. A node with a hung disk still believes that it is the leader, and would keep taking the
    // keyspace back from the real one.
    if !host.has_led_since(&cache.row_keys.head_row_key(), began) {
        return Err(ErrorCause::NoLeader.into());
    }
    buggify!(Etcd, "etcd-resignation-lost", return Ok(BTreeMap::new()));
    match cache
        .send_command_to_node(
            head.node,
            Command::ResignSequencer(head.sequencer),
            host.add_round_trip_margin(PREVIOUS_SEQUENCER_TIMEOUT),
        )
        .await
    {
        Ok(Reply { leases, remaining_millis, .. }) => {
            probe!(Etcd, !leases.is_empty(), "an etcd sequencer hands the timers of its leases over");
            Ok(leases.into_iter().zip(remaining_millis.into_iter().map(Duration::from_millis)).collect())
        }
        Err(error) if error.is(ErrorCause::Busy) => {
            probe!(Etcd, "an etcd sequencer is too busy to resign");
            Err(error)
        }
        Err(_) => {
            probe!(Etcd, "an etcd sequencer is replaced by a failover");
            Ok(BTreeMap::new())
        }
    }
}

/// Stops acknowledging keep-alives on this node, and returns the reply to [`Command::ResignSequencer`].
pub(super) fn resign(writer: &KeyspaceWriter, sequencer_id: u64) -> Reply {
    let remaining = writer.resign(sequencer_id);
    let (leases, remaining_millis) = remaining.into_iter().map(|(id, time)| (id, time.as_millis() as u64 + 1)).unzip();
    Reply { leases, remaining_millis, ..Reply::default() }
}

/// Replies to a [`Command::ResignSequencer`] that the sequencer (the task that orders a keyspace's writes) has not
/// handled within [`SEQUENCER_RESIGN_TIMEOUT`]. Fails with [`ErrorCause::Busy`] if the sequencer is still making
/// progress, and otherwise makes it resign.
pub(super) fn resign_if_stalled(writer: &KeyspaceWriter, sequencer_id: u64) -> Result<Reply, Error> {
    let host = writer.host();
    let timeout = host.add_round_trip_margin(SEQUENCER_STALL_TIMEOUT);
    let now = host.now();
    let state = writer.state();
    if state.is_active(sequencer_id) && !state.is_stalled(timeout, now) {
        return Err(ErrorCause::Busy.into());
    }
    probe!(Etcd, state.is_active(sequencer_id), "a stalled etcd sequencer gives its round up for a successor");
    drop(state);
    Ok(resign(writer, sequencer_id))
}

/// Returns the node that should run the sequencer, unless that is this node.
fn next_sequencer_node(cache: &KeyspaceCache) -> Option<u64> {
    let host = cache.host();
    host.leader_of(&cache.row_keys.head_row_key(), 0).filter(|leader| *leader != host.cluster_and_node_id().1)
}

/// Asks `node` to start a write sequencer, which it does if it leads the shard of the head (the keyspace's metadata
/// row).
async fn request_takeover(cache: &KeyspaceCache, node: u64) {
    // Ignore the result: the caller reads the keyspace's metadata row to see whether the write sequencer has moved.
    let _ = cache
        .send_command_to_node(
            node,
            Command::PollForRevisionAfter(0),
            cache.host().add_round_trip_margin(PREVIOUS_SEQUENCER_TIMEOUT),
        )
        .await;
}

/// Hands over the sequencer (the task that orders a keyspace's writes) of a stopping node, and waits until another node
/// has taken over. Waiting is necessary because this node may not know the new leader yet, and because it must still
/// send its lease timers to the successor.
pub(crate) async fn hand_over(writer: &KeyspaceWriter) {
    let cache = &writer.cache;
    let host = cache.host();
    let began = cache.host().now();
    let is_alone = host.nodes().len() < 2;
    while !is_alone && (writer.state().is_processing_jobs() || host.now().since(began) < HANDOVER_TIMEOUT) {
        if let Some(node) = next_sequencer_node(cache) {
            probe!(Etcd, "a stopping node hands an etcd sequencer over");
            request_takeover(cache, node).await;
        }
        if let Some(Ok(head)) = host.with_timeout(HANDOVER_TIMEOUT, cache.read_linearizable_head()).await
            && head.node != host.cluster_and_node_id().1
        {
            return;
        }
        host.sleep(HANDOVER_POLL_INTERVAL).await;
    }
}
