//! Problems that only the nodes themselves can report: connectivity, Prophet membership and certificates.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    HealthPoll, HealthPollFindings, IGNORED_NODE_HELP, MULTIPLE_CLUSTERS_HELP, MemberPollStatus, PollResponse,
    ProphetLeaderStatus, REDUNDANT_VOTERS_MIN, format_list, shards::ObservedShard,
};
use crate::{
    types::{ShardId, StoreId},
    wire::{HealthReport, Problem, ProblemCode, SelfReportedCondition, Severity, StoreState},
};

/// How long before its expiry a certificate is reported.
const CERTIFICATE_EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(14 * 86_400);

const NETWORK_HELP: &str = "check its advertised addresses, its certificate and the network between these nodes";

fn new_problem(code: ProblemCode, severity: Severity, what: String, remedy: &str) -> Problem {
    Problem { code, severity, what, since_ms: None, under_way: String::new(), remedy: remedy.into() }
}

impl HealthPoll {
    /// Collects the problems and connection errors that the nodes' health and disk reports reveal.
    pub(super) fn findings(&self, shards: &BTreeMap<ShardId, ObservedShard>) -> HealthPollFindings {
        let nodes = self.node_reports();
        let mut problems = self.unreachable_address_problems(&nodes);
        problems.extend(self.broken_link_problems(shards));
        problems.extend(self.prophet_member_problems(&nodes));
        problems.extend(nodes.iter().filter_map(|node| certificate_problem(node)));
        problems.extend(self.disk_problems());
        problems.extend(self.single_point_of_failure_problem());
        problems.extend(self_reported_problems(&nodes));
        problems.extend(self.placement_problems(shards));
        let causes = self.stores.iter().filter_map(|(id, (info, _))| {
            let (address, reason) =
                self.unreachable_addresses.iter().find(|(address, _)| *address == info.client_address)?;
            Some((*id, format!("{address}: {reason}")))
        });
        let replaced =
            self.stores.iter().filter(|(_, (info, _))| self.addresses_with_new_data_dir.contains(&info.client_address));
        let stores_with_new_data_dir = replaced.map(|(id, _)| *id).collect();
        HealthPollFindings {
            connection_errors: causes.collect(),
            stores_with_new_data_dir,
            prophet_error: self.prophet_error.clone(),
            problems,
        }
    }

