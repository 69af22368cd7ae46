//! Commands over the Redis protocol.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use matrixkv::env::{ByteStream, Platform};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    Client, Error, Outcome, in_time,
    resp::{Reply, encode, take},
};
use crate::cluster::{Cluster, login};

/// The timeout on a connection for pipelines and transactions, whose commands may wait for one another.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(6);

/// A connection, on which replies arrive in the order of the commands.
pub struct Connection {
    env: Platform,
    stream: Box<dyn ByteStream>,
    input: BytesMut,
    /// The error that has broken the connection. Each later read fails with it.
    broken: Option<Error>,
    /// How long each read or write may take.
    pub timeout: Duration,
    /// The protocol version that the client has requested.
    pub version: u8,
    /// Whether the last reply that [`Self::read`] returned was the error `UNKNOWN`.
    pub was_unknown: bool,
}

fn lost(error: std::io::Error) -> Error {
    Error::Unknown(error.to_string())
}

/// Returns an error if `reply` says that the cluster failed to serve the command, and the reply otherwise.
pub fn classify(reply: Reply) -> Outcome<Reply> {
    match reply.error_code() {
        Some("LOADING" | "NOTDONE" | "NOAUTH") => Err(Error::Refused(reply.to_string())),
        Some("UNKNOWN") => Err(Error::Unknown(reply.to_string())),
        _ => Ok(reply),
    }
}

impl Reply {
    /// Returns the first word of an error reply.
    pub fn error_code(&self) -> Option<&str> {
        if let Reply::Error(why) = self { why.split(' ').next() } else { None }
    }

    /// Returns the items of a list of strings, some of which may be nil.
    pub fn texts(&self) -> Option<Vec<Option<Bytes>>> {
        let Reply::List(Some(items)) = self else { return None };
        items.iter().map(|item| if let Reply::Text(text) = item { Some(text.clone()) } else { None }).collect()
    }

    /// Converts the reply to a single-key command into an outcome, with the returned string, if any.
    pub fn into_value(self) -> Outcome<Option<String>> {
        match classify(self)? {
            Reply::Text(text) => Ok(text.map(|text| String::from_utf8_lossy(&text).into_owned())),
            Reply::Status(_) | Reply::Number(_) => Ok(None),
            Reply::Error(why) if why.starts_with("ERR ") => Err(Error::Refused(why)),
            other => Err(Error::Unknown(other.to_string())),
        }
    }
}

impl Connection {
    /// Sends encoded commands, and returns whether they were sent in a single write. A failure is reported by the next
    /// read.
    pub async fn write(&mut self, commands: &[u8]) -> bool {
        let writing = async {
            let first = self.stream.write(commands).await.map_err(lost)?;
            self.stream.write_all(&commands[first..]).await.map_err(lost)?;
            Ok(first == commands.len())
        };
        let written = in_time(&self.env, self.timeout, writing).await;
        written.map_err(|error| self.broken = Some(error)).unwrap_or(false)
    }

    /// Reads the next reply. Error replies are returned unclassified.
    pub async fn read(&mut self) -> Outcome<Reply> {
        if let Some(error) = &self.broken {
            return Err(error.clone());
        }
        let reading = async {
            loop {
                if let Some(reply) = take(&mut self.input) {
                    return Ok(reply);
                }
                if self.stream.read_buf(&mut self.input).await.map_err(lost)? == 0 {
                    return Err(Error::Unknown("the connection was closed".into()));
                }
            }
        };
        let reply = in_time(&self.env, self.timeout, reading).await;
        self.was_unknown = reply.as_ref().is_ok_and(|reply| reply.error_code() == Some("UNKNOWN"));
        reply.inspect_err(|error| self.broken = Some(error.clone()))
    }

    /// Sends a command, and returns its reply. Error replies are returned unclassified.
    pub async fn exchange(&mut self, words: &[impl AsRef<[u8]>]) -> Outcome<Reply> {
        self.write(&encode(words)).await;
        self.read().await
    }

    /// Sends a command, and returns its reply unless that says that the cluster failed to serve the command.
    pub async fn send(&mut self, words: &[impl AsRef<[u8]>]) -> Outcome<Reply> {
        classify(self.exchange(words).await?)
    }

