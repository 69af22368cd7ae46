//! Checks the endpoints that show the cluster to an administrator. Each response must be well formed, and agree with
//! what the simulator knows for certain. During faults a node may reject a request or return stale state, but in a calm
//! (fault-free) cluster it must respond.

use std::{collections::BTreeSet, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use matrixkv::{
    api::{
        cluster::{Range, ReplicaRole, Shards, StoreState, Stores},
        operators::{Operator, Operators},
    },
    types::{Epoch, PeerRole, ShardId, StoreId},
    wire::Health,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    check::settings::LIMITS,
    cluster::{
        TIMEOUT,
        call::{Call, Called, elements},
        health,
    },
    knobs::zone,
    world::World,
};

/// All paths that [`look`] checks.
pub const PATHS: [&str; 22] = [
    "/status",
    "/shards",
    "/shards?local=true",
    "/stores",
    "/prophet",
    "/operators",
    "/explain",
    "/config",
    "/users",
    "/top",
    "/keyspaces",
    "/timeline",
    "/metrics",
    "/health",
    "/ready",
    "/ready?verbose",
    "/version",
    "/openapi.json",
    "/ui/",
    "/ui/app.js",
    "/ui/style.css",
    "/ui/icon.svg",
];

/// A request whose response is checked.
struct Look<'a> {
    world: &'a World,
    node: usize,
    began: Duration,
    /// Whether the response must be that of a cluster without faults.
    is_calm: bool,
}

type Checked = Result<(), String>;

fn require(holds: bool, what: &str) -> Checked {
    if holds { Ok(()) } else { Err(what.to_owned()) }
}

fn parse<T: DeserializeOwned>(view: &Value) -> Result<T, String> {
    T::deserialize(view).map_err(|error| error.to_string())
}

/// Returns whether a range's bound shows `key`: as text, and also in base64 if the text is not exact.
fn shows_key(key: &[u8], text: &str, base64: &Option<String>) -> bool {
    let expected = text.contains(char::REPLACEMENT_CHARACTER).then(|| BASE64_STANDARD.encode(key));
    text == String::from_utf8_lossy(key) && *base64 == expected
}

/// Checks that the lists of `/top` are short and sorted by rate, and that their names have no control characters.
fn top(view: &Value) -> Checked {
    ["users", "addresses", "keys"].into_iter().try_for_each(|list| {
        let all = view[list].as_array().ok_or(format!("it has no {list}"))?;
        let is_text = |busy: &Value| busy["name"].as_str().is_some_and(|name| !name.contains(char::is_control));
        let rates = all.iter().rev().map(|busy| busy["requests-per-second"].as_f64());
        require(all.len() <= 20 && all.iter().all(is_text) && rates.is_sorted(), "a list is long, unsorted or no text")
    })
}

/// Requests one of [`PATHS`] from `node`, and checks the response. With `is_calm`, the response must be that of a
/// cluster without faults.
pub async fn look(world: &World, node: usize, path: &str, is_calm: bool) -> Checked {
    let look = Look { world, node, began: world.now(), is_calm };
    let call = Call::get(if path == "/explain" { look.explain_path() } else { path.to_owned() });
    let called = if path == "/status" { health::ask(world, node, None).await } else { call.to(world, node).await };
    look.check(path, &called).map_err(|why| format!("{why}: node{node} answers {call} with {called}"))
}

/// Checks `/members` and `/health` at the client URL of the Prophet member on `node`.
pub async fn look_at_member(world: &World, node: usize, is_calm: bool) -> Checked {
    for path in ["/members", "/health"] {
        let look = Look { world, node, began: world.now(), is_calm };
        let called = Call::get(path).at(world, world.member_address(node), TIMEOUT).await;
        let explain = |why| format!("{why}: Prophet's client URL on node{node} answers {path} with {called}");
        look.check_member(path, &called).map_err(explain)?;
    }
    Ok(())
}

