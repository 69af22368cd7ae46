//! An administrator adds, changes and removes users while faults are active.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures_util::future::{join, join_all};
use matrixkv::{
    client::token_hash_hex,
    types::{Rng, Role},
};
use serde_json::{Value, json};

use super::{
    accounts::{Account, Accounts, NAMES},
    edits,
};
use crate::{
    check::{Invariant, register::Fate},
    cluster::{
        Cluster, TIMEOUT,
        call::{Call, Called, elements},
        login::{NAME, TOKEN},
    },
    knobs::{pick, seeded_rng},
    world::{State, World},
};

/// The prefixes that users may write. Some contain others, and one is a whole key.
pub(super) const PREFIXES: [&str; 8] =
    ["tenant/", "tenant/a", "tenant/a/", "tenant/a/b/", "tenant/a/x", "tenant/b", "tenant/y", "tenant/\u{e9}"];

/// The longest pause between two changes. A node fetches the users every five seconds.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Within this time, a console stream sends its first events, or closes after its user is removed.
const CONSOLE_WITHIN: Duration = Duration::from_millis(1500);

/// More wrong tokens than `failed-logins-per-client-max` allows in two seconds.
const GUESSES: usize = 22;

/// The response to a wrong token over that limit is delayed by a second on the node's clock.
const WRONG_TOKEN_WAITS: Duration = Duration::from_millis(900);

/// The administrator who manages the users. Clones are cheap, and share their state.
#[derive(Clone)]
pub struct Users {
    pub world: World,
    accounts: Arc<Mutex<Accounts>>,
}

pub(super) fn put(name: &str, account: &Account) -> Call {
    let mut body = view(name, account);
    body["command"] = "put".into();
    body["token-sha256"] = token_hash_hex(account.token.as_bytes()).into();
    Call::post("/users", body)
}

/// Returns a user as `GET /users` shows it, without the expiry time of its old tokens.
fn view(name: &str, Account { role, read, write, backs_up, .. }: &Account) -> Value {
    let mut view = json!({ "name": name, "role": role, "read": read, "write": write });
    if *backs_up {
        view["backup"] = true.into();
    }
    view
}

pub(super) fn remove(name: &str) -> Call {
    Call::post("/users", json!({ "command": "remove", "name": name }))
}

/// Draws the next state of a user, which keeps its token in half of the changes. A non-admin token never becomes an
/// admin token, because its clients send `FLUSHDB`.
fn draw(last: Option<&Account>, new_token: String, rng: &mut Rng) -> Option<Account> {
    if rng.chance(if last.is_some() { 0.25 } else { 0.05 }) {
        return None;
    }
    let role = pick(rng, &[Role::Client, Role::Client, Role::Client, Role::Viewer, Role::Viewer, Role::Admin]);
    let kept = last.filter(|_| role != Role::Admin && rng.chance(0.5));
    let mut prefixes = || (0..rng.below(4)).map(|_| pick(rng, &PREFIXES)).collect::<Vec<_>>();
    let (mut read, write) = (prefixes(), prefixes());
    read.extend(rng.chance(0.1).then_some(""));
    Some(Account { read, write, ..Account::new(kept.map_or(&new_token, |last| &last.token), role) })
}

impl Users {
    pub fn new(world: &World) -> Self {
        Users { world: world.clone(), accounts: Arc::new(Mutex::new(Accounts::new())) }
    }

    pub fn accounts(&self) -> MutexGuard<'_, Accounts> {
        self.accounts.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    pub fn violation(&self, message: String) {
        self.world.record().violation(Invariant::Rights, self.world.now(), message);
    }

