//! A client that uses the tokens of the changing users, including their old tokens. It works on its own keys, outside
//! the history, and checks each response at once against the user's permissions and the values that the keys may have.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::Rng;

use super::{
    accounts::{Account, Login, NAMES, Permission, Verdict},
    changes::Users,
};
use crate::{
    check::register::{Fate, Register},
    client::{Client, http::Request, register::found_value},
    cluster::call::encoded,
    history::Outcome,
    knobs::{pick, seeded_rng},
    world::World,
};

/// The tenant's keys, in ascending order. They lie at the start of prefixes, inside them, and just past their end.
pub const KEYS: [&str; 8] =
    ["tenant/", "tenant/a", "tenant/a/", "tenant/a/b/x", "tenant/a/x", "tenant/a0", "tenant/b", "tenant/\u{e9}1"];

/// In a fault-free cluster, every node learns of a change within this time. The documentation promises about five
/// seconds.
pub const SPREAD_WITHIN: Duration = Duration::from_secs(7);

/// The client that sends requests as the changing users.
pub struct Tenant {
    pub users: Users,
    /// A client that adds no token on its own.
    pub client: Client<World>,
    administrator: Client<World>,
    pub rng: Rng,
    values: BTreeMap<&'static str, Register<Option<String>>>,
}

/// A request in flight.
pub struct Attempt {
    pub node: usize,
    pub login: Login,
    /// The earliest time whose values the response may show.
    pub began: Duration,
    /// The oldest change of the user that the node may be acting on.
    least: usize,
}

/// The keys that a multi-key read found, with their values if it returns them.
pub type Found = BTreeMap<String, Option<String>>;

impl Tenant {
    pub fn new(users: Users) -> Self {
        let rng = seeded_rng(users.world.knobs().seed, "tenant");
        let (mut client, administrator) = (Client::of_watcher(&users.world), Client::of_watcher(&users.world));
        client.logs_in = false;
        Tenant { users, client, administrator, rng, values: KEYS.map(|key| (key, Register::new(None))).into() }
    }

    pub fn world(&self) -> &World {
        &self.users.world
    }

    /// Draws a login, usually with a user's newest or previous token. Sometimes it has the wrong name, or a token that
    /// no user ever had.
    pub fn draw_login(&mut self) -> Login {
        let user = self.rng.below(NAMES.len() as u64) as usize;
        let age = pick(&mut self.rng, &[0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 2, 99]);
        let accounts = self.users.accounts();
        let token = accounts.users[user].written().rev().flatten().nth(age).map_or("guess", |account| &account.token);
        let names = [NAMES[user], NAMES[user], "default", NAMES[(user + 1) % NAMES.len()]];
        let name = self.rng.chance(0.3).then(|| pick(&mut self.rng, &names));
        Login { user, token: token.to_owned(), name }
    }

    pub fn draw_key(&mut self) -> &'static str {
        pick(&mut self.rng, &KEYS)
    }

    /// Starts a request to `node`.
    pub fn begin(&self, node: usize, login: Login) -> Attempt {
        let began = self.world().now();
        let spread_by = began.checked_sub(SPREAD_WITHIN).filter(|at| self.world().model().is_settled_since(*at));
        let least = self.users.accounts().least(node, login.user, spread_by.unwrap_or_default());
        Attempt { node, login, began, least }
    }

    /// Checks that the response described by `what` matches a state of the user that the node may know.
    fn observe(&self, attempt: &Attempt, what: &str, fits: impl Fn(Option<&Account>) -> bool) {
        let Attempt { node, login, least, .. } = attempt;
        if let Err(known) = self.users.accounts().observe(*node, login.user, *least, fits) {
            self.users.violation(format!("node{node} answers {what} for {login:?}, and {known}"));
        }
    }

    /// Checks the node's `verdict` on a request that requires `need`.
    pub fn check(&self, attempt: &Attempt, need: &Permission, verdict: Verdict, what: &str) {
        self.observe(attempt, what, |account| attempt.login.verdict(account, need) == verdict);
    }

    /// Checks the value that a read found. It must not come from a rejected write.
    pub fn check_value(&self, began: Duration, key: &str, found: Option<&str>) {
        let possible: Vec<_> = self.values[key].since(began).map(Option::as_deref).collect();
        if !possible.contains(&found) {
            self.users
                .violation(format!("{key:?} is {found:?}, and the writes that were not refused left {possible:?}"));
        }
    }

    /// Checks that a read of all `covered` keys found exactly those that the user may read.
    pub fn check_listing(&self, attempt: &Attempt, found: &Found, covered: impl Fn(&str) -> bool, what: &str) {
        for (key, value) in found.iter().filter(|(key, value)| value.is_some() && KEYS.contains(&key.as_str())) {
            self.check_value(attempt.began, key, value.as_deref());
        }
        let is_there = |key: &&&str| self.values[**key].since(attempt.began).all(Option::is_some);
        let hidden: Vec<_> =
            KEYS.iter().filter(|key| covered(key) && !found.contains_key(**key)).filter(is_there).collect();
        let fits = |account: &Account| {
            found.keys().all(|key| account.may_read(key)) && !hidden.iter().any(|key| account.may_read(key))
        };
        let what = format!("{what}, without {hidden:?},");
        self.observe(attempt, &what, |account| attempt.login.opens(account).is_some_and(fits));
    }

    /// Records the outcome of a write of `key`.
    pub fn note_write(&mut self, attempt: &Attempt, key: &str, value: Option<String>, fate: Fate) {
        let register = self.values.get_mut(key).expect("it is one of KEYS");
        let number = register.begin(value, attempt.began);
        register.end(number, fate);
    }

    /// Records a finished write of `key`. If the node rejected it, the administrator checks that the key is unchanged.
    pub async fn end_write(&mut self, attempt: &Attempt, key: &str, value: Option<&str>, outcome: Outcome) {
        let fate = match outcome {
            Outcome::Done => Fate::Done(self.world().now()),
            Outcome::Unknown => Fate::Open,
            Outcome::Failed => Fate::Refused,
        };
        self.note_write(attempt, key, value.map(String::from), fate);
        if fate == Fate::Refused {
            self.verify(attempt.node, key).await;
        }
    }

    /// Returns whether the node may know the user in a state that allows writing `key`.
    pub fn may_have_written(&self, attempt: &Attempt, key: &str) -> bool {
        let accounts = self.users.accounts();
        let mut possible = accounts.users[attempt.login.user].since_write(attempt.least);
        possible.any(|(_, account)| attempt.login.opens(account.as_ref()).is_some_and(|account| account.may_write(key)))
    }

    /// Reads `key` as the administrator after a rejected write, and checks its value.
    pub async fn verify(&mut self, node: usize, key: &str) {
        let began = self.world().now();
        let response = self.administrator.execute(node, &Request::get(format!("/get?key={}", encoded(key)))).await;
        if let Ok(found) = response.and_then(|response| found_value(&response)) {
            self.check_value(began, key, found.as_deref());
        }
    }
}
