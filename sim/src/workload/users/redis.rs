//! The tenant's commands over the Redis protocol. A connection sends its token once, and stays open while its user is
//! changed or removed.

use std::time::Duration;

use matrixkv::types::Role;

use super::{
    accounts::{Login, Permission, Verdict},
    tenant::{Attempt, Found, KEYS, Tenant},
};
use crate::{
    check::register::Fate,
    client::{redis::Connection, resp},
    cluster::Cluster,
    history::Outcome,
    knobs::pick,
};

/// The longest time between `MULTI` and `EXEC`, in which the user may change.
const QUEUED_MAX: Duration = Duration::from_millis(500);

/// A connection, and its authentication state on the node.
pub struct Session {
    connection: Connection,
    /// The latest command. Its login is the last one that the node accepted.
    attempt: Attempt,
    /// Whether the node treated the last command as unauthenticated.
    is_unauthenticated: bool,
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
        Err(Some("NOAUTH" | "WRONGPASS")) => Some(Verdict::Unauthenticated),
        Err(Some("NOPERM")) => Some(Verdict::Denied),
        Err(_) => None,
        Ok(_) => Some(Verdict::Allowed),
    }
}

fn without_token() -> Login {
    Login { user: 0, token: String::new(), name: None }
}

impl Session {
    /// Opens a connection to `node`, without a token.
    pub async fn open(tenant: &Tenant, node: usize) -> Option<Session> {
        let connection = tenant.client.connect_redis(node).await.ok()?;
        Some(Session { connection, attempt: tenant.begin(node, without_token()), is_unauthenticated: true })
    }

    /// Sends a random command, and checks the reply. Returns `None` if the connection's state is no longer certain.
    pub async fn send_any(&mut self, tenant: &mut Tenant) -> Option<()> {
        if tenant.rng.chance(if self.is_unauthenticated { 0.6 } else { 0.08 }) {
            return self.log_in(tenant).await;
        }
        let (key, other, value) = (tenant.draw_key(), tenant.draw_key(), tenant.client.new_value(0));
        let (any, read) = (Permission::Role(Role::Client), Permission::Read(vec![key]));
        // A key with `~` appended needs the same permissions, but never has a value.
        let (from, to) = (format!("{key}~1"), format!("{other}~2"));
        let (args, need) = match tenant.rng.below(29) {
            0..2 => return self.read(tenant, "GET", &[key]).await,
            2..4 => return self.read(tenant, "MGET", &[key, other]).await,
            4 => (vec!["EXISTS", key, other], Permission::Read(vec![key, other])),
            5..7 => (vec![pick(&mut tenant.rng, &["STRLEN", "TTL", "TYPE"]), key], read),
            7 => (vec![pick(&mut tenant.rng, &["PING", "INFO", "TIME"])], any),
            8 => {
                if self.send(tenant, &["WATCH", key], &read).await?.is_err() {
                    self.exchange(&["MULTI"]).await?.ok()?;
                    if self.exchange(&["EXEC"]).await?.ok()? != [None] {
                        tenant.users.violation(format!("node{} runs EXEC after a refused WATCH", self.attempt.node));
                    }
                }
                return self.exchange(&["UNWATCH"]).await?.ok().map(drop);
            }
            9..12 => return self.write(tenant, &["SET", key, &value], &[key], Some(&value)).await,
            12 => return self.write(tenant, &["GETSET", key, &value], &[key], Some(&value)).await,
            13 => return self.write(tenant, &["GETDEL", key], &[key], None).await,
            14 => return self.write(tenant, &["DEL", key, other], &[key, other], None).await,
            15..17 => {
                return self.write(tenant, &["MSET", key, &value, other, &value], &[key, other], Some(&value)).await;
            }
            17 => (vec!["EXPIRE", key, "99999999"], Permission::Write(vec![key])),
            18..20 => return self.transaction(tenant, key, &value).await,
            20..22 => return self.list(tenant).await,
            22 => return self.flush(tenant).await,
            23 => {
                self.attempt.login = without_token();
                return self.exchange(&["RESET"]).await?.ok().map(drop);
            }
            24..26 => {
                let script = "redis.call('SET', KEYS[1], ARGV[1]) redis.call('SET', KEYS[2], ARGV[1]) return 1";
                return self
                    .write(tenant, &["EVAL", script, "2", key, other, &value], &[key, other], Some(&value))
                    .await;
            }
            26 => (vec!["COPY", &from, &to], Permission::Copy(key, other)),
            27 => (vec!["EVAL_RO", "return redis.call('GET', KEYS[1])", "1", key], read),
            _ if tenant.rng.chance(0.5) => (vec!["SLOWLOG", "LEN"], Permission::Role(Role::Admin)),
            _ => (vec!["CLIENT", "LIST"], Permission::Role(Role::Admin)),
        };
        self.send(tenant, &args, &need).await.map(drop)
    }

