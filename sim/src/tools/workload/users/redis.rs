//! The tenant's commands over the Redis protocol. A connection sends its token once, and stays open while its user is
//! changed or removed.

use std::time::Duration;

use matrixkv::types::Role;

use super::{
    accounts::{Login, Need, Verdict},
    tenant::{Attempt, Found, KEYS, Tenant},
};
use crate::{
    check::register::Fate,
    client::{Error, redis::Connection, resp},
    cluster::Cluster,
    knobs::pick,
};

/// The longest time between `MULTI` and `EXEC`, in which the user may change.
const QUEUED_MAX: Duration = Duration::from_millis(500);

/// A connection, and its authentication state on the node.
pub struct Session {
    connection: Connection,
    node: usize,
    /// The last token that the node accepted.
    login: Login,
    /// Whether the node treated the last command as unauthenticated.
    is_stranger: bool,
}

/// An error, or all strings and numbers of a reply in order.
type Reply = Result<Vec<Option<String>>, String>;

fn flatten(reply: resp::Reply) -> Reply {
    match reply {
        resp::Reply::Error(why) => Err(why),
        resp::Reply::List(Some(items)) | resp::Reply::Map(items) => {
            Ok(items.into_iter().map(flatten).collect::<Result<Vec<_>, _>>()?.concat())
        }
        resp::Reply::Text(text) => Ok(vec![text.map(|text| String::from_utf8_lossy(&text).into_owned())]),
        resp::Reply::List(None) | resp::Reply::Null => Ok(vec![None]),
        other => Ok(vec![Some(other.to_string())]),
    }
}

fn verdict(reply: &Reply) -> Option<Verdict> {
    match reply.as_ref().map_err(|error| error.split(' ').next()) {
        Err(Some("NOAUTH" | "WRONGPASS")) => Some(Verdict::Stranger),
        Err(Some("NOPERM")) => Some(Verdict::Denied),
        Err(_) => None,
        Ok(_) => Some(Verdict::Allowed),
    }
}

fn without_token() -> Login {
    Login { user: 0, token: String::new(), name: None }
}

impl Session {
    /// Sends a random command to `node`, on the `idle` connection or a new one, and checks the reply. Returns the
    /// connection if its state is certain.
    pub async fn use_redis(idle: Option<Session>, tenant: &mut Tenant, node: usize) -> Option<Session> {
        let mut session = match idle {
            Some(session) => session,
            None => {
                let connection = tenant.client.connect_redis(node).await.ok()?;
                Session { connection, node, login: without_token(), is_stranger: true }
            }
        };
        session.send_any(tenant).await?;
        Some(session)
    }