impl Look<'_> {
    /// Returns whether Prophet's leader is so new that it may still lack the first shard heartbeats. Leadership can
    /// change even without faults, if an administrator keeps leaders off the leader's node.
    fn is_prophet_new(&self) -> bool {
        let elected_by = self.began.saturating_sub(2 * self.world.knobs().shard_heartbeat);
        !self.world.model().rivals.is_current_since(elected_by)
    }

    fn explain_path(&self) -> String {
        let shards = self.world.model().shards.descriptors();
        let place = (self.began.as_micros() as usize).checked_rem(shards.len());
        format!("/explain?shard={}", place.map_or(1, |place| shards[place].id.0))
    }

    fn check(&self, path: &str, called: &Called) -> Checked {
        let (text, view) = (called.text(), called.json());
        match (path, called.status()) {
            (_, None) => require(!self.is_calm, "a calm cluster answers"),
            ("/ready" | "/ready?verbose", Some(status)) => self.ready(path, status, &view),
            ("/health", Some(status)) => {
                require(status == 200 && view["status"] == "ok", "a process that answers lives")
            }
            // Prophet may not have heard of the shard yet.
            ("/explain", Some(400)) => {
                require(view["error"].as_str().is_some_and(|why| why.contains("shard")), "no reason")
            }
            ("/explain", Some(503)) if self.is_prophet_new() && text.contains("no leader that Prophet knows") => Ok(()),
            (_, Some(503)) => require(!self.is_calm && view["error"] != "", "only faults are a reason to refuse"),
            (_, Some(status)) if status != 200 => Err("the request is valid".into()),
            ("/status", _) => status(&view),
            ("/shards" | "/shards?local=true", _) => self.shards(parse(&view)?),
            ("/stores", _) => self.stores(parse(&view)?),
            ("/prophet", _) => self.prophet(&view),
            ("/operators", _) => self.operators(parse(&view)?),
            ("/explain", _) => require(!elements(&view["explanation"]).is_empty(), "nothing is explained"),
            ("/config", _) => self.world.model().intents.settings.check_shown(&text, self.began),
            ("/users", _) => self.users(&view),
            ("/keyspaces", _) => require(view["keyspaces"].is_array(), "it has no list"),
            ("/top", _) => top(&view),
            ("/timeline", _) => {
                let times = elements(&view["events"]).iter().map(|event| event["at-ms"].as_u64());
                require(view["events"].is_array() && times.is_sorted(), "it is unsorted")
            }
            ("/metrics", _) => metrics(&text),
            ("/version", _) => require(view["wire"] == matrixkv::wire::ENCODING_VERSION, "it is another version"),
            ("/openapi.json", _) => require(view["paths"]["/openapi.json"].is_object(), "it does not describe itself"),
            ("/ui/", _) => require(text.contains("app.js"), "the page has no script"),
            _ => require(!text.is_empty(), "the file is empty"),
        }
    }

    fn ready(&self, path: &str, status: u16, view: &Value) -> Checked {
        let is_ready = view["status"] == "ready";
        require(status == if is_ready { 200 } else { 503 }, "status and body disagree")?;
        require(is_ready == (view["error"] == ""), "a reason belongs to a node that is not ready")?;
        require(is_ready || !self.is_calm, "each node of a calm cluster is ready")?;
        let checks = elements(&view["checks"]);
        if path == "/ready" {
            return require(checks.is_empty(), "the checks were not asked for");
        }
        let is_missing = checks.iter().any(|check| check["needed"] == true && check["ok"] != true);
        require(!checks.is_empty() && is_missing != is_ready, "the checks and the verdict disagree")
    }

    /// Checks that each shard is shown with the descriptor that its replicas had in that epoch, and with the leader of
    /// that term.
    fn shards(&self, view: Shards) -> Checked {
        let model = self.world.model();
        for shown in view.all() {
            let id = ShardId(shown.shard_id);
            let winner = model.terms.winner(id, shown.term);
            let mut leaders = shown.replicas.iter().filter(|replica| replica.role == ReplicaRole::Leader);
            let is_winner = leaders.all(|leader| winner.is_none_or(|winner| leader.replica_id == winner.0));
            require(is_winner, &format!("{winner:?} leads {id} in that term"))?;
            let epoch = Epoch { conf_ver: shown.epoch.conf_ver, version: shown.epoch.version };
            // Prophet lists the initial shards, and recovered ones, before any store has created them.
            let Some(shard) = model.shards.reported(id, epoch) else { continue };
            let Range { start, end, start_base64, end_base64 } = &shown.range;
            let has_range =
                shows_key(&shard.range.start, start, start_base64) && shows_key(&shard.range.end, end, end_base64);
            let peers = shard.peers.iter().map(|peer| (peer.replica.0, peer.store.0, peer.role == PeerRole::Learner));
            let shown_peers = shown.replicas.iter().map(|peer| (peer.replica_id, peer.store_id, peer.learner));
            require(has_range && peers.eq(shown_peers), &format!("{id} was {}", crate::show::shard(shard)))?;
        }
        Ok(())
    }

    fn stores(&self, Stores { fresh, stores }: Stores) -> Checked {
        let knobs = self.world.knobs();
        require(fresh || !self.is_calm, "Prophet answers in a calm cluster")?;
        for store in &stores {
            let node =
                (0..knobs.nodes).find(|node| store.name == self.world.name(*node)).ok_or("there is no such node")?;
            let label = (knobs.zones > 0).then(|| ("zone".to_owned(), format!("z{}", zone(node, knobs.zones))));
            require(store.labels == label.as_slice(), &format!("node{node} has the label {label:?}"))?;
            let config = self.world.options(node).config;
            // Compare only the host: a node that was just assigned new ports may not have restarted with them yet.
            let host = config.addr_advertise_raft.split(':').next().unwrap_or_default();
            let is_own = store.raft_address.starts_with(host) && store.client_address.starts_with(host);
            require(is_own, &format!("node{node} is elsewhere"))?;
            require(store.leader_count <= store.shard_count, "a leader is a replica")?;
        }
        let model = self.world.model();
        let known_by = if fresh { model.known_by(self.began) } else { Duration::ZERO };
        model.intents.removed_stores.iter().filter(|(_, at)| *at <= known_by).try_for_each(|(id, _)| {
            let is_removed = stores.iter().any(|store| store.store_id == *id && store.state == StoreState::Removed);
            require(is_removed, &format!("{} was removed", StoreId(*id)))
        })
    }

    fn prophet(&self, view: &Value) -> Checked {
        require(view["fresh"] == true || !self.is_calm, "Prophet answers in a calm cluster")?;
        let members = self.members(view)?;
        require(!self.is_calm || members == self.world.model().intents.members, "Prophet has other members")?;
        let leads = elements(&view["members"]).iter().any(|member| member["id"] == view["leader"]);
        require(leads || !self.is_calm, "the leader is no member")
    }

    /// Returns the nodes that host the members in `view`.
    fn members(&self, view: &Value) -> Result<BTreeSet<usize>, String> {
        let members = elements(&view["members"]);
        let node = |member: &Value| {
            (0..self.world.knobs().prophet_nodes).find(|node| member["name"] == self.world.name(*node))
        };
        let nodes: BTreeSet<_> = members.iter().filter_map(node).collect();
        require(nodes.len() == members.len(), "each member is another one of Prophet's nodes").map(|()| nodes)
    }

    /// Checks a response from a Prophet member. A removed member knows no leader, and lists the other members as it
    /// last knew them.
    fn check_member(&self, path: &str, called: &Called) -> Checked {
        let (view, members) = (called.json(), self.world.model().intents.members.clone());
        let is_member = members.contains(&self.node);
        match (path, called.status()) {
            (_, None) => require(!self.is_calm, "a calm cluster answers"),
            ("/members", Some(200)) => {
                let shown = self.members(&view)?;
                let is_right = if is_member { shown == members } else { !shown.contains(&self.node) };
                require(!self.is_calm || is_right, &format!("the members are on the nodes {members:?}"))
            }
            ("/health", Some(status @ (200 | 503))) => {
                require(!self.is_calm || is_member == (status == 200), "only the members know a leader")
            }
            _ => Err("the request is valid".into()),
        }
    }

    /// Checks the operator lists. An operator may start only while fewer than the limit for its kind are running.
    fn operators(&self, Operators { running, recent, total, .. }: Operators) -> Checked {
        require(total >= (running.len() + recent.len()) as u64, "the total lacks some")?;
        let is_running = |one: &Operator| one.outcome.is_empty() && (one.done as usize) < one.steps.len();
        require(running.iter().all(is_running) && !recent.iter().any(is_running), "an operator is in the wrong list")?;
        let model = self.world.model();
        LIMITS.iter().try_for_each(|(kind, limit)| {
            let ages: Vec<_> =
                running.iter().filter(|one| one.kind == kind.to_string()).map(|one| one.age_ms).collect();
            let Some(youngest) = ages.iter().min() else { return Ok(()) };
            // Leave a margin, because Prophet's clock may be slow or may have been frozen.
            let decided = self.began.saturating_sub(Duration::from_millis(*youngest) * 2 + TIMEOUT * 3);
            let most = model.intents.settings.numbers(limit, model.known_by(decided)).max().unwrap_or(u64::MAX);
            require(ages.len() as u64 <= most, &format!("{limit} is {most}"))
        })
    }

    fn users(&self, view: &Value) -> Checked {
        require(view["users"].is_array() && elements(&view["users"]).iter().all(hides_tokens), "a token may be shown")?;
        require(self.world.knobs().has_users || elements(&view["users"]).is_empty(), "no user was added")
    }
}

