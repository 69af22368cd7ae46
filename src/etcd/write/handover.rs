//! Moves a sequencer to the node that leads the shard of its head.
//!
//! The old sequencer *invites* that node. Each new sequencer first asks its predecessor to *resign*, which that does
//! between two rounds: it stops confirming keep-alives, and answers with the time that each lease has left. A predecessor
//! in a long round answers that it is busy, and stays. Only one that does not answer is replaced by a failover.
//!
//! None of this is needed for safety. After any failure the successor takes over from the rows alone.

use std::{collections::BTreeMap, convert::Infallible, time::Duration};

use matrixkv_base::{
    buggify::{AnyEnv, buggify},
    probe::probe,
    types::ClusterVersion,
};

use super::writer::Writer;
use crate::{
    format::{
        Cause, Error,
        call::{Command, Reply},
        rows::Head,
    },
    mvcc::Mirror,
};

/// The time for a predecessor's node to answer. Each failover from a silent node takes that much longer.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// That node waits so long for the end of its sequencer's round, and then says that it is busy.
pub(crate) const ROUND_WAIT: Duration = Duration::from_millis(300);
/// The interval at which a sequencer looks where the head is led. It moves if it finds the same other node twice.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A stopping node tries for so long to hand a sequencer over, and beyond that only while it is in a round.
const LEAVE_WITHIN: Duration = Duration::from_secs(2);
/// The pause between two of those tries.
const LEAVE_POLL: Duration = Duration::from_millis(20);

/// Asks the sequencer of `head` to resign, and gives the remaining time of its leases. That is empty for a failover.
pub(crate) async fn depose(mirror: &Mirror, head: &Head) -> Result<BTreeMap<i64, Duration>, Error> {
    let host = mirror.host();
    if head.node == 0 || head.node == host.identity().1 || !host.knows(ClusterVersion::ETCD_MOVES) {
        return Ok(BTreeMap::new());
    }
    buggify!(AnyEnv, Etcd, "etcd-resignation-lost", return Ok(BTreeMap::new()));
    match mirror.call(head.node, Command::Resign(head.sequencer), host.patience(ANSWER_WITHIN)).await {
        Ok(Reply { leases, millis_left, .. }) => {
            probe!(Etcd, !leases.is_empty(), "an etcd sequencer hands the timers of its leases over");
            Ok(leases.into_iter().zip(millis_left.into_iter().map(Duration::from_millis)).collect())
        }
        Err(why) if why.is(Cause::Busy) => {
            probe!(Etcd, "an etcd sequencer is too busy to resign");
            Err(why)
        }
        Err(_) => {
            probe!(Etcd, "an etcd sequencer is replaced by a failover");
            Ok(BTreeMap::new())
        }
    }
}

/// Stops the keep-alives on this node, and gives the answer to [`Command::Resign`].
pub(super) fn resign(writer: &Writer) -> Reply {
    let now = writer.host().now();
    let remaining = writer.life().resign(now);
    let (leases, millis_left) = remaining.into_iter().map(|(id, left)| (id, left.as_millis() as u64 + 1)).unzip();
    Reply { leases, millis_left, ..Reply::default() }
}

/// The node that should have the sequencer, if that is another one.
fn successor(mirror: &Mirror) -> Option<u64> {
    let host = mirror.host();
    host.leader_of(&mirror.rows.head(), 0).filter(|leader| *leader != host.identity().1)
}

/// Starts a sequencer on `node`, if that leads the shard of the head.
async fn invite(mirror: &Mirror, node: u64) {
    // The caller looks again whether it has worked.
    let _ = mirror.call(node, Command::Follow(0), mirror.host().patience(ANSWER_WITHIN)).await;
}

/// Hands the sequencer of a stopping node over. The node may not know yet who has got its leadership, and its answer to
/// the successor must still leave. So it stays until the head names another node.
pub(crate) async fn leave(writer: &Writer) {
    let mirror = &writer.mirror;
    let (host, began) = (mirror.host(), mirror.host().now());
    let is_alone = host.nodes().len() < 2;
    while !is_alone && (writer.life().is_in_round() || host.now().since(began) < LEAVE_WITHIN) {
        if let Some(node) = successor(mirror) {
            probe!(Etcd, "a stopping node hands an etcd sequencer over");
            invite(mirror, node).await;
        }
        if let Some(Ok(head)) = host.within(LEAVE_WITHIN, mirror.sync()).await
            && head.node != host.identity().1
        {
            return;
        }
        host.sleep(LEAVE_POLL).await;
    }
}

/// Runs beside a sequencer, and lets it follow the leader of the head's shard.
pub(crate) async fn follow_leader(mirror: &Mirror) -> Infallible {
    let (host, mut before) = (mirror.host(), None);
    loop {
        host.sleep(LOOK_EVERY).await;
        // In an older cluster each move would renew all leases, so that none might ever expire.
        let found = successor(mirror).filter(|_| host.knows(ClusterVersion::ETCD_MOVES));
        if let Some(node) = found.filter(|_| found == before) {
            probe!(Etcd, "an etcd sequencer follows the leader of its shard");
            invite(mirror, node).await;
        }
        before = found;
    }
}
