//! Clients of registers that speak the Redis protocol.

use bytes::Bytes;
use matrixkv::{client::http::RequestError, env::ByteStream};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    Ask, Client, Observed,
    foreign_reply::Reply as ForeignReply,
    resp::{Connection, Reply},
};
use crate::{
    cluster::{Cluster, login},
    history::Function,
};

/// Replaces a value that is still the same.
const SWAP: &str = "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('SET', KEYS[1], ARGV[2])";

/// Sends `ask` to `node`. Gives the answer, and the reason if it was not done.
pub async fn exchange<G: Cluster>(client: &mut Client<G>, node: usize, ask: &Ask) -> (Observed, String) {
    match request(client, node, ask).await {
        Ok(Reply::Number(sum)) if ask.f == Function::Add => (Observed::Done(Some(sum)), String::new()),
        reply => read_reply(reply),
    }
}

/// Sends any command to `node`.
pub async fn observe<G: Cluster>(client: &mut Client<G>, node: usize, words: &[&[u8]]) -> Observed {
    read_reply(send(client, node, words).await).0
}

/// The outcome of a command with this reply, and the reason if it was not done.
pub fn read_reply(reply: Result<Reply, RequestError>) -> (Observed, String) {
    match reply {
        Ok(Reply::Text(found)) => {
            let text = found.map(|found| String::from_utf8(found.to_vec()).expect("clients write only text"));
            (Observed::Done(text), String::new())
        }
        Ok(Reply::Status(_) | Reply::Number(_)) => (Observed::Done(None), String::new()),
        Ok(Reply::Error(why)) => {
            let did_not_happen = ["LOADING ", "NOTDONE ", "ERR "].iter().any(|name| why.starts_with(name));
            (if did_not_happen { Observed::Refused } else { Observed::Unknown }, why)
        }
        Ok(other) => (Observed::Unknown, other.to_string()),
        Err(error) => (Observed::of_error(&error), error.to_string()),
    }
}

/// The same for a store that is not MatrixKV.
pub async fn ask_foreign<G: Cluster>(client: &mut Client<G>, node: usize, ask: &Ask) -> ForeignReply {
    match request(client, node, ask).await {
        Ok(Reply::Text(None)) if ask.f == Function::Cas => ForeignReply::Unmet,
        Ok(Reply::Text(Some(found))) => ForeignReply::Done(Some(String::from_utf8_lossy(&found).into_owned())),
        Ok(Reply::Text(None) | Reply::Status(_) | Reply::Number(_)) => ForeignReply::Done(None),
        Ok(Reply::Error(why)) => ForeignReply::Error(why),
        Ok(Reply::Nonsense(line)) => ForeignReply::Nonsense(format!("{line:?}, which is not the Redis protocol")),
        Ok(other) => ForeignReply::Nonsense(format!("{other}, which is no reply to this command")),
        Err(error) => error.into(),
    }
}

async fn request<G: Cluster>(client: &mut Client<G>, node: usize, ask: &Ask) -> Result<Reply, RequestError> {
    let (key, value) = (ask.key.as_bytes(), ask.value.as_deref().unwrap_or_default().as_bytes());
    let millis = ask.ttl.map(|ttl| ttl.as_millis().to_string());
    let old = ask.found.as_ref().map(|found| found.value.as_deref());
    let args: Vec<&[u8]> = match (ask.f, &millis) {
        (Function::Cas, _) => match old.flatten() {
            Some(old) => vec![b"EVAL", SWAP.as_bytes(), b"1", key, old.as_bytes(), value],
            None => vec![b"SET", key, value, b"NX"],
        },
        (Function::Get, _) => vec![b"GET", key],
        (Function::Delete, _) => vec![b"DEL", key],
        (Function::Append, _) => vec![b"APPEND", key, value],
        (Function::Add, _) => vec![b"INCRBY", key, value],
        (_, None) => vec![b"SET", key, value],
        (_, Some(millis)) => vec![b"SET", key, value, b"PX", millis.as_bytes()],
    };
    send(client, node, &args).await
}

async fn send<G: Cluster>(client: &mut Client<G>, node: usize, args: &[&[u8]]) -> Result<Reply, RequestError> {
    let kept = client.take_redis(node);
    let asking = async {
        let mut connection = match kept {
            Some(connection) => connection,
            None => connect(client, node).await?,
        };
        let reply = connection.ask(args).await?;
        Ok((connection, reply))
    };
    let answered = client.in_time(asking).await;
    let (connection, reply) = answered.unwrap_or_else(|| Err(RequestError::Lost("no answer in time".into())))?;
    client.keep_redis(node, connection);
    Ok(reply)
}

/// A new connection to `node`, with the token of the clients.
pub fn connect<G: Cluster>(
    client: &Client<G>,
    node: usize,
) -> impl Future<Output = Result<Connection<Box<dyn ByteStream>>, RequestError>> + use<G> {
    let (env, address) = (client.env.clone(), client.cluster.redis_address(node));
    let has_users = client.cluster.knobs().has_users;
    async move {
        let not_sent = |error: std::io::Error| RequestError::NotSent(error.to_string());
        let mut connection = Connection::new(env.connect(&address).await.map_err(not_sent)?);
        if has_users {
            connection.ask(&login::greeting()).await?;
        }
        Ok(connection)
    }
}

/// The keys that match `pattern`: by `SCAN` with `count`, or else by `KEYS`. The error is the reply that had none.
/// The pages of a scan are read over `connections` in turn.
pub async fn all_keys(
    connections: &mut [&mut Connection<impl AsyncRead + AsyncWrite + Unpin>],
    pattern: &str,
    count: Option<u64>,
) -> Result<Vec<Bytes>, Reply> {
    let lost = |error: RequestError| Reply::Error(format!("UNKNOWN {error}"));
    let texts = |reply: &Reply| {
        let Reply::List(Some(keys)) = reply else { return None };
        keys.iter().map(|key| if let Reply::Text(text) = key { text.clone() } else { None }).collect::<Option<Vec<_>>>()
    };
    let Some(count) = count.map(|count| count.to_string()) else {
        let reply = connections[0].ask(&[b"KEYS", pattern.as_bytes()]).await.map_err(lost)?;
        return texts(&reply).ok_or(reply);
    };
    let (mut keys, mut cursor) = (Vec::new(), Bytes::from("0"));
    loop {
        let words =
            [b"SCAN", &cursor[..], b"MATCH", pattern.as_bytes(), b"COUNT", count.as_bytes(), b"TYPE", b"string"];
        let reply = connections[0].ask(&words).await.map_err(lost)?;
        connections.rotate_left(1);
        let Reply::List(Some(parts)) = &reply else { return Err(reply) };
        let [Reply::Text(Some(next)), page] = &parts[..] else { return Err(reply) };
        keys.extend(texts(page).ok_or_else(|| reply.clone())?);
        if next == "0" {
            return Ok(keys);
        }
        cursor = next.clone();
    }
}
