//! Ends a lasting call whose user, deadline or leader is gone.

use std::{pin::pin, time::Duration};

use matrixkv_base::types::Instant;

use super::session::Session;
use crate::{
    format::{Status, schema::Field},
    mvcc::Mirror,
};

/// The interval at which the user of a stream, and the contact of its node with the cluster, are checked.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// A stream that demands a leader reads the head if its node has not done so for this time.
const HEAD_AGE_MAX: Duration = Duration::from_secs(1);
/// It ends if the cluster gives no answer in this time, so that its client tries another node. etcd waits as long.
pub(crate) const LEADER_WITHIN: Duration = Duration::from_secs(3);

/// All that the head of a call asks for.
#[derive(Clone, Copy)]
pub(crate) struct Wishes {
    /// Whether the call is to fail on a node that is cut off, so that its client tries another one.
    pub needs_leader: bool,
    /// The time at which its client gives up.
    pub deadline: Option<Instant>,
    /// The fields of a response, if it has JSON.
    pub json: Option<&'static [Field]>,
}

/// Fails when a stream must end, whether it is busy, idle or waits for its client.
pub(crate) async fn guard(session: &Session, wishes: Wishes) -> Result<(), Status> {
    let host = session.mirror().host();
    loop {
        let left = wishes.deadline.map(|deadline| deadline.since(host.now()));
        if left == Some(Duration::ZERO) {
            return Err(Status::DEADLINE_EXCEEDED);
        }
        host.sleep(left.unwrap_or(CHECK_EVERY).min(CHECK_EVERY)).await;
        session.demand_current()?;
        if wishes.needs_leader {
            let mirror = session.mirror();
            if host.now().since(mirror.confirmed()) > HEAD_AGE_MAX {
                let mut sync = pin!(mirror.sync());
                while host.within(CHECK_EVERY, &mut sync).await.is_none() {
                    demand_leader(mirror)?;
                }
            }
            demand_leader(mirror)?;
        }
    }
}

/// Fails on a node that is out of touch. The one fact ends streams and refuses new calls, so that a client whose stream
/// has ended does not wait at the same node again. A quick refusal, such as one for overload, counts only if it lasts.
pub(crate) fn demand_leader(mirror: &Mirror) -> Result<(), Status> {
    let host = mirror.host();
    let (unanswered, is_cut_off) = (mirror.unanswered_for(), host.is_cut_off());
    if unanswered < CHECK_EVERY && !is_cut_off {
        return Ok(());
    }
    let patience = host.patience(LEADER_WITHIN);
    // No other node could read the head then. The host needs some time to find that out, so it is asked early.
    let is_stall = host.has_waited_for_disks(&mirror.rows.head(), patience);
    if (is_cut_off || unanswered >= patience) && !is_stall { Err(Status::NO_LEADER) } else { Ok(()) }
}