    /// Changes users until `until`.
    pub async fn change_all_the_time(&self, until: Duration) {
        let mut rng = seeded_rng(self.world.knobs().seed, "changes of users");
        // Stop changing a user after an edit with an unknown outcome. That edit could arrive after a later command, and
        // produce a state that the model does not know.
        let mut frozen = BTreeSet::new();
        for number in (0..).take_while(|_| self.world.now() < until) {
            let up = self.world.nodes_up();
            let user = if number < NAMES.len() { number } else { rng.below(NAMES.len() as u64) as usize };
            if !up.is_empty() && !frozen.contains(&user) {
                let (node, name, token) = (pick(&mut rng, &up), NAMES[user], format!("token-{number}"));
                if let Some(before) = self.certain(user).filter(|_| rng.chance(0.6)) {
                    let (call, after) = edits::draw(name, &before, token, &mut rng);
                    if self.change(node, user, call, Some(after)).await == Fate::Open {
                        frozen.insert(user);
                    }
                } else {
                    let last = self.accounts().users[user].written().next_back().cloned().flatten();
                    let account = draw(last.as_ref(), token, &mut rng);
                    let call = account.as_ref().map_or_else(|| remove(name), |account| put(name, account));
                    self.change(node, user, call, account).await;
                }
                self.list(pick(&mut rng, &up)).await;
            }
            if number >= NAMES.len() {
                self.world.sleep(rng.duration(Duration::ZERO, PAUSE_MAX / self.world.knobs().load_factor)).await;
            }
        }
    }

    /// Returns the state of `user`, if it exists and only one state is possible.
    fn certain(&self, user: usize) -> Option<Account> {
        let accounts = self.accounts();
        let mut possible = accounts.users[user].since(self.world.now());
        possible.next().filter(|_| possible.next().is_none())?.clone()
    }

    /// Sends `call`, which changes `user` to `account`, and checks the response.
    async fn change(&self, node: usize, user: usize, call: Call, account: Option<Account>) -> Fate {
        let (world, began) = (&self.world, self.world.now());
        let may_be_missing = self.accounts().users[user].since(began).any(Option::is_none);
        let may_exist = self.accounts().users[user].since(began).any(Option::is_some);
        let number = self.accounts().users[user].begin(account.clone(), began);
        let down = Vec::from_iter(world.nodes_in(State::Down).into_iter().map(|node| (node, world.incarnation(node))));
        let called = call.to(world, node).await;
        let (fate, mut accounts) = (called.fate(world.now()), self.accounts());
        accounts.users[user].end(number, fate);
        let is_right = match called.status() {
            Some(200) => account.is_some() || may_exist,
            Some(400) => account.is_none() && may_be_missing,
            _ => called.is_undecided(),
        };
        if !is_right {
            self.violation(format!("node{node} answers {call} with {called}"));
        }
        let Fate::Done(now) = fate else { return fate };
        world.record().count("users changed", 1);
        world.event(format!("node{node} acknowledges {} as {account:?}", NAMES[user]));
        let answer = called.json();
        let knows = |other: &usize| match answer["nodes"].as_array() {
            Some(nodes) => nodes.contains(&json!({ "name": format!("node{other}"), "knows": true })),
            // In an older cluster, the node responds once it knows the change itself, or at its deadline.
            None => *other == node && now - began < world.knobs().request_deadline / 2,
        };
        for (other, _) in down.iter().filter(|(other, run)| knows(other) && world.incarnation(*other) == *run) {
            self.violation(format!("node{other} is down, and node{node} answers {call} with {called}"));
        }
        for other in (0..world.knobs().nodes).filter(knows).filter(|other| !world.may_have_forgotten(*other)) {
            let least = accounts.least(other, user, Duration::ZERO);
            accounts.observe(other, user, least, |known| known == account.as_ref()).expect("the change itself fits");
        }
        fate
    }

    /// Checks that `GET /users` shows each user as it was written, and returns the list.
    async fn list(&self, node: usize) -> Vec<Value> {
        let began = self.world.now();
        let called = Call::get("/users").to(&self.world, node).await;
        let listed = elements(&called.json()["users"]).to_vec();
        for (name, register) in NAMES.iter().zip(&self.accounts().users).filter(|_| called.status() == Some(200)) {
            let mut shown = listed.iter().find(|user| user["name"] == *name).cloned();
            let has_old_tokens =
                shown.as_mut().and_then(|user| user.as_object_mut()?.remove("old-tokens-end")).is_some();
            let is_shown = |account: &Option<Account>| {
                account.as_ref().map(|one| view(name, one)) == shown
                    && account.as_ref().is_some_and(|one| !one.old_tokens.is_empty()) == has_old_tokens
            };
            if !register.since(began).any(is_shown) {
                self.violation(format!("{name} was changed, and node{node} answers GET /users with {called}"));
            }
        }
        listed
    }

