//! A node's answer to the question for its state, and the health of the cluster for the metrics.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use super::{parts::Parts, tickets::ReplyTo};
use crate::{
    coordinator::health::HealthChecker,
    env::{Env, Network},
    router::Discovery,
    store,
    types::Instant,
    wire::{Checkup, Note, Response, StoreCheckup, Traffic},
};

/// The interval at which the node of Prophet's leader measures the cluster. It asks all stores for all shards.
const SURVEY_EVERY: Duration = Duration::from_secs(10);

impl<E: Env> Parts<E> {
    /// Passes the question to the store. A store that hangs gives no answer, and neither does its node.
    pub fn check_up(&self, reply_to: ReplyTo) {
        let ticket = self.store_tickets.issue(reply_to);
        if !self.inboxes.to_store(store::Input::Checkup(store::Ticket(ticket))) {
            self.answer_checkup(ticket, None);
        }
    }

    /// Adds the node's own part to that of its store.
    pub fn answer_checkup(&self, ticket: u64, store: Option<StoreCheckup>) {
        let failures = self.network.failures().into_iter().map(|link| (link.address, link.why));
        let notes = [
            self.env.is_protected().then(Checkup::protected_mode),
            self.config.volatile_data.map(|why| Note::VolatileData.entry(why)),
            self.status.why_no_writes().map(|why| Note::NoWritesYet.entry(&why)),
            self.status.is_stopping().then(|| Note::ShuttingDown.entry("")),
            self.status.rejoin.lack().map(|lack| Note::NotRejoined.entry(&lack)),
            self.status.rejoin.is_out_of_service().then(|| Note::NotReady.entry("")),
            self.status.other_clusters().map(|others| Note::OtherClusters.entry(&others.what)),
            self.status.doubts().map(|doubts| Note::Doubt.entry(&doubts)),
            self.config.is_alone().then(|| Note::Alone.entry("")),
            self.config.console_address().map(|address| Note::Console.entry(&address)),
        ];
        let checkup = Checkup {
            name: self.config.prophet.name.clone(),
            node: self.identity.get().node,
            runs_prophet: self.inboxes.has_prophet(),
            store,
            unreachable: failures.chain(notes.into_iter().flatten()).collect(),
            certificate_left: self.env.certificate_end().map(|end| end.saturating_sub(self.env.unix_time())),
        };
        self.store_tickets.answer(&self.network, ticket, Response::Checkup(Box::new(checkup)));
    }

    /// The origin of this node's load.
    pub fn top(&self) -> Response {
        Response::Top(self.identity.get().store, Box::new(self.metrics.usage.top(self.env.now())))
    }

    /// The counts of this node's requests.
    pub fn traffic(&self) -> Response {
        let identity = self.identity.get();
        let (requests, within) = self.metrics.request_counts();
        let clock = self.env.now().since(Instant::default());
        let traffic = Traffic { store: identity.store, incarnation: identity.incarnation, clock, requests, within };
        Response::Traffic(Box::new(traffic))
    }
}

/// While this node leads Prophet, its metrics have the health of the cluster as `ctl status` shows it.
pub(super) async fn survey<E: Env>(parts: Arc<Parts<E>>, discovered: watch::Receiver<Discovery>) {
    let checker = HealthChecker::new(parts.router.clone());
    loop {
        let leads = discovered.borrow().is_led_by(parts.identity.get().node);
        let health = if leads { Some(checker.diagnose().await.health()) } else { None };
        parts.metrics.cluster(health.as_ref());
        parts.env.sleep(SURVEY_EVERY).await;
    }
}