    async fn send_any(&mut self, tenant: &mut Tenant) -> Option<()> {
        if tenant.rng.chance(if self.is_stranger { 0.6 } else { 0.08 }) {
            return self.log_in(tenant).await;
        }
        let (key, other, value) = (tenant.draw_key(), tenant.draw_key(), tenant.client.new_value(0));
        let (any, read) = (Need::Role(Role::Client), Need::Read(vec![key]));
        match tenant.rng.below(29) {
            28 => {
                let args: &[&str] = if tenant.rng.chance(0.5) { &["SLOWLOG", "LEN"] } else { &["CLIENT", "LIST"] };
                self.only_judge(tenant, args, &Need::Role(Role::Admin)).await
            }
            27 => self.only_judge(tenant, &["EVAL_RO", "return redis.call('GET', KEYS[1])", "1", key], &read).await,
            // A key with `~` appended needs the same permissions, but never has a value.
            26 => {
                let (from, to) = (format!("{key}~1"), format!("{other}~2"));
                self.only_judge(tenant, &["COPY", &from, &to], &Need::Copy(key, other)).await
            }
            24.. => {
                let script = "redis.call('SET', KEYS[1], ARGV[1]) redis.call('SET', KEYS[2], ARGV[1]) return 1";
                self.write(tenant, &["EVAL", script, "2", key, other, &value], &[key, other], Some(&value)).await
            }
            0..2 => self.read(tenant, "GET", &[key]).await,
            2..4 => self.read(tenant, "MGET", &[key, other]).await,
            4 => self.only_judge(tenant, &["EXISTS", key, other], &Need::Read(vec![key, other])).await,
            5..7 => {
                let name = pick(&mut tenant.rng, &["STRLEN", "TTL", "TYPE"]);
                self.only_judge(tenant, &[name, key], &read).await
            }
            7 => {
                let name = pick(&mut tenant.rng, &["PING", "INFO", "TIME"]);
                self.only_judge(tenant, &[name], &any).await
            }
            8 => {
                if self.judged(tenant, &self.begin(tenant), &["WATCH", key], &read).await?.is_err() {
                    self.exchange(&["MULTI"]).await?.ok()?;
                    if self.exchange(&["EXEC"]).await?.ok()? != [None] {
                        tenant.users.violation(format!("node{} runs EXEC after a refused WATCH", self.node));
                    }
                }
                self.exchange(&["UNWATCH"]).await?.ok().map(drop)
            }
            9..12 => self.write(tenant, &["SET", key, &value], &[key], Some(&value)).await,
            12 => self.write(tenant, &["GETSET", key, &value], &[key], Some(&value)).await,
            13 => self.write(tenant, &["GETDEL", key], &[key], None).await,
            14 => self.write(tenant, &["DEL", key, other], &[key, other], None).await,
            15..17 => self.write(tenant, &["MSET", key, &value, other, &value], &[key, other], Some(&value)).await,
            17 => self.only_judge(tenant, &["EXPIRE", key, "99999999"], &Need::Write(vec![key])).await,
            18..20 => self.transaction(tenant, key, &value).await,
            20..22 => self.list(tenant).await,
            22 => self.flush(tenant).await,
            _ => {
                self.login = without_token();
                self.exchange(&["RESET"]).await?.ok().map(drop)
            }
        }
    }

    /// Authenticates with a random login. After a wrong token, the connection keeps the previous one.
    async fn log_in(&mut self, tenant: &mut Tenant) -> Option<()> {
        let login = tenant.draw_login();
        let args = match login.name {
            None => vec!["AUTH", &login.token],
            Some(name) if tenant.rng.chance(0.5) => vec!["AUTH", name, &login.token],
            Some(name) => vec!["HELLO", "2", "AUTH", name, &login.token],
        };
        let attempt = tenant.begin(self.node, login.clone());
        if verdict(&self.judged(tenant, &attempt, &args, &Need::Role(Role::Client)).await?)? == Verdict::Allowed {
            self.login = login;
        }
        Some(())
    }

    async fn only_judge(&mut self, tenant: &Tenant, args: &[&str], need: &Need) -> Option<()> {
        self.judged(tenant, &self.begin(tenant), args, need).await.map(drop)
    }

