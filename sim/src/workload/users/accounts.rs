//! A model of the users that each node may know, and of what docs/security.md allows them to do. A response must match
//! a state of the user that the node may have. It also proves that the node has left all earlier states for good.

use std::{collections::BTreeMap, time::Duration};

use matrixkv::types::Role;

use crate::{check::register::Register, show};

/// The users that change.
pub const NAMES: [&str; 3] = ["ann", "ben", "cat"];

/// The state of a user after one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    pub token: String,
    pub role: Role,
    pub read: Vec<&'static str>,
    pub write: Vec<&'static str>,
    pub backs_up: bool,
    /// The old tokens that rotations have kept valid for longer than the run lasts.
    pub old_tokens: Vec<String>,
}

/// The token that a client sends, perhaps with a name.
#[derive(Clone, Debug)]
pub struct Login {
    /// The user to whom the token belongs or belonged, if any.
    pub user: usize,
    pub token: String,
    pub name: Option<&'static str>,
}

/// The permission that a request needs.
#[derive(Clone, Debug)]
pub enum Permission {
    Role(Role),
    Read(Vec<&'static str>),
    Write(Vec<&'static str>),
    /// Permission to read the first key and to write the second.
    Copy(&'static str, &'static str),
    /// Permission to write at least one key.
    WriteSome,
    Backups,
}

/// A node's access decision on a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// 401, `NOAUTH` or `WRONGPASS`.
    Unauthenticated,
    /// 403 or `NOPERM`.
    Denied,
    Allowed,
}

/// All changes of all users.
pub struct Accounts {
    /// The states of each user, with `None` while the user does not exist.
    pub users: [Register<Option<Account>>; NAMES.len()],
    /// For each node and user, the last change that the node's responses have reflected.
    shown: BTreeMap<(usize, usize), usize>,
}

impl Account {
    /// Creates a user with no permissions beyond those of its role.
    pub fn new(token: &str, role: Role) -> Account {
        Account {
            token: token.into(),
            role,
            read: Vec::new(),
            write: Vec::new(),
            backs_up: false,
            old_tokens: Vec::new(),
        }
    }

    pub fn may_read(&self, key: &str) -> bool {
        self.backs_up || self.may_write(key) || self.read.iter().any(|prefix| key.starts_with(prefix))
    }

    pub fn may_write(&self, key: &str) -> bool {
        self.role == Role::Admin || self.write.iter().any(|prefix| key.starts_with(prefix))
    }
}

impl Login {
    /// Returns `account` if this login authenticates as it.
    pub fn opens<'a>(&self, account: Option<&'a Account>) -> Option<&'a Account> {
        let is_named = self.name.is_none_or(|name| name == "default" || name == NAMES[self.user]);
        account.filter(|account| (account.token == self.token || account.old_tokens.contains(&self.token)) && is_named)
    }

    /// Returns the expected decision of a node that knows the user as `account`.
    pub fn verdict(&self, account: Option<&Account>, need: &Permission) -> Verdict {
        let Some(account) = self.opens(account) else { return Verdict::Unauthenticated };
        let is_allowed = match need {
            Permission::Role(Role::Client) => true,
            Permission::Role(Role::Viewer) => account.role != Role::Client || account.backs_up,
            Permission::Backups => account.role == Role::Admin || account.backs_up,
            Permission::Role(Role::Admin) => account.role == Role::Admin,
            Permission::WriteSome => account.role == Role::Admin || !account.write.is_empty(),
            Permission::Read(keys) => keys.iter().all(|key| account.may_read(key)),
            Permission::Write(keys) => keys.iter().all(|key| account.may_write(key)),
            Permission::Copy(from, to) => account.may_read(from) && account.may_write(to),
        };
        if is_allowed { Verdict::Allowed } else { Verdict::Denied }
    }
}

impl Accounts {
    pub fn new() -> Self {
        Accounts { users: NAMES.map(|_| Register::new(None)), shown: BTreeMap::new() }
    }

    /// Returns the oldest change of `user` that `node` may still be acting on. The node must have all changes that were
    /// acknowledged by `spread_by`.
    pub fn least(&self, node: usize, user: usize, spread_by: Duration) -> usize {
        let shown = self.shown.get(&(node, user)).copied().unwrap_or_default();
        self.users[user].last_done_up_to(shown).max(self.users[user].last_done(spread_by))
    }

    /// Records a response of `node`, where `fits` tells which states of `user` explain it. If the node can have none of
    /// those, the error lists the states that it may have.
    pub fn observe(
        &mut self,
        node: usize,
        user: usize,
        least: usize,
        fits: impl Fn(Option<&Account>) -> bool,
    ) -> Result<(), String> {
        let possible = || self.users[user].since_write(least);
        let Some((number, _)) = possible().find(|(_, account)| fits(account.as_ref())) else {
            let describe =
                |account: &Option<Account>| account.as_ref().map_or("removed".into(), |one| format!("{one:?}"));
            return Err(format!(
                "it can know {} only as {}",
                NAMES[user],
                show::list(possible().map(|(_, one)| describe(one)))
            ));
        };
        let shown = self.shown.entry((node, user)).or_default();
        *shown = number.max(*shown);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::register::Fate;

    #[test]
    fn a_node_that_has_refused_a_removed_user_does_not_take_it_again() {
        let at = Duration::from_secs;
        let account = Account { read: vec!["a/"], ..Account::new("t", Role::Client) };
        let mut accounts = Accounts::new();
        for (second, account) in [(1, Some(account)), (2, None)] {
            let number = accounts.users[0].begin(account, at(second));
            accounts.users[0].end(number, Fate::Done(at(second)));
        }
        let (login, need) = (Login { user: 0, token: "t".into(), name: None }, Permission::Read(vec!["a/1"]));
        let mut fits = |node, spread_by, verdict| {
            let least = accounts.least(node, 0, at(spread_by));
            accounts.observe(node, 0, least, |account| login.verdict(account, &need) == verdict).is_ok()
        };
        assert!(!fits(0, 0, Verdict::Denied));
        assert!(fits(0, 0, Verdict::Allowed) && fits(0, 0, Verdict::Unauthenticated) && !fits(0, 0, Verdict::Allowed));
        assert!(fits(1, 1, Verdict::Allowed) && !fits(1, 2, Verdict::Allowed));
    }
}