    /// Returns the node's Unix time, rounded down to milliseconds.
    pub async fn time(&mut self) -> Outcome<Duration> {
        let reply = self.exchange(&["TIME"]).await.map_err(Error::without_effect)?;
        let number = |text: Option<Bytes>| str::from_utf8(&text?).ok()?.parse::<u64>().ok();
        match Vec::from_iter(reply.texts().into_iter().flatten().map(number))[..] {
            [Some(seconds), Some(micros)] => Ok(Duration::from_millis(seconds * 1000 + micros / 1000)),
            _ => Err(Error::Refused(format!("TIME -> {reply}"))),
        }
    }
}

impl<G: Cluster> Client<G> {
    /// Opens a new connection to `node`.
    pub async fn connect_redis(&self, node: usize) -> Outcome<Connection> {
        let (env, address, timeout) = (self.env.clone(), self.cluster.redis_address(node), self.timeout());
        let connecting = async {
            let stream = env.connect(&address).await.map_err(lost)?;
            let mut connection = Connection {
                env: env.clone(),
                stream,
                input: BytesMut::new(),
                broken: None,
                timeout,
                version: 2,
                was_unknown: false,
            };
            if self.logs_in && self.cluster.knobs().has_users {
                connection.exchange(&login::greeting()).await?;
            }
            Ok(connection)
        };
        in_time(&self.env, timeout, connecting).await.map_err(Error::without_effect)
    }

    /// Returns an idle or new connection on which `node` has already served this client. On any other connection the
    /// node might reject `MULTI`, then learn of the client's user, and run the commands one by one.
    pub async fn redis_for_transactions(&mut self, node: usize) -> Outcome<Connection> {
        if let Some(connection) = self.take_redis(node) {
            return Ok(Connection { timeout: TRANSACTION_TIMEOUT, ..connection });
        }
        let mut connection = self.connect_redis(node).await?;
        connection.time().await?;
        Ok(Connection { timeout: TRANSACTION_TIMEOUT, ..connection })
    }

    fn take_redis(&mut self, node: usize) -> Option<Connection> {
        let (connection, used) = self.redis.get_mut().expect("it is never locked").remove(&node)?;
        (!self.may_be_broken(used)).then_some(connection)
    }

    /// Returns a connection to the pool, unless it is broken. The connection must have no reply outstanding.
    pub fn keep_redis(&mut self, node: usize, connection: Connection) {
        let now = self.now();
        if connection.broken.is_none() {
            self.redis.get_mut().expect("it is never locked").insert(node, (connection, now));
        }
    }

    /// Sends a command on an idle or new connection, and returns its reply. Error replies are returned unclassified.
    pub async fn command(&mut self, node: usize, words: &[&str]) -> Outcome<Reply> {
        let mut connection = match self.take_redis(node) {
            Some(connection) => connection,
            None => self.connect_redis(node).await?,
        };
        let reply = connection.exchange(words).await;
        self.keep_redis(node, connection);
        reply
    }
}

/// Lists the keys that match `pattern`: with `SCAN` if there is a `count`, and with `KEYS` otherwise. The pages of a
/// scan are read over `connections` in turn.
pub async fn list_keys(connections: &mut [&mut Connection], pattern: &str, count: Option<u64>) -> Outcome<Vec<Bytes>> {
    let names = |reply: &Reply| {
        let names = reply.texts().and_then(|texts| texts.into_iter().collect::<Option<Vec<_>>>());
        names.ok_or_else(|| Error::invalid(reply))
    };
    let Some(count) = count.map(|count| count.to_string()) else {
        return names(&connections[0].send(&["KEYS", pattern]).await?);
    };
    let (mut keys, mut cursor) = (Vec::new(), String::from("0"));
    loop {
        let reply =
            connections[0].send(&["SCAN", &cursor, "MATCH", pattern, "COUNT", &count, "TYPE", "string"]).await?;
        connections.rotate_left(1);
        let Reply::List(Some(parts)) = &reply else { return Err(Error::invalid(reply)) };
        let [Reply::Text(Some(next)), page] = &parts[..] else { return Err(Error::invalid(reply)) };
        keys.extend(names(page)?);
        if next == "0" {
            return Ok(keys);
        }
        cursor = String::from_utf8_lossy(next).into_owned();
    }
}
