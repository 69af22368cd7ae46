//! The Redis port, which is closed while the node can serve nothing.

use std::{sync::Arc, time::Duration};

use super::{connection, cursors::Cursors, info::Stats, script::Scripts, sentinel::Addresses, session::Shared};
use crate::{
    config::Config,
    env::{Env, Raise},
    front::{Front, OutageDetector, accept},
    log,
    metrics::RedisEvent,
};

/// The pause before another attempt to bind the port.
const BIND_PAUSE: Duration = Duration::from_secs(1);

/// Serves the Redis protocol until the node stops. `bound` is the address of `listener`.
pub(crate) async fn serve<E: Env>(
    front: Front<E>,
    mut listener: E::Listener,
    bound: &str,
    config: &Config,
    cursors: Arc<Cursors>,
) {
    let addresses = Addresses::new(bound, &config.addr_advertise_client, config.redis_advertise_addr.as_deref());
    let stats = Stats { began: front.env.now(), port: addresses.direct.port, ..Stats::default() };
    let (outages, scripts, connections) = (OutageDetector::default(), Scripts::default(), Default::default());
    let shared = Arc::new(Shared { outages, cursors, scripts, addresses, stats, connections });
    loop {
        let closing = Raise::new();
        let run =
            |stream, from: &str, _| connection::run(shared.clone(), front.for_client(from), stream, closing.signal());
        let mut accepting =
            Box::pin(accept(front.env.clone(), listener, front.limits.clone(), closing.signal(), 0, run));
        tokio::select! {
            biased;
            () = front.stop.raised() => {
                closing.raise();
                return accepting.await;
            }
            () = shared.outages.wait_for_outage(&front) => {}
            () = &mut accepting => unreachable!("connections are accepted until the port closes"),
        }
        front.status.set_cut_off(true);
        // The listener goes first: a client whose connection ends must not get another one here.
        drop(accepting);
        closing.raise();
        front.count_redis(RedisEvent::PortClosed);
        log::warn!("no shard answers this node, so its Redis port is closed until one does; see `ctl status`");
        listener = tokio::select! {
            biased;
            () = front.stop.raised() => return,
            listener = reopen(&front, &shared.outages, bound) => listener,
        };
        front.status.set_cut_off(false);
        log::info!("the Redis port is open again");
    }
}

async fn reopen<E: Env>(front: &Front<E>, outages: &OutageDetector, address: &str) -> E::Listener {
    loop {
        outages.wait_for_service(front).await;
        match front.env.listen_to_redis(address).await {
            Ok(listener) => return listener,
            Err(error) => log::error!(%error, "the Redis port cannot be opened again; free its address"),
        }
        front.env.sleep(BIND_PAUSE).await;
    }
}
