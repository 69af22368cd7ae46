//! Builds a node's health report, and exports the health of the cluster as metrics.

use std::{sync::Arc, time::Duration};

use matrixkv_base::{
    types::Instant,
    wire::{ClientRequestCounters, HealthReport, Response, SelfReportedCondition, StoreHealthReport},
};
use matrixkv_core::store;
use matrixkv_env::LinkFailure;
use tokio::sync::watch;

use crate::{
    context::Context,
    coordinator::health::HealthChecker,
    data::fencing_errors,
    driver::mailbox::{ProphetMailbox, ReplyTo, StoreMailbox},
    router::DiscoveredMembers,
};

/// The interval at which Prophet's leader surveys the cluster's health. Each survey queries all stores about all their
/// shards.
const HEALTH_SURVEY_INTERVAL: Duration = Duration::from_secs(10);

/// Responds to requests for this node's health report and load statistics.
#[derive(Clone)]
pub(crate) struct HealthReporter {
    pub context: Arc<Context>,
    pub store: StoreMailbox,
    pub prophet: ProphetMailbox,
}

impl HealthReporter {
    /// Requests the store's part of the health report. If the store hangs, the node does not respond either.
    pub fn handle_request(&self, reply_to: ReplyTo) {
        let ticket = self.store.issue_reply_ticket(reply_to);
        if !self.store.send(store::Input::HealthReport(store::Ticket(ticket))) {
            self.respond_with_report(ticket, None);
        }
    }

    /// Builds the node's health report, and sends it as the response to the request `ticket`. `store` is the part of
    /// the report that the node's store has contributed, if any.
    pub fn respond_with_report(&self, ticket: u64, store: Option<StoreHealthReport>) {
        let failures = self.context.network.link_failures();
        let notes = [
            self.context
                .config
                .volatile_data_reason
                .map(|reason| SelfReportedCondition::DataDirNotPersistent.with_message(reason)),
            self.context
                .status()
                .why_writes_refused()
                .map(|reason| SelfReportedCondition::NotAcceptingWritesYet.with_message(&reason)),
            self.context.status().is_stopping().then(|| SelfReportedCondition::ShuttingDown.with_message("")),
            self.context
                .status()
                .rejoin
                .why_not_rejoined()
                .map(|reason| SelfReportedCondition::NotRejoined.with_message(&reason)),
            self.context
                .status()
                .rejoin
                .has_failed_basic_readiness()
                .then(|| SelfReportedCondition::NotReady.with_message("")),
            self.context
                .status()
                .peers_in_other_clusters()
                .map(|others| SelfReportedCondition::PeersInOtherClusters.with_message(&others.description)),
            self.context
                .status()
                .why_waiting_for_restore()
                .map(|reason| SelfReportedCondition::RestorePending.with_message(&reason)),
            self.describe_ignored_stores()
                .map(|stores| SelfReportedCondition::IgnoresOtherStores.with_message(&stores)),
            self.config_warnings()
                .map(|warnings| SelfReportedCondition::LikelyMisconfiguration.with_message(&warnings)),
            self.context.config.is_standalone().then(|| SelfReportedCondition::Standalone.with_message("")),
            self.context
                .config
                .console_address()
                .map(|address| SelfReportedCondition::ConsoleAddress.with_message(&address)),
        ];
        let health_report = HealthReport {
            name: self.context.config.prophet.name.clone(),
            node: self.context.identity.get().node,
            runs_prophet: self.prophet.is_open(),
            store,
            addresses_with_new_data_dir: LinkFailure::addresses_with_new_data_dir(&failures),
            unreachable_addresses: failures.into_iter().map(|link| (link.address, link.reason)).collect(),
            self_reported_conditions: notes.into_iter().flatten().collect(),
            certificate_expires_in: self
                .context
                .env
                .network()
                .certificate_expiry()
                .map(|expiry| expiry.saturating_sub(self.context.env.unix_time())),
        };
        self.store.respond(ticket, Response::HealthReport(Box::new(health_report)));
    }

    /// Returns the configuration warnings and the recently rejected connections as one message. A rejected caller may
    /// be a client that is missing from `security.trusted-networks`.
    fn config_warnings(&self) -> Option<String> {
        let warnings = Vec::from_iter(
            self.context
                .status()
                .startup_warnings()
                .into_iter()
                .chain(self.context.env.network().describe_recently_refused_callers()),
        );
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }

    fn describe_ignored_stores(&self) -> Option<String> {
        let ignored = self.context.fencing().ignored_stores(self.context.env.now());
        let address_book = self.context.address_book();
        let stores: Vec<_> = ignored
            .into_iter()
            .map(|(store, reason)| fencing_errors::describe_ignored_store(&address_book.name_of(store), reason))
            .collect();
        (!stores.is_empty()).then(|| stores.join("; "))
    }

    /// Returns the main sources of this node's load.
    pub fn top_load_sources(&self) -> Response {
        Response::Top(
            self.context.identity.get().store,
            Box::new(self.context.metrics.client_usage.top(self.context.env.now())),
        )
    }

    /// Returns the request load from this node's clients, by shard.
    pub fn shard_load_response(&self) -> Response {
        let load = self.context.metrics.client_usage.shard_load(self.context.env.now());
        Response::ShardLoad(self.context.identity.get().store, Box::new(load))
    }

    /// Returns this node's request counters.
    pub fn request_counters_response(&self) -> Response {
        let identity = self.context.identity.get();
        let (requests, latency_buckets) = self.context.metrics.request_latency_histogram();
        let monotonic_time = self.context.env.now().since(Instant::default());
        let traffic = ClientRequestCounters {
            store: identity.store,
            incarnation: identity.incarnation,
            monotonic_time,
            requests,
            latency_buckets,
        };
        Response::Traffic(Box::new(traffic))
    }
}

/// Periodically exports the cluster's health, as `ctl status` shows it, to the metrics while this node leads Prophet.
pub(crate) async fn export_cluster_health(context: Arc<Context>, discovered: watch::Receiver<DiscoveredMembers>) {
    let checker = HealthChecker::new(context.router.clone());
    loop {
        let leads = discovered.borrow().is_led_by(context.identity.get().node);
        if leads {
            let diagnosis = checker.diagnose().await;
            context.metrics.set_cluster_health(Some(&diagnosis.health()));
            if let Some(time) = diagnosis.last_backup_unix_secs {
                context.metrics.set_last_backup_time(time);
            }
            if let Some(time) = diagnosis.last_restore_point_unix_secs {
                context.metrics.set_last_restore_point(time);
            }
        } else {
            context.metrics.set_cluster_health(None);
        }
        context.env.sleep(HEALTH_SURVEY_INTERVAL).await;
    }
}
