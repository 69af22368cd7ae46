//! The tenant's commands over the Redis protocol. A connection sends its token once, and stays open while its user is
//! changed or removed.

use std::{collections::BTreeMap, io, time::Duration};

use matrixkv::{
    env::{ByteStream, Platform, within},
    types::Role,
};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use super::{
    accounts::{Login, Need, Verdict},
    tenant::{Asking, Found, KEYS, Tenant},
};
use crate::{
    check::register::Fate,
    cluster::{Cluster, PATIENCE},
    knobs::pick,
};

/// The longest time between `MULTI` and `EXEC`, in which the user may change.
const QUEUED_MAX: Duration = Duration::from_millis(500);

/// The open connections, by node.
pub struct Redis {
    env: Platform,
    open: BTreeMap<usize, Session>,
}

struct Session {
    env: Platform,
    stream: BufReader<Box<dyn ByteStream>>,
    node: usize,
    /// The token that the node took last.
    login: Login,
    /// Whether the node knew no user for the last command.
    is_stranger: bool,
}

/// An error, or all texts and numbers of a reply in their order.
type Reply = Result<Vec<Option<String>>, String>;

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

impl Redis {
    pub fn new(env: Platform) -> Self {
        Redis { env, open: BTreeMap::new() }
    }

    /// Sends any command to `node`, and judges the reply. A connection whose state is not certain is closed.
    pub async fn ask(&mut self, tenant: &mut Tenant, node: usize) {
        let session = match self.open.remove(&node) {
            Some(session) => Some(session),
            None => self.connect(tenant, node).await,
        };
        let Some(mut session) = session else { return };
        if session.ask_any(tenant).await.is_some() {
            self.open.insert(node, session);
        }
    }

    async fn connect(&mut self, tenant: &Tenant, node: usize) -> Option<Session> {
        let address = tenant.world().redis_address(node);
        let stream = within(&self.env, PATIENCE, self.env.connect(&address)).await?.ok()?;
        Some(Session {
            env: self.env.clone(),
            stream: BufReader::new(stream),
            node,
            login: without_token(),
            is_stranger: true,
        })
    }
}

