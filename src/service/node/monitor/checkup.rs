//! Builds a node's health report, and exports the health of the cluster as metrics.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::{
    coordinator::health::HealthChecker,
    env::{Env, LinkFailure, Network},
    node::{
        context::Context,
        data::refusal,
        driver::mailbox::{ProphetMailbox, ReplyTo, StoreMailbox},
    },
    router::Discovery,
    store,
    types::Instant,
    wire::{Checkup, Note, Response, StoreCheckup, Traffic},
};

/// The interval at which Prophet's leader surveys the cluster's health. Each survey queries all stores about all their
/// shards.
const SURVEY_EVERY: Duration = Duration::from_secs(10);

/// Responds to requests for this node's health report and load statistics.
#[derive(Clone)]
pub(in crate::node) struct Checkups<E: Env> {
    pub context: Arc<Context<E>>,
    pub store: StoreMailbox<E>,
    pub prophet: ProphetMailbox<E>,
}

impl<E: Env> Checkups<E> {
    /// Requests the store's part of the health report. If the store hangs, the node does not respond either.
    pub fn ask(&self, reply_to: ReplyTo) {
        let ticket = self.store.issue(reply_to);
        if !self.store.send(store::Input::Checkup(store::Ticket(ticket))) {
            self.answer(ticket, None);
        }
    }

    /// Completes the health report by adding the node's part to the `store`'s, and sends it.
    pub fn answer(&self, ticket: u64, store: Option<StoreCheckup>) {
        let failures = self.context.network.failures();
        let notes = [
            self.context.config.volatile_data.map(|why| Note::VolatileData.entry(why)),
            self.context.status().why_no_writes().map(|why| Note::NoWritesYet.entry(&why)),
            self.context.status().is_stopping().then(|| Note::ShuttingDown.entry("")),
            self.context.status().rejoin.lack().map(|lack| Note::NotRejoined.entry(&lack)),
            self.context.status().rejoin.is_out_of_service().then(|| Note::NotReady.entry("")),
            self.context.status().other_clusters().map(|others| Note::OtherClusters.entry(&others.what)),
            self.context.status().why_restore_waits().map(|why| Note::RestoreWaits.entry(&why)),
            self.ignored().map(|stores| Note::Ignores.entry(&stores)),
            self.doubts().map(|doubts| Note::Doubt.entry(&doubts)),
            self.context.config.is_alone().then(|| Note::Alone.entry("")),
            self.context.config.console_address().map(|address| Note::Console.entry(&address)),
        ];
        let checkup = Checkup {
            name: self.context.config.prophet.name.clone(),
            node: self.context.identity.get().node,
            runs_prophet: self.prophet.is_open(),
            store,
            new_folders: LinkFailure::new_folders(&failures),
            unreachable: failures.into_iter().map(|link| (link.address, link.why)).collect(),
            notes: notes.into_iter().flatten().collect(),
            certificate_left: self
                .context
                .env
                .certificate_end()
                .map(|end| end.saturating_sub(self.context.env.unix_time())),
        };
        self.store.answer(ticket, Response::Checkup(Box::new(checkup)));
    }

    /// Returns the configuration warnings and the recently rejected connections as one message. A rejected caller may
    /// be a client that is missing from `security.trusted-networks`.
    fn doubts(&self) -> Option<String> {
        let doubts =
            Vec::from_iter(self.context.status().doubts().into_iter().chain(self.context.env.recent_refusals()));
        (!doubts.is_empty()).then(|| doubts.join("; "))
    }

    fn ignored(&self) -> Option<String> {
        let ignored = self.context.admission().ignored(self.context.env.now());
        let book = self.context.address_book();
        let stores: Vec<_> =
            ignored.into_iter().map(|(store, why)| refusal::ignored(&book.name_of(store), why)).collect();
        (!stores.is_empty()).then(|| stores.join("; "))
    }

    /// Returns the main sources of this node's load.
    pub fn top(&self) -> Response {
        Response::Top(
            self.context.identity.get().store,
            Box::new(self.context.metrics.usage.top(self.context.env.now())),
        )
    }

    /// Returns the request load from this node's clients, by shard.
    pub fn shard_load(&self) -> Response {
        let load = self.context.metrics.usage.shard_load(self.context.env.now());
        Response::ShardLoad(self.context.identity.get().store, Box::new(load))
    }

    /// Returns this node's request counters.
    pub fn traffic(&self) -> Response {
        let identity = self.context.identity.get();
        let (requests, within) = self.context.metrics.request_counts();
        let clock = self.context.env.now().since(Instant::default());
        let traffic = Traffic { store: identity.store, incarnation: identity.incarnation, clock, requests, within };
        Response::Traffic(Box::new(traffic))
    }
}

/// Periodically exports the cluster's health, as `ctl status` shows it, to the metrics while this node leads Prophet.
pub(in crate::node) async fn survey<E: Env>(context: Arc<Context<E>>, discovered: watch::Receiver<Discovery>) {
    let checker = HealthChecker::new(context.router.clone());
    loop {
        let leads = discovered.borrow().is_led_by(context.identity.get().node);
        if leads {
            let diagnosis = checker.diagnose().await;
            context.metrics.cluster(Some(&diagnosis.health()));
            if let Some(time) = diagnosis.last_backup {
                context.metrics.last_backup(time);
            }
            if let Some(time) = diagnosis.last_point {
                context.metrics.last_point(time);
            }
        } else {
            context.metrics.cluster(None);
        }
        context.env.sleep(SURVEY_EVERY).await;
    }
}