    /// Authenticates with a random login. After a wrong token, the connection keeps the previous one.
    async fn log_in(&mut self, tenant: &mut Tenant) -> Option<()> {
        let login = tenant.draw_login();
        let args = match login.name {
            None => vec!["AUTH", &login.token],
            Some(name) if tenant.rng.chance(0.5) => vec!["AUTH", name, &login.token],
            Some(name) => vec!["HELLO", "2", "AUTH", name, &login.token],
        };
        let previous = std::mem::replace(&mut self.attempt.login, login.clone());
        if verdict(&self.send(tenant, &args, &Permission::Role(Role::Client)).await?)? != Verdict::Allowed {
            self.attempt.login = previous;
        }
        Some(())
    }

    async fn read(&mut self, tenant: &Tenant, name: &str, keys: &[&'static str]) -> Option<()> {
        let reply = self.send(tenant, &[&[name], keys].concat(), &Permission::Read(keys.to_vec())).await?;
        for (key, found) in keys.iter().zip(reply.unwrap_or_default()) {
            tenant.check_value(self.attempt.began, key, found.as_deref());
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
        let reply = self.send(tenant, args, &Permission::Write(keys.to_vec())).await;
        for key in keys {
            let outcome = match &reply {
                None => Outcome::Unknown,
                Some(Ok(_)) => Outcome::Done,
                Some(Err(why)) if why.starts_with("UNKNOWN") && tenant.may_have_written(&self.attempt, key) => {
                    Outcome::Unknown
                }
                Some(Err(_)) => Outcome::Failed,
            };
            tenant.end_write(&self.attempt, key, value, outcome).await;
        }
        reply.map(drop)
    }

    /// Sends a transaction with a pause before `EXEC`. The permissions at the time of `EXEC` must apply.
    async fn transaction(&mut self, tenant: &mut Tenant, key: &'static str, value: &str) -> Option<()> {
        if self.send(tenant, &["MULTI"], &Permission::Role(Role::Client)).await?.is_err() {
            return Some(());
        }
        self.exchange(&["SET", key, value]).await?.ok()?;
        let pause = tenant.rng.duration(Duration::ZERO, QUEUED_MAX);
        tenant.world().sleep(pause).await;
        self.write(tenant, &["EXEC"], &[key], Some(value)).await?;
        // Even a rejected `EXEC` ends the transaction.
        let discarded = self.exchange(&["DISCARD"]).await?;
        if discarded.is_ok() {
            tenant.users.violation(format!("node{} keeps commands queued after EXEC", self.attempt.node));
        }
        discarded.err().filter(|why| why.starts_with("ERR")).map(drop)
    }

    async fn list(&mut self, tenant: &mut Tenant) -> Option<()> {
        let is_scan = tenant.rng.chance(0.5);
        let args: &[&str] = if is_scan { &["SCAN", "0", "COUNT", "20"] } else { &["KEYS", "*"] };
        let Ok(texts) = self.send(tenant, args, &Permission::Role(Role::Client)).await? else { return Some(()) };
        let mut texts = texts.into_iter().flatten();
        let is_complete = !is_scan || texts.next()? == "0";
        let found: Found = texts.map(|key| (key, None)).collect();
        let what = format!("{args:?} with {:.400}", format!("{:?}", found.keys()));
        tenant.check_listing(&self.attempt, &found, |_| is_complete, &what);
        Some(())
    }

    /// Checks that `FLUSHDB` removes no key that the user may not write. It is sent only in a settled cluster, where no
    /// deletion is delayed, and never with an administrator's token, which would remove the history's keys.
    async fn flush(&mut self, tenant: &mut Tenant) -> Option<()> {
        let was_admin = tenant.users.accounts().users[self.attempt.login.user].written().any(|account| {
            self.attempt.login.opens(account.as_ref()).is_some_and(|account| account.role == Role::Admin)
        });
        if was_admin || !tenant.world().model().is_settled_since(tenant.world().now()) {
            return Some(());
        }
        let reply = self.send(tenant, &["FLUSHDB"], &Permission::WriteSome).await;
        for key in KEYS {
            if tenant.may_have_written(&self.attempt, key) {
                tenant.note_write(&self.attempt, key, None, Fate::Over(tenant.world().now()));
            }
            tenant.verify(self.attempt.node, key).await;
        }
        reply.map(drop)
    }

    /// Sends a command with the connection's login, and checks the node's access decision.
    async fn send(&mut self, tenant: &Tenant, args: &[&str], need: &Permission) -> Option<Reply> {
        self.attempt = tenant.begin(self.attempt.node, self.attempt.login.clone());
        let reply = self.exchange(args).await?;
        let what = format!("{args:?} with {:.400}", format!("{reply:?}"));
        if reply.as_ref().is_err_and(|why| why.starts_with("ERR")) {
            tenant.users.violation(format!("node{} answers {what}, and the command is valid", self.attempt.node));
        }
        if let Some(verdict) = verdict(&reply) {
            tenant.check(&self.attempt, need, verdict, &what);
        }
        self.is_unauthenticated = verdict(&reply) == Some(Verdict::Unauthenticated);
        Some(reply)
    }

    /// Sends a command and returns its reply, or `None` if the connection is lost.
    async fn exchange(&mut self, args: &[&str]) -> Option<Reply> {
        self.connection.exchange(args).await.ok().map(flatten)
    }
}
