//! Follows a keyspace on a node whose clients have used it, or that keeps its leases running.

use std::{sync::Arc, time::Duration};

use super::{
    forward::LOOK_EVERY,
    routing::{FOLLOW, Search},
    writer::Writer,
};
use crate::format::call::Command;

/// The pause after a failure.
const PAUSE: Duration = Duration::from_millis(160);

/// Keeps a sequencer running on the leader of the head's shard, so that leases expire although no client writes. It keeps
/// the known mark recent, and for watch streams the tail too.
pub(crate) async fn follow(writer: Arc<Writer>) {
    let mirror = &writer.mirror;
    let host = mirror.host();
    let mut search = Search::default();
    loop {
        mirror.forget_history();
        if mirror.may_be_replaced() {
            // Its streams end by this. The next round tries again.
            let _ = mirror.shared.read_default_owner().await;
        }
        let before = mirror.known();
        let is_watched = mirror.subscriptions().has_listeners();
        let revision = before.as_ref().map_or(0, |head| head.revision);
        let target = search.target(&writer);
        let usual_target = Search::default().target(&writer);
        // Calls that wait at a frozen sequencer end when this node learns of its successor.
        let is_moving = before.as_ref().is_some_and(|head| head.node != 0 && Some(head.node) != usual_target);
        let pause = if is_moving { Some(PAUSE) } else { (!is_watched && !search.has_failed()).then_some(FOLLOW) };
        let ask = async {
            if let Some(pause) = pause {
                host.sleep(pause).await;
            }
            let command = Command::Follow(if is_watched && !is_moving { revision } else { 0 });
            search.send(&writer, target, &command, FOLLOW * 2).await
        };
        let reply = tokio::select! {
            biased;
            reply = ask => reply,
            () = mirror.subscriptions().first_listener() => continue,
            () = until_moved(&writer, usual_target) => {
                search = Search::default();
                continue;
            }
        };
        let has_failed = reply.is_err();
        let is_current = match (reply.ok().and_then(|reply| reply.head), before, mirror.known()) {
            // The sequencer of this node has filled the tail.
            (Some(head), _, Some(known)) if known == *head && head.revision > revision => true,
            (Some(head), Some(before), _) if !is_watched && head.generation == before.generation => {
                if head.commits > before.commits {
                    mirror.learn(Some(&before), &head, Vec::new());
                }
                true
            }
            _ => false,
        };
        // Only an answer ends the refusals of a node that was out of touch.
        let must_sync = !is_current || mirror.unanswered_for() > FOLLOW;
        if must_sync && mirror.sync().await.is_err() || has_failed {
            host.sleep(PAUSE).await;
        }
    }
}

/// Resolves when commands go to another node than `target`.
async fn until_moved(writer: &Writer, target: Option<u64>) {
    loop {
        writer.host().sleep(LOOK_EVERY).await;
        if Search::default().target(writer) != target {
            return;
        }
    }
}
