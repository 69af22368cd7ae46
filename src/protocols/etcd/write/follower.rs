//! The background task that refreshes a node's cache of a keyspace, and makes sure that the keyspace's leases expire
//! even if no client writes. It runs on nodes whose clients have used the keyspace, and on nodes that have found leases
//! in it.

use std::{sync::Arc, time::Duration};

use super::{
    forward::SEQUENCER_MOVE_CHECK_INTERVAL,
    routing::{REVISION_POLL_TIMEOUT, SequencerLocator},
    writer::KeyspaceWriter,
};
use crate::format::call::Command;

/// The delay after a failed request, and between polls while the sequencer (the task that orders a keyspace's writes)
/// is moving to another node.
const RETRY_DELAY: Duration = Duration::from_millis(160);

/// Keeps a write sequencer running on the leader of the shard with the keyspace's head (metadata) row, so that leases
/// expire even if no client writes. Also keeps this node's cached applied revision fresh and, while there are watch
/// streams, the cached log tail as well.
pub(crate) async fn track_sequencer_and_head(writer: Arc<KeyspaceWriter>) {
    let cache = &writer.cache;
    let host = cache.host();
    let mut locator = SequencerLocator::default();
    loop {
        cache.evict_unused_history();
        if cache.may_be_replaced_by_default() {
            // Check whether `ctl etcd give` has assigned the default keyspace to this keyspace's user, who then no
            // longer uses this one. The return value is not needed: the call caches the owner, and this keyspace's
            // streams end once they see the new owner. After an error, the next iteration retries.
            let _ = cache.shared_resources.read_default_keyspace_owner().await;
        }
        let before = cache.cached_head();
        let is_watched = cache.subscriptions().has_listeners();
        let revision = before.as_ref().map_or(0, |head| head.revision);
        let target = locator.next_node_to_try(&writer);
        let usual_target = SequencerLocator::default().next_node_to_try(&writer);
        // Poll faster while the sequencer (the task that orders the keyspace's writes) is moving, so that this node
        // soon learns of its new node. Until then, this node does not abandon its pending calls to the old node, which
        // may be frozen.
        let is_moving = before.as_ref().is_some_and(|head| head.node != 0 && Some(head.node) != usual_target);
        let pause = if is_moving {
            Some(RETRY_DELAY)
        } else {
            (!is_watched && !locator.has_sequencer_call_failed()).then_some(REVISION_POLL_TIMEOUT)
        };
        let request = async {
            if let Some(pause) = pause {
                host.sleep(pause).await;
            }
            let command = Command::PollForRevisionAfter(if is_watched && !is_moving { revision } else { 0 });
            locator.send(&writer, target, &command, REVISION_POLL_TIMEOUT * 2).await
        };
        let reply = tokio::select! {
            biased;
            reply = request => reply,
            () = cache.subscriptions().wait_for_first_listener() => continue,
            () = wait_for_sequencer_move(&writer, usual_target) => {
                locator = SequencerLocator::default();
                continue;
            }
        };
        let has_failed = reply.is_err();
        let is_current = match (reply.ok().and_then(|reply| reply.head), before, cache.cached_head()) {
            // The cache already has the new revision, as happens when this node commits the keyspace's writes itself.
            (Some(head), _, Some(known)) if known == *head && head.revision > revision => true,
            (Some(head), Some(before), _) if !is_watched && head.generation == before.generation => {
                if head.commits > before.commits {
                    cache.update_from_head_and_log(Some(&before), &head, Vec::new());
                }
                true
            }
            _ => false,
        };
        // Read the keyspace's head (metadata) row even if the cache is current, when recent reads of it have failed.
        // This node rejects requests until such a read succeeds.
        let must_sync = !is_current || cache.unreachable_for() > REVISION_POLL_TIMEOUT;
        if must_sync && cache.read_linearizable_head().await.is_err() || has_failed {
            host.sleep(RETRY_DELAY).await;
        }
    }
}

/// Resolves when this node would forward the keyspace's writes to a node other than `target`.
async fn wait_for_sequencer_move(writer: &KeyspaceWriter, target: Option<u64>) {
    loop {
        writer.host().sleep(SEQUENCER_MOVE_CHECK_INTERVAL).await;
        if SequencerLocator::default().next_node_to_try(writer) != target {
            return;
        }
    }
}
