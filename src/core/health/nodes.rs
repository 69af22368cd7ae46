//! Problems that only the nodes themselves can report: connectivity, Prophet membership and certificates.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Answer, COMPARE_FOLDERS, Findings, JOIN_CLUSTERS, Leader, MemberAnswer, REDUNDANT, RollCall, list, shards::Seen,
};
use crate::{
    types::{ShardId, StoreId},
    wire::{Checkup, Note, Problem, ProblemCode, Severity, StoreState},
};

/// How long before its expiry a certificate is reported.
const CERTIFICATE_WARNING: Duration = Duration::from_secs(14 * 86_400);

const CHECK_NETWORK: &str = "check its advertised addresses, its certificate and the network between these nodes";

fn problem(code: ProblemCode, severity: Severity, what: String, remedy: &str) -> Problem {
    Problem { code, severity, what, since_ms: None, under_way: String::new(), remedy: remedy.into() }
}

impl RollCall {
    pub(super) fn findings(&self, shards: &BTreeMap<ShardId, Seen>) -> Findings {
        let nodes = self.nodes();
        let mut problems = self.unreached(&nodes);
        problems.extend(self.unheard(shards));
        problems.extend(self.members_apart(&nodes));
        problems.extend(nodes.iter().filter_map(|node| certificate(node)));
        problems.extend(self.damage());
        problems.extend(self.single_points());
        problems.extend(noted(&nodes));
        problems.extend(self.places(shards));
        let causes = self.stores.iter().filter_map(|(id, (info, _))| {
            let (address, why) = self.unreachable.iter().find(|(address, _)| *address == info.client_address)?;
            Some((*id, format!("{address}: {why}")))
        });
        let replaced = self.stores.iter().filter(|(_, (info, _))| self.new_folders.contains(&info.client_address));
        let new_folders = replaced.map(|(id, _)| *id).collect();
        Findings { causes: causes.collect(), new_folders, prophet_cause: self.prophet_cause.clone(), problems }
    }

    /// Returns the health report of each responding node once. Duplicates arise because a replaced store has the same
    /// address as its successor.
    pub(super) fn nodes(&self) -> Vec<&Checkup> {
        let checkups = self.stores.values().filter_map(|(_, answer)| match answer {
            Answer::Checkup(checkup) => Some((checkup.node, &**checkup)),
            Answer::Present | Answer::Missing => None,
        });
        checkups.collect::<BTreeMap<_, _>>().into_values().collect()
    }

    /// Reports the addresses of running nodes that other nodes cannot reach.
    fn unreached(&self, nodes: &[&Checkup]) -> Vec<Problem> {
        let mut callers: BTreeMap<&str, (BTreeSet<&str>, &str)> = BTreeMap::new();
        for (node, (address, why)) in
            nodes.iter().flat_map(|node| node.unreachable.iter().map(move |link| (node, link)))
        {
            callers.entry(address).or_insert((BTreeSet::new(), why)).0.insert(&node.name);
        }
        let stores = self.stores.values().map(|(info, _)| info).filter(|info| self.answers(info.id));
        let stores = stores.flat_map(|info| [(&info.name, &info.raft_address), (&info.name, &info.client_address)]);
        let members = self.members.iter().filter(|(_, answer, _)| *answer != MemberAnswer::Missing);
        let members =
            members.flat_map(|(info, ..)| [(&info.name, &info.peer_address), (&info.name, &info.rpc_address)]);
        // Skip nodes with a new data directory: other nodes reject them until their own next heartbeat tells them of
        // the change.
        let is_renewed = |name: &String| self.stores.values().filter(|(info, _)| info.name == *name).count() > 1;
        let unreached = stores.chain(members).filter(|(name, _)| !is_renewed(name)).filter_map(|(name, address)| {
            let (callers, why) = callers.get(address.as_str())?;
            let what = format!("{} cannot reach {name} at {address}: {why}", list(&Vec::from_iter(callers)));
            let remedy = if nodes.iter().any(|node| node.new_folders.contains(address)) {
                "its old folder is lost, or was set aside as damaged; if this lasts, see docs/disasters.md"
            } else {
                CHECK_NETWORK
            };
            Some(problem(ProblemCode::LinkBroken, Severity::Risk, what, remedy))
        });
        unreached.collect()
    }

    /// Reports running stores that share a shard but receive no messages from each other. Two such stores cannot elect
    /// a leader without a third.
    fn unheard(&self, shards: &BTreeMap<ShardId, Seen>) -> impl Iterator<Item = Problem> {
        // Check the latest poll too. `shards` has each shard as of the first poll that found it healthy, and replicas
        // may have moved since, so that a different shard needs the link.
        let latest = LazyCell::new(|| self.shards());
        let unheard = self.checkups().filter_map(move |checkup| {
            let shares = |other| {
                let has_voter = |seen: &Seen, store| seen.shard.voters().any(|peer| peer.store == store);
                let has_both = |seen| has_voter(seen, checkup.id) && has_voter(seen, other);
                shards.values().chain(latest.values()).any(has_both)
            };
            let others = checkup.neighbours.iter().filter(|(other, is_heard)| !is_heard && self.answers(*other));
            let others: Vec<_> =
                others.filter(|(other, _)| shares(*other)).map(|(other, _)| self.name(*other)).collect();
            (!others.is_empty()).then(|| format!("{} does not hear {}", self.name(checkup.id), list(&others)))
        });
        unheard.map(|what| problem(ProblemCode::LinkBroken, Severity::Risk, what, CHECK_NETWORK))
    }