    async fn read(&mut self, tenant: &Tenant, name: &str, keys: &[&'static str]) -> Option<()> {
        let attempt = self.begin(tenant);
        let reply = self.judged(tenant, &attempt, &[&[name], keys].concat(), &Need::Read(keys.to_vec())).await?;
        for (key, found) in keys.iter().zip(reply.unwrap_or_default()) {
            tenant.judge_value(attempt.began, key, found.as_deref());
        }
        Some(())
    }

    /// Sends a write of `keys`. If it is rejected, they must be unchanged.
    async fn write(
        &mut self,
        tenant: &mut Tenant,
        args: &[&str],
        keys: &[&'static str],
        value: Option<&str>,
    ) -> Option<()> {
        let attempt = self.begin(tenant);
        let reply = self.judged(tenant, &attempt, args, &Need::Write(keys.to_vec())).await;
        for key in keys {
            let outcome = match &reply {
                None => Err(Error::Abandoned),
                Some(Ok(_)) => Ok(()),
                Some(Err(why)) if why.starts_with("UNKNOWN") && tenant.may_have_written(&attempt, key) => {
                    Err(Error::Unknown(why.clone()))
                }
                Some(Err(why)) => Err(Error::Refused(why.clone())),
            };
            tenant.end_write(&attempt, key, value, &outcome).await;
        }
        reply.map(drop)
    }

    /// Sends a transaction with a pause before `EXEC`. The permissions at the time of `EXEC` must apply.
    async fn transaction(&mut self, tenant: &mut Tenant, key: &'static str, value: &str) -> Option<()> {
        if self.judged(tenant, &self.begin(tenant), &["MULTI"], &Need::Role(Role::Client)).await?.is_err() {
            return Some(());
        }
        self.exchange(&["SET", key, value]).await?.ok()?;
        let pause = tenant.rng.duration(Duration::ZERO, QUEUED_MAX);
        tenant.world().sleep(pause).await;
        self.write(tenant, &["EXEC"], &[key], Some(value)).await?;
        // Even a rejected `EXEC` ends the transaction.
        let discarded = self.exchange(&["DISCARD"]).await?;
        if discarded.is_ok() {
            tenant.users.violation(format!("node{} keeps commands queued after EXEC", self.node));
        }
        discarded.err().filter(|why| why.starts_with("ERR")).map(drop)
    }

    async fn list(&mut self, tenant: &mut Tenant) -> Option<()> {
        let is_scan = tenant.rng.chance(0.5);
        let args: &[&str] = if is_scan { &["SCAN", "0", "COUNT", "20"] } else { &["KEYS", "*"] };
        let attempt = self.begin(tenant);
        let Ok(texts) = self.judged(tenant, &attempt, args, &Need::Role(Role::Client)).await? else { return Some(()) };
        let mut texts = texts.into_iter().flatten();
        let is_complete = !is_scan || texts.next()? == "0";
        let found: Found = texts.map(|key| (key, None)).collect();
        let what = format!("{args:?} with {:.400}", format!("{:?}", found.keys()));
        tenant.judge_listing(&attempt, &found, |_| is_complete, &what);
        Some(())
    }

    /// Checks that `FLUSHDB` removes no key that the user may not write. It is sent only in a settled cluster, where no
    /// deletion is delayed, and never with an administrator's token, which would remove the history's keys.
    async fn flush(&mut self, tenant: &mut Tenant) -> Option<()> {
        let attempt = self.begin(tenant);
        let was_admin = tenant.users.accounts().users[self.login.user]
            .written()
            .any(|account| self.login.opens(account.as_ref()).is_some_and(|account| account.role == Role::Admin));
        if was_admin || !tenant.world().model().is_settled_since(tenant.world().now()) {
            return Some(());
        }
        let reply = self.judged(tenant, &attempt, &["FLUSHDB"], &Need::WriteSome).await;
        for key in KEYS {
            if tenant.may_have_written(&attempt, key) {
                tenant.note_write(&attempt, key, None, Fate::Over(tenant.world().now()));
            }
            tenant.verify(self.node, key).await;
        }
        reply.map(drop)
    }

    fn begin(&self, tenant: &Tenant) -> Attempt {
        tenant.begin(self.node, self.login.clone())
    }

    async fn judged(&mut self, tenant: &Tenant, attempt: &Attempt, args: &[&str], need: &Need) -> Option<Reply> {
        let reply = self.exchange(args).await?;
        let what = format!("{args:?} with {:.400}", format!("{reply:?}"));
        if reply.as_ref().is_err_and(|why| why.starts_with("ERR")) {
            tenant.users.violation(format!("node{} answers {what}, and the command is valid", self.node));
        }
        if let Some(verdict) = verdict(&reply) {
            tenant.judge(attempt, need, verdict, &what);
        }
        self.is_stranger = verdict(&reply) == Some(Verdict::Stranger);
        Some(reply)
    }

    /// Sends a command and returns its reply, or `None` if the connection is lost.
    async fn exchange(&mut self, args: &[&str]) -> Option<Reply> {
        self.connection.exchange(args).await.ok().map(flatten)
    }
}
