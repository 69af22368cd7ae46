//! The dialling side: a task for each channel and address that this node sends to.

use std::{sync::Arc, time::Duration};

use super::{
    CONNECT_MAX, Shared,
    connection::{Connection, End},
    dropped,
    goodbye::Writes,
    lock,
    outbox::Outbox,
};
use crate::{
    env::{
        Backoff, Channel, Env, NetworkEvent, Via,
        failures::{SLOW_NAME, TIMED_OUT, cause},
        within,
    },
    log,
};

/// Pauses after a failed connect: the first and the longest.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// An unconnected peer is forgotten if nothing was to be sent for this time.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// A peer that this node sends to.
pub(super) struct Peer<E: Env> {
    pub(super) shared: Arc<Shared<E>>,
    pub(super) channel: Channel,
    pub(super) address: String,
    pub(super) outbox: Arc<Outbox>,
}

impl<E: Env> Peer<E> {
    /// Connects whenever an envelope waits, until the peer is forgotten. After a connection broke it connects at once,
    /// to learn whether the peer is still there.
    pub(super) async fn run(self) {
        let mut rng = self.shared.env.rng();
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let mut was_up = false;
        while was_up || self.wanted().await {
            let backs_off = match self.connect().await {
                Ok(connection) => {
                    was_up = self.serve(connection).await;
                    false
                }
                Err(end) => {
                    // No envelope asked for the first try after a connection, so it makes no pause longer.
                    let was_a_look = std::mem::take(&mut was_up);
                    let is_gone = was_a_look && matches!(end, End::Broken(_));
                    if !was_a_look {
                        self.note_failure(&end);
                    }
                    self.fail(end).await;
                    if is_gone {
                        let (channel, address) = (self.channel, self.address.clone());
                        self.shared.report(NetworkEvent::PeerGone { channel, address }).await;
                    }
                    !was_a_look
                }
            };
            let delay = if backs_off {
                backoff.next_delay()
            } else {
                backoff.reset();
                BACKOFF_MIN
            };
            self.shared.env.sleep(rng.jitter(delay)).await;
            self.outbox.open();
        }
    }

    /// Resolves when an envelope waits; `false` if the peer is forgotten instead.
    async fn wanted(&self) -> bool {
        loop {
            if within(&self.shared.env, FORGET_AFTER, self.outbox.filled()).await.is_some() {
                return true;
            }
            if self.forget() {
                return false;
            }
        }
    }

    /// Forgets this peer, unless an envelope waits by now. Its queue is closed then.
    fn forget(&self) -> bool {
        let mut dialled = lock(&self.shared.dialled);
        if !self.outbox.close_if_empty() {
            return false;
        }
        dialled.get_mut(&self.channel).and_then(|peers| peers.remove(&self.address));
        true
    }

    async fn connect(&self) -> Result<Connection<E>, End> {
        let connect = within(&self.shared.env, CONNECT_MAX, self.shared.env.connect(&self.address));
        let too_slow = || if self.shared.env.awaits_name(&self.address) { SLOW_NAME } else { TIMED_OUT };
        let stream = connect.await.ok_or_else(|| End::Broken(too_slow().into()))?;
        let stream = stream.map_err(|error| End::Broken(cause(&self.address, &error)))?;
        Connection::dialled(&self.shared, stream, self.channel).await
    }

    fn note_failure(&self, end: &End) {
        let why = match end {
            End::Verdict(_, verdict) => self.shared.explain(verdict),
            End::Broken(why) => why.clone(),
        };
        lock(&self.shared.failures).failed(self.shared.env.now(), self.channel, &self.address, why);
    }

    /// Uses the connection until it ends. True if it broke, false if this node has closed it.
    async fn serve(&self, connection: Connection<E>) -> bool {
        let (channel, address) = (self.channel, self.address.clone());
        let peer = connection.peer();
        lock(&self.shared.failures).connected(channel, &address, peer.node);
        self.shared.report(NetworkEvent::PeerUp { channel, address: address.clone(), peer }).await;
        self.shared.report_contact(peer).await;
        let via = Via::Dialled { channel, address: address.clone() };
        let writes = Writes::default();
        let end = connection.run(&self.shared, &via, &self.outbox, &writes).await;
        let has_broken = !self.outbox.is_hung_up();
        self.fail(end).await;
        self.shared.report(NetworkEvent::PeerLost { channel, address, writes: writes.sent() }).await;
        has_broken
    }

    /// Reports the unsent envelopes, and a refusal if there was one.
    async fn fail(&self, end: End) {
        for event in self.outbox.close().into_iter().filter_map(|body| dropped(self.channel, &self.address, body)) {
            self.shared.report(event).await;
        }
        match end {
            End::Verdict(peer, verdict) => self.shared.report_refused(peer, &self.address, &[], &verdict).await,
            End::Broken(why) => {
                log::debug!(channel = ?self.channel, address = self.address, why, "not connected");
            }
        }
    }
}