/// Returns whether the only strings and lists in `user` are its name and permissions. Numbers and booleans are allowed
/// under any field name, because they cannot hold a token or its hash.
fn hides_tokens(user: &Value) -> bool {
    let is_harmless = |(field, value): (&String, &Value)| {
        value.is_number() || value.is_boolean() || ["name", "role", "read", "write", "keyspace"].contains(&&**field)
    };
    user.as_object().is_some_and(|user| user.iter().all(is_harmless))
}

fn status(view: &Value) -> Checked {
    let health: Health = parse(view)?;
    let troubled = health.shards_unavailable + health.shards_leaderless + health.shards_short;
    let has_risk = elements(&view["problems"]).iter().any(|problem| problem["severity"] != "notice");
    require(view["healthy"] == !has_risk, "the verdict and the problems disagree")?;
    require(troubled <= health.shards && (troubled == 0 || has_risk), "the counts and the problems disagree")?;
    require(health.problems.is_sorted_by_key(|problem| problem.severity), "the most urgent problem comes first")
}

fn metrics(text: &str) -> Checked {
    let mut samples = text.lines().filter(|line| !line.starts_with('#'));
    let is_sample =
        |line: &str| line.rsplit_once(' ').is_some_and(|(_, value)| value.parse::<f64>().is_ok_and(|n| n >= 0.0));
    require(text.contains("matrixkv_requests_in_flight") && text.ends_with("# EOF\n"), "the metrics are not complete")?;
    samples.try_for_each(|line| require(is_sample(line), &format!("{line:?} is no sample")))
}

#[cfg(test)]
mod tests {
    use matrixkv::api::users::{Role, User};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_user_may_show_each_of_its_fields_and_no_hash() {
        let user = json!(User {
            name: "ann".into(),
            role: Role::Client,
            read: vec!["a".into()],
            write: vec!["b".into()],
            keyspace: Some("ben".into()),
            prefixes_apply: true,
            backup: true,
            old_tokens_end: Some(1),
        });
        assert!(hides_tokens(&user));
        for (field, secret) in [("token-sha256", json!("ab")), ("old-tokens", json!([[1, 2]])), ("hash", json!("ab"))] {
            let mut user = user.clone();
            user[field] = secret;
            assert!(!hides_tokens(&user), "{field}");
        }
    }
}