    /// Sends `call` to `node` with `token`, and waits up to `timeout` for the whole response.
    pub(super) async fn send(&self, token: &str, node: usize, call: &Call, timeout: Duration) -> Called {
        call.at(&self.world, format!("{token}@{}", self.world.http_address(node)), timeout).await
    }

    /// Checks that `node` responds with `status` if `call` is sent with `token`.
    pub(super) async fn require(&self, token: &str, node: usize, call: Call, status: u16) {
        let called = self.send(token, node, &call, TIMEOUT).await;
        if called.status() != Some(status) {
            self.violation(format!("node{node} answers {call} for {token:?} with {called} instead of {status}"));
        }
    }

    /// Checks that responses to many wrong tokens are delayed. A valid token from the same address must not be delayed,
    /// nor the health checks of load balancers, which need no token.
    async fn guess(&self, node: usize) {
        let world = &self.world;
        let timed = async |path: &str, address: String| {
            let began = world.now();
            (Call::get(path).at(world, address, TIMEOUT).await.status(), world.now() - began >= WRONG_TOKEN_WAITS)
        };
        let address = world.http_address(node);
        let guesses = join_all((0..GUESSES).map(|_| timed("/metrics", format!("guess@{address}"))));
        let others = async {
            world.sleep(WRONG_TOKEN_WAITS / 4).await;
            let valid = timed("/metrics", world.client_address(node)).await;
            [valid, timed("/health", address.clone()).await, timed("/ready", address.clone()).await]
        };
        let (guesses, others) = join(guesses, others).await;
        let are_slowed = guesses.iter().all(|(status, _)| *status == Some(401)) && guesses.contains(&(Some(401), true));
        if !are_slowed || others != [(Some(200), false); 3] {
            self.violation(format!(
                "node{node} answers wrong tokens {guesses:?} and others {others:?} (status, waited)"
            ));
        }
    }

    /// Runs the final checks in a fault-free cluster. Among them: two users cannot share a token, the last
    /// administrator cannot be removed, and a removed user's console stream closes.
    pub async fn audit(&self, node: usize) {
        self.audit_ranges(node).await;
        self.audit_edits(node).await;
        self.audit_monitoring(node).await;
        self.guess(node).await;
        for user in self.list(node).await.iter().filter(|user| user["name"] != NAME) {
            self.require(TOKEN, node, remove(user["name"].as_str().unwrap_or_default()), 200).await;
        }
        self.require(TOKEN, node, put("twin", &Account::new(TOKEN, Role::Client)), 400).await;
        self.require(TOKEN, node, put("viewer", &Account::new("console", Role::Viewer)), 200).await;
        self.require(TOKEN, node, put(NAME, &Account::new(TOKEN, Role::Viewer)), 400).await;
        self.require(TOKEN, node, remove(NAME), 400).await;
        let events = Call::get("/ui/events");
        let watching = self.send("console", node, &events, CONSOLE_WITHIN * 3);
        let removal = async {
            self.world.sleep(CONSOLE_WITHIN).await;
            self.require(TOKEN, node, remove("viewer"), 200).await;
        };
        let (called, ()) = join(watching, removal).await;
        let has = |name: &&str| called.text().contains(&format!("event: {name}\n"));
        if !["stores", "shards", "sizes", "status", "operators"].iter().all(has) || !counts_all(&called.text()) {
            self.violation(format!(
                "a console must show the cluster, and end with its user: node{node} sends {called}"
            ));
        }
    }
}

/// Returns whether a console's `events` include request counts for each store that is up and responsive.
fn counts_all(events: &str) -> bool {
    let named = |name: &str| -> Vec<Value> {
        let head = format!("event: {name}\ndata: ");
        events.split("\n\n").filter_map(|event| serde_json::from_str(event.strip_prefix(&head)?).ok()).collect()
    };
    let (stores, status, traffic) = (named("stores"), named("status"), named("traffic"));
    let is_silent = |id: &Value| status.iter().any(|status| elements(&status["silent-store-ids"]).contains(id));
    let is_counted = |id: &Value| {
        traffic.iter().flat_map(elements).any(|node| node["store-id"] == *id && node["counts"]["requests"].is_u64())
    };
    let up = stores.iter().take(1).flat_map(|first| elements(&first["stores"])).filter(|store| store["state"] == "up");
    !traffic.is_empty() && up.map(|store| &store["store-id"]).all(|id| is_silent(id) || is_counted(id))
}