    /// Returns the health report of each responding node once. Duplicates arise because a replaced store has the same
    /// address as its successor.
    pub(super) fn node_reports(&self) -> Vec<&HealthReport> {
        let reports = self.stores.values().filter_map(|(_, response)| match response {
            PollResponse::Report(health_report) => Some((health_report.node, &**health_report)),
            PollResponse::NoReport | PollResponse::NoResponse => None,
        });
        reports.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Reports the addresses of running nodes that other nodes cannot reach.
    fn unreachable_address_problems(&self, nodes: &[&HealthReport]) -> Vec<Problem> {
        let mut failed_callers: BTreeMap<&str, (BTreeSet<&str>, &str)> = BTreeMap::new();
        for (node, (address, reason)) in
            nodes.iter().flat_map(|node| node.unreachable_addresses.iter().map(move |link| (node, link)))
        {
            failed_callers.entry(address).or_insert((BTreeSet::new(), reason)).0.insert(&node.name);
        }
        let stores = self.stores.values().map(|(info, _)| info).filter(|info| self.has_responded(info.id));
        let stores = stores.flat_map(|info| [(&info.name, &info.raft_address), (&info.name, &info.client_address)]);
        let members = self.prophet_members.iter().filter(|(_, status, _)| *status != MemberPollStatus::NoResponse);
        let members =
            members.flat_map(|(info, ..)| [(&info.name, &info.peer_address), (&info.name, &info.rpc_address)]);
        // Report no broken link to a node that has returned with a new data directory, and so has a new store. Other
        // nodes are expected to reject that node until a heartbeat response from Prophet tells them of the new store.
        let has_new_data_dir = |name: &String| self.stores.values().filter(|(info, _)| info.name == *name).count() > 1;
        let unreached =
            stores.chain(members).filter(|(name, _)| !has_new_data_dir(name)).filter_map(|(name, address)| {
                let (failed_callers, reason) = failed_callers.get(address.as_str())?;
                let what = format!(
                    "{} cannot reach {name} at {address}: {reason}",
                    format_list(&Vec::from_iter(failed_callers))
                );
                let remedy = if nodes.iter().any(|node| node.addresses_with_new_data_dir.contains(address)) {
                    "its old folder is lost, or was set aside as damaged; if this lasts, see docs/disasters.md"
                } else {
                    NETWORK_HELP
                };
                Some(new_problem(ProblemCode::LinkBroken, Severity::Risk, what, remedy))
            });
        unreached.collect()
    }

    /// Reports running stores that share a shard but receive no messages from each other. The shard is at risk, because
    /// two voters that are disconnected cannot elect a leader if the third one fails.
    fn broken_link_problems(&self, shards: &BTreeMap<ShardId, ObservedShard>) -> impl Iterator<Item = Problem> {
        // Check the shard descriptors from the latest health poll as well as those in `shards`, which may come from an
        // earlier poll. If a replica has moved in between, two more stores may now share a shard and need to reach each
        // other.
        let latest = LazyCell::new(|| self.shards());
        let broken_links = self.store_reports().filter_map(move |health_report| {
            let shares = |other| {
                let has_voter =
                    |observed: &ObservedShard, store| observed.shard.voters().any(|peer| peer.store == store);
                let has_both = |observed| has_voter(observed, health_report.id) && has_voter(observed, other);
                shards.values().chain(latest.values()).any(has_both)
            };
            let others = health_report
                .neighbour_reachability
                .iter()
                .filter(|(other, is_heard)| !is_heard && self.has_responded(*other));
            let others: Vec<_> =
                others.filter(|(other, _)| shares(*other)).map(|(other, _)| self.store_name(*other)).collect();
            (!others.is_empty())
                .then(|| format!("{} does not hear {}", self.store_name(health_report.id), format_list(&others)))
        });
        broken_links.map(|what| new_problem(ProblemCode::LinkBroken, Severity::Risk, what, NETWORK_HELP))
    }

    fn store_name(&self, store: StoreId) -> String {
        self.stores[&store].0.full_name()
    }

    /// Reports running Prophet nodes that do not contribute to its quorum: voters out of contact with the leader, and
    /// nodes that are still joining.
    fn prophet_member_problems(&self, nodes: &[&HealthReport]) -> Vec<Problem> {
        if matches!(self.prophet_leader, ProphetLeaderStatus::Unresponsive(_)) {
            return Vec::new();
        }
        let disconnected =
            self.prophet_members.iter().filter(|(_, status, _)| *status == MemberPollStatus::Disconnected).map(
                |(member, ..)| {
                    let what =
                        format!("{}, a member of Prophet, runs and is not in touch with Prophet's leader", member.name);
                    new_problem(
                        ProblemCode::MemberApart,
                        Severity::Risk,
                        what,
                        "if it lasts, check its peer URL and the network, and look into its log",
                    )
                },
            );
        let is_voter = |node: &HealthReport| self.prophet_members.iter().any(|(member, ..)| member.node == node.node);
        let severity =
            if self.prophet_members.len() < REDUNDANT_VOTERS_MIN { Severity::Risk } else { Severity::Notice };
        let joining = nodes.iter().filter(|node| node.runs_prophet && !is_voter(node)).map(|node| {
            new_problem(
                ProblemCode::MemberJoining,
                severity,
                format!("{} is joining Prophet, and has no vote yet", node.name),
                "if it lasts, look into its log",
            )
        });
        disconnected.chain(joining).collect()
    }

    /// Reports a single point of failure that results from the administrator's configuration.
    fn single_point_of_failure_problem(&self) -> Option<Problem> {
        let replicas = self.settings.as_ref()?.max_replicas;
        let members = self.prophet_members.len();
        let (what, remedy) = if replicas < REDUNDANT_VOTERS_MIN {
            (format!("max-replicas is {replicas}, so the loss of one node stops its shards"), String::new())
        } else if members < REDUNDANT_VOTERS_MIN && self.stores.len() >= REDUNDANT_VOTERS_MIN {
            let what = format!(
                "Prophet has fewer than {REDUNDANT_VOTERS_MIN} members, so the loss of one of them stops all repairs"
            );
            (what, self.advice_on_adding_member())
        } else {
            return None;
        };
        Some(new_problem(ProblemCode::SinglePoint, Severity::Notice, what, &remedy))
    }

    /// Returns advice on adding a Prophet member: a suitable node, and the peer list to restart it with.
    fn advice_on_adding_member(&self) -> String {
        let host = |address: &str| address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned();
        let mut peers: Vec<_> = self.prophet_members.iter().map(|(member, ..)| host(&member.peer_address)).collect();
        let is_member = |name: &str| self.prophet_members.iter().any(|(member, ..)| member.name == name);
        let mut stores = self.stores.values().map(|(info, _)| info);
        let Some(store) =
            stores.rfind(|info| self.has_responded(info.id) && info.state == StoreState::Up && !is_member(&info.name))
        else {
            return "start a new node whose --peers has its own host and those of the members".into();
        };
        peers.push(host(&store.raft_address));
        format!(
            "restart {} with its data folder and with `--peers {}`, so that it becomes a member. Give the other nodes \
             that list for their next start",
            store.name,
            peers.join(",")
        )
    }
}

fn certificate_problem(HealthReport { name, certificate_expires_in, .. }: &HealthReport) -> Option<Problem> {
    let (severity, expiry_text) =
        match certificate_expires_in.filter(|remaining| *remaining < CERTIFICATE_EXPIRY_WARNING_PERIOD)?.as_secs() {
            0 => (Severity::Risk, "has expired".to_owned()),
            remaining @ ..172_800 => (Severity::Notice, format!("expires in {} minutes", remaining / 60)),
            remaining => (Severity::Notice, format!("expires in {} days", remaining / 86_400)),
        };
    Some(new_problem(
        ProblemCode::Certificate,
        severity,
        format!("the certificate of {name} {expiry_text}"),
        "renew it, see docs/security.md",
    ))
}

/// Converts the conditions that nodes report about themselves into problems. Nodes that report a condition with the
/// same text share one problem.
fn self_reported_problems(nodes: &[&HealthReport]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for condition in [
        SelfReportedCondition::NotAcceptingWritesYet,
        SelfReportedCondition::ShuttingDown,
        SelfReportedCondition::DataDirNotPersistent,
        SelfReportedCondition::PeersInOtherClusters,
        SelfReportedCondition::IgnoresOtherStores,
        SelfReportedCondition::LikelyMisconfiguration,
    ] {
        let mut by_text: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for node in nodes {
            if let Some(text) = node.condition_message(condition) {
                by_text.entry(text).or_default().insert(&node.name);
            }
        }
        for (text, names) in by_text {
            let names = format_list(&Vec::from_iter(names));
            problems.push(match condition {
                SelfReportedCondition::NotAcceptingWritesYet => new_problem(
                    ProblemCode::NoWritesYet,
                    Severity::Risk,
                    format!("writes through {names} are refused: {text}"),
                    "if it lasts, start all peers, and see the other problems",
                ),
                SelfReportedCondition::ShuttingDown => {
                    new_problem(ProblemCode::Stopping, Severity::Risk, format!("a shutdown has begun on {names}"), "")
                }
                SelfReportedCondition::DataDirNotPersistent => new_problem(
                    ProblemCode::VolatileData,
                    Severity::Notice,
                    format!("the data folder of {names} {text}"),
                    "to keep the data, give dir-data a disk or a named volume, one node after the other",
                ),
                SelfReportedCondition::PeersInOtherClusters => new_problem(
                    ProblemCode::OtherClusters,
                    Severity::Risk,
                    format!("on {names}: {text}"),
                    MULTIPLE_CLUSTERS_HELP,
                ),
                SelfReportedCondition::IgnoresOtherStores => new_problem(
                    ProblemCode::FolderIgnored,
                    Severity::Risk,
                    format!("ignored by {names}: {text}"),
                    IGNORED_NODE_HELP,
                ),
                SelfReportedCondition::LikelyMisconfiguration => {
                    new_problem(ProblemCode::Configuration, Severity::Notice, format!("on {names}: {text}"), "")
                }
                SelfReportedCondition::ProtectedMode
                | SelfReportedCondition::NotRejoined
                | SelfReportedCondition::NotReady
                | SelfReportedCondition::Standalone
                | SelfReportedCondition::ConsoleAddress
                | SelfReportedCondition::RestorePending => continue,
            });
        }
    }
    problems
}