impl Session {
    async fn ask_any(&mut self, tenant: &mut Tenant) -> Option<()> {
        if tenant.rng.chance(if self.is_stranger { 0.6 } else { 0.08 }) {
            return self.log_in(tenant).await;
        }
        let (key, other, value) = (tenant.draw_key(), tenant.draw_key(), tenant.new_value());
        let (any, read) = (Need::Role(Role::Client), Need::Read(vec![key]));
        match tenant.rng.below(29) {
            28 => {
                let args: &[&str] = if tenant.rng.chance(0.5) { &["SLOWLOG", "LEN"] } else { &["CLIENT", "LIST"] };
                self.only_judge(tenant, args, &Need::Role(Role::Admin)).await
            }
            27 => self.only_judge(tenant, &["EVAL_RO", "return redis.call('GET', KEYS[1])", "1", key], &read).await,
            // A key with `~` has the rights of that without, and never a value.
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

    /// After a wrong token the connection keeps the one before.
    async fn log_in(&mut self, tenant: &mut Tenant) -> Option<()> {
        let login = tenant.draw_login();
        let args = match login.name {
            None => vec!["AUTH", &login.token],
            Some(name) if tenant.rng.chance(0.5) => vec!["AUTH", name, &login.token],
            Some(name) => vec!["HELLO", "2", "AUTH", name, &login.token],
        };
        let asking = tenant.begin(self.node, login.clone());
        if verdict(&self.judged(tenant, &asking, &args, &Need::Role(Role::Client)).await?)? == Verdict::Allowed {
            self.login = login;
        }
        Some(())
    }

    async fn only_judge(&mut self, tenant: &Tenant, args: &[&str], need: &Need) -> Option<()> {
        self.judged(tenant, &self.begin(tenant), args, need).await.map(drop)
    }

    async fn read(&mut self, tenant: &Tenant, name: &str, keys: &[&'static str]) -> Option<()> {
        let asking = self.begin(tenant);
        let reply = self.judged(tenant, &asking, &[&[name], keys].concat(), &Need::Read(keys.to_vec())).await?;
        for (key, found) in keys.iter().zip(reply.unwrap_or_default()) {
            tenant.judge_read(&asking, key, found.as_deref());
        }
        Some(())
    }

    /// Sends a write of these keys. If it is refused, they are as before.
    async fn write(
        &mut self,
        tenant: &mut Tenant,
        args: &[&str],
        keys: &[&'static str],
        value: Option<&str>,
    ) -> Option<()> {
        let asking = self.begin(tenant);
        let reply = self.judged(tenant, &asking, args, &Need::Write(keys.to_vec())).await;
        for key in keys {
            let fate = match &reply {
                None => Fate::Open,
                Some(Ok(_)) => Fate::Done(tenant.world().now()),
                Some(Err(why)) if why.starts_with("UNKNOWN") && tenant.may_have_written(&asking, key) => Fate::Open,
                Some(Err(_)) => Fate::Refused,
            };
            tenant.note_write(&asking, key, value.map(String::from), fate);
            if fate == Fate::Refused {
                tenant.verify(self.node, key).await;
            }
        }
        reply.map(drop)
    }

    /// The rights at the time of `EXEC` count.
    async fn transaction(&mut self, tenant: &mut Tenant, key: &'static str, value: &str) -> Option<()> {
        if self.judged(tenant, &self.begin(tenant), &["MULTI"], &Need::Role(Role::Client)).await?.is_err() {
            return Some(());
        }
        self.exchange(&["SET", key, value]).await?.ok()?;
        let pause = tenant.rng.duration(Duration::ZERO, QUEUED_MAX);
        tenant.world().sleep(pause).await;
        self.write(tenant, &["EXEC"], &[key], Some(value)).await?;
        // Also an `EXEC` that is refused ends the transaction.
        let discarded = self.exchange(&["DISCARD"]).await?;
        if discarded.is_ok() {
            tenant.users.violation(format!("node{} keeps commands queued after EXEC", self.node));
        }
        discarded.err().filter(|why| why.starts_with("ERR")).map(drop)
    }

    async fn list(&mut self, tenant: &mut Tenant) -> Option<()> {
        let is_scan = tenant.rng.chance(0.5);
        let args: &[&str] = if is_scan { &["SCAN", "0", "COUNT", "20"] } else { &["KEYS", "*"] };
        let asking = self.begin(tenant);
        let Ok(texts) = self.judged(tenant, &asking, args, &Need::Role(Role::Client)).await? else { return Some(()) };
        let mut texts = texts.into_iter().flatten();
        let is_complete = !is_scan || texts.next()? == "0";
        let found: Found = texts.map(|key| (key, None)).collect();
        let what = format!("{args:?} with {:.400}", format!("{:?}", found.keys()));
        tenant.judge_listing(&asking, &found, |_| is_complete, &what);
        Some(())
    }

    /// Removes no key that the user may not write. It is sent in a calm cluster only, where no removal comes late, and
    /// never with an administrator's token, which would remove the keys of the history.
    async fn flush(&mut self, tenant: &mut Tenant) -> Option<()> {
        let asking = self.begin(tenant);
        let was_admin = tenant.users.accounts().users[self.login.user]
            .written()
            .any(|account| self.login.opens(account.as_ref()).is_some_and(|account| account.role == Role::Admin));
        if was_admin || !tenant.world().model().is_settled_since(tenant.world().now()) {
            return Some(());
        }
        let reply = self.judged(tenant, &asking, &["FLUSHDB"], &Need::WriteSome).await;
        for key in KEYS {
            if tenant.may_have_written(&asking, key) {
                tenant.note_write(&asking, key, None, Fate::Over(tenant.world().now()));
            }
            tenant.verify(self.node, key).await;
        }
        reply.map(drop)
    }

    fn begin(&self, tenant: &Tenant) -> Asking {
        tenant.begin(self.node, self.login.clone())
    }

    async fn judged(&mut self, tenant: &Tenant, asking: &Asking, args: &[&str], need: &Need) -> Option<Reply> {
        let reply = self.exchange(args).await?;
        let what = format!("{args:?} with {:.400}", format!("{reply:?}"));
        if reply.as_ref().is_err_and(|why| why.starts_with("ERR")) {
            tenant.users.violation(format!("node{} answers {what}, and the command is valid", self.node));
        }
        tenant.judge(asking, need, verdict(&reply), &what);
        self.is_stranger = verdict(&reply) == Some(Verdict::Stranger);
        Some(reply)
    }

    /// `None` if the connection is lost.
    async fn exchange(&mut self, args: &[&str]) -> Option<Reply> {
        let texts: String = args.iter().map(|arg| format!("${}\r\n{arg}\r\n", arg.len())).collect();
        let env = self.env.clone();
        let exchange = async {
            self.stream.write_all(format!("*{}\r\n{texts}", args.len()).as_bytes()).await?;
            self.reply().await
        };
        within(&env, PATIENCE, exchange).await?.ok()
    }

    async fn reply(&mut self) -> io::Result<Reply> {
        let (mut texts, mut left) = (Vec::new(), 1);
        while left > 0 {
            left -= 1;
            let mut line = String::new();
            self.stream.read_line(&mut line).await?;
            let parts = line.strip_suffix("\r\n").and_then(|line| line.split_at_checked(1));
            let (kind, rest) = parts.ok_or(io::ErrorKind::UnexpectedEof)?;
            match (kind, rest.parse::<usize>()) {
                ("-", _) => return Ok(Err(rest.to_owned())),
                ("*", Ok(count)) => left += count,
                ("$", Ok(length)) => {
                    let mut text = vec![0; length + 2];
                    self.stream.read_exact(&mut text).await?;
                    texts.push(Some(String::from_utf8_lossy(&text[..length]).into_owned()));
                }
                ("*" | "$", Err(_)) => texts.push(None),
                _ => texts.push(Some(rest.to_owned())),
            }
        }
        Ok(Ok(texts))
    }
}