    fn name(&self, store: StoreId) -> String {
        self.stores[&store].0.full_name()
    }

    /// Reports running Prophet nodes that do not contribute to its quorum: voters out of contact with the leader, and
    /// nodes that are still joining.
    fn members_apart(&self, nodes: &[&Checkup]) -> Vec<Problem> {
        if matches!(self.leader, Leader::Silent(_)) {
            return Vec::new();
        }
        let apart = self.members.iter().filter(|(_, answer, _)| *answer == MemberAnswer::Apart).map(|(member, ..)| {
            let what = format!("{}, a member of Prophet, runs and is not in touch with Prophet's leader", member.name);
            problem(
                ProblemCode::MemberApart,
                Severity::Risk,
                what,
                "if it lasts, check its peer URL and the network, and look into its log",
            )
        });
        let is_voter = |node: &Checkup| self.members.iter().any(|(member, ..)| member.node == node.node);
        let severity = if self.members.len() < REDUNDANT { Severity::Risk } else { Severity::Notice };
        let joining = nodes.iter().filter(|node| node.runs_prophet && !is_voter(node)).map(|node| {
            problem(
                ProblemCode::MemberJoining,
                severity,
                format!("{} is joining Prophet, and has no vote yet", node.name),
                "if it lasts, look into its log",
            )
        });
        apart.chain(joining).collect()
    }

    /// Reports a single point of failure that results from the administrator's configuration.
    fn single_points(&self) -> Option<Problem> {
        let (replicas, members) = (self.settings.as_ref()?.max_replicas, self.members.len());
        let (what, remedy) = if replicas < REDUNDANT {
            (format!("max-replicas is {replicas}, so the loss of one node stops its shards"), String::new())
        } else if members < REDUNDANT && self.stores.len() >= REDUNDANT {
            let what =
                format!("Prophet has fewer than {REDUNDANT} members, so the loss of one of them stops all repairs");
            (what, self.way_to_another_member())
        } else {
            return None;
        };
        Some(problem(ProblemCode::SinglePoint, Severity::Notice, what, &remedy))
    }

    /// Returns advice on adding a Prophet member: a suitable node, and the peer list to restart it with.
    fn way_to_another_member(&self) -> String {
        let host = |address: &str| address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned();
        let mut peers: Vec<_> = self.members.iter().map(|(member, ..)| host(&member.peer_address)).collect();
        let is_member = |name: &str| self.members.iter().any(|(member, ..)| member.name == name);
        let mut stores = self.stores.values().map(|(info, _)| info);
        let Some(store) =
            stores.rfind(|info| self.answers(info.id) && info.state == StoreState::Up && !is_member(&info.name))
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

fn certificate(Checkup { name, certificate_left, .. }: &Checkup) -> Option<Problem> {
    let (severity, end) = match certificate_left.filter(|left| *left < CERTIFICATE_WARNING)?.as_secs() {
        0 => (Severity::Risk, "has expired".to_owned()),
        left @ ..172_800 => (Severity::Notice, format!("expires in {} minutes", left / 60)),
        left => (Severity::Notice, format!("expires in {} days", left / 86_400)),
    };
    Some(problem(
        ProblemCode::Certificate,
        severity,
        format!("the certificate of {name} {end}"),
        "renew it, see docs/security.md",
    ))
}

/// Converts the notes that nodes report about themselves into problems. Nodes with an identical note share one problem.
fn noted(nodes: &[&Checkup]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for note in
        [Note::NoWritesYet, Note::ShuttingDown, Note::VolatileData, Note::OtherClusters, Note::Ignores, Note::Doubt]
    {
        let mut by_text: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for node in nodes {
            if let Some(text) = node.note(note) {
                by_text.entry(text).or_default().insert(&node.name);
            }
        }
        for (text, names) in by_text {
            let names = list(&Vec::from_iter(names));
            problems.push(match note {
                Note::NoWritesYet => problem(
                    ProblemCode::NoWritesYet,
                    Severity::Risk,
                    format!("writes through {names} are refused: {text}"),
                    "if it lasts, start all peers, and see the other problems",
                ),
                Note::ShuttingDown => {
                    problem(ProblemCode::Stopping, Severity::Risk, format!("a shutdown has begun on {names}"), "")
                }
                Note::VolatileData => problem(
                    ProblemCode::VolatileData,
                    Severity::Notice,
                    format!("the data folder of {names} {text}"),
                    "to keep the data, give dir-data a disk or a named volume, one node after the other",
                ),
                Note::OtherClusters => {
                    problem(ProblemCode::OtherClusters, Severity::Risk, format!("on {names}: {text}"), JOIN_CLUSTERS)
                }
                Note::Ignores => problem(
                    ProblemCode::FolderIgnored,
                    Severity::Risk,
                    format!("ignored by {names}: {text}"),
                    COMPARE_FOLDERS,
                ),
                Note::Doubt => problem(ProblemCode::Configuration, Severity::Notice, format!("on {names}: {text}"), ""),
                Note::ProtectedMode
                | Note::NotRejoined
                | Note::NotReady
                | Note::Alone
                | Note::Console
                | Note::RestoreWaits => continue,
            });
        }
    }
    problems
}
