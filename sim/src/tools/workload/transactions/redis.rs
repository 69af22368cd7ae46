//! Transactions over the Redis protocol: commands on several keys, `MULTI` with and without `WATCH`, and scripts.

use std::time::Duration;

use matrixkv::{
    client::http::RequestError,
    env::{ByteStream, within},
};

use super::{
    draw::{Replacement, element, reads},
    teller::{End, Teller},
};
use crate::{
    check::ledger::{Content, Step},
    client::{
        redis::connect,
        resp::{self, Reply},
    },
    cluster::Cluster,
    knobs::pick,
};

/// Does any steps: `ARGV` has a name and an argument for each key. An empty account is removed.
const SCRIPT: &str = "local found = {}
for place, key in ipairs(KEYS) do
  local name, argument = ARGV[2 * place - 1], ARGV[2 * place]
  if name == 'GET' then
    found[#found + 1] = redis.call('GET', key)
  elseif name == 'APPEND' then
    redis.call('SET', key, (redis.call('GET', key) or '') .. argument)
  elseif redis.call('INCRBY', key, argument) == 0 then
    redis.call('DEL', key)
  end
end
return found";

/// Commands in a row, with their replies. Their two keys lie around those of the ledger, and so in two shards.
const RENAMES: [(&str, &str); 8] = [
    ("SET txn- moved", "OK"),
    ("RENAME txn- txn0", "OK"),
    ("COPY txn0 txn-", "1"),
    ("RENAMENX txn- txn0", "0"),
    ("DEL txn0", "1"),
    ("RENAMENX txn- txn0", "1"),
    ("MGET txn- txn0", r#"[nil, "moved"]"#),
    ("DEL txn- txn0", "1"),
];

/// How long a client waits for its replies.
const PATIENCE: Duration = Duration::from_secs(6);

type Connection = resp::Connection<Box<dyn ByteStream>>;

/// The words of a command.
type Command = Vec<String>;

fn command<const N: usize>(words: [&str; N]) -> Command {
    words.map(String::from).into()
}

fn between_multi_and_exec(commands: impl IntoIterator<Item = Command>) -> Vec<Command> {
    [command(["MULTI"])].into_iter().chain(commands).chain([command(["EXEC"])]).collect()
}

fn content(reply: &Reply) -> Option<Content> {
    let Reply::Text(text) = reply else { return None };
    Some(text.as_ref().map(|text| String::from_utf8_lossy(text).into()))
}

/// The end of a command whose reply is a list with a value for each of `count` reads.
fn values(reply: &Reply, count: usize) -> End {
    let Reply::List(Some(values)) = reply else { return End::Wrong(reply.to_string()) };
    let found = values.iter().map(content).collect::<Option<Vec<_>>>().filter(|found| found.len() == count);
    found.map_or_else(|| End::Wrong(reply.to_string()), End::Done)
}

/// The end of commands with these replies, of which there is one for each step.
fn results(steps: &[Step], replies: &[Reply]) -> End {
    let is_written = |reply: &Reply| matches!(reply, Reply::Status(_) | Reply::Number(_));
    let (read, written): (Vec<_>, Vec<_>) = steps.iter().zip(replies).partition(|(step, _)| step.is_read());
    let is_sound = steps.len() == replies.len() && written.iter().all(|(_, reply)| is_written(reply));
    let found = read.iter().map(|(_, reply)| content(reply)).collect::<Option<Vec<_>>>().filter(|_| is_sound);
    found.map_or_else(|| End::Wrong(format!("{replies:?} to {steps:?}")), End::Done)
}

impl<G: Cluster> Teller<G> {
    /// Sends steps without conditions. Whether they were done.
    pub async fn speak_redis(&mut self, steps: Vec<Step>) -> bool {
        let Some(connection) = self.open().await else { return false };
        let commands: Vec<_> = steps.iter().map(|step| self.step_command(step)).collect();
        let is_of_twins = matches!(steps[0], Step::Set(..) | Step::Delete(_));
        let name = match steps[0] {
            // A script on one key takes no lock.
            _ if !is_of_twins && self.rng.chance(0.3) => return self.evaluate(connection, &steps, &commands).await,
            _ if steps.len() == 1 => return self.send_alone(connection, "a plain command", &steps, &commands[0]).await,
            Step::Set(.., None) if self.rng.chance(0.7) => "MSET",
            Step::Delete(_) if self.rng.chance(0.7) => "DEL",
            _ if steps.iter().all(Step::is_read) && self.rng.chance(0.6) => "MGET",
            _ => return self.queue(connection, &steps, commands).await,
        };
        let arguments = commands.iter().flat_map(|command| command[1..].iter().cloned());
        self.send_alone(connection, name, &steps, &[name.to_owned()].into_iter().chain(arguments).collect()).await
    }

    /// Watches and reads keys, and replaces some of them if none has changed.
    pub async fn watch_and_replace(&mut self) -> bool {
        let Some(mut connection) = self.open().await else { return false };
        let keys = self.draw_compared();
        let on_keys =
            |name: &str| [name.to_owned()].into_iter().chain(keys.iter().map(|key| self.name(*key))).collect();
        let (sent, commands) = (self.begin("WATCH and MGET", &reads(&keys)), [on_keys("WATCH"), on_keys("MGET")]);
        let reply = if self.rng.chance(0.5) {
            self.exchange(&mut connection, &commands, None).await
        } else {
            self.watch_carelessly(&mut connection, commands).await
        };
        let end = reply.map_or_else(|end| end, |reply| values(&reply, keys.len()));
        self.finish(sent, end.clone());
        let End::Done(found) = end else { return false };
        let replacement = self.draw_replacement(&keys.into_iter().zip(found).collect::<Vec<_>>());
        let (commands, patience) = (between_multi_and_exec(self.replacing(&replacement)), self.draw_patience(0.08));
        let sent = self.begin("EXEC after WATCH", &replacement.steps);
        let is_written = |reply: &Reply| matches!(reply, Reply::Status(_)) || *reply == Reply::Number("1".into());
        let end = match self.exchange(&mut connection, &commands, patience).await {
            Ok(Reply::List(None)) => End::Unmet,
            Ok(Reply::List(Some(replies))) if replies.iter().all(is_written) => End::Done(replacement.found()),
            Ok(reply) => End::Wrong(format!("{reply} to {commands:?}")),
            Err(end) => end,
        };
        self.keep(connection, &end);
        self.finish(sent, end)
    }

    /// Sends [`RENAMES`] up to the first that is not done. The ledger has these commands only within `MULTI`, where the
    /// client knows the value that they move.
    pub async fn rename(&mut self) {
        let Some(mut connection) = self.open().await else { return };
        for (text, wanted) in RENAMES {
            let (asked, command) = (self.now(), text.split(' ').map(String::from).collect());
            let end = match self.exchange(&mut connection, &[command], None).await {
                Ok(reply) if reply.to_string() == wanted => End::Done(Vec::new()),
                Ok(reply) => End::Wrong(format!("{reply}, not {wanted}")),
                Err(end) => end,
            };
            if !self.judge_end(text, self.node, asked, end) {
                return;
            }
        }
    }

    fn step_command(&self, step: &Step) -> Command {
        let key = &self.name(step.key());
        match step {
            Step::Read(..) => command(["GET", key]),
            Step::Append(_, number) => command(["APPEND", key, &element(*number)]),
            Step::Add(_, amount) => command(["INCRBY", key, &amount.to_string()]),
            Step::Set(_, number, None) => command(["SET", key, &number.to_string()]),
            Step::Set(_, number, Some(ttl)) => {
                command(["SET", key, &number.to_string(), "PX", &ttl.as_millis().to_string()])
            }
            Step::Delete(_) => command(["DEL", key]),
        }
    }

    /// The commands of a replacement. Each answers `OK` or 1.
    fn replacing(&mut self, replacement: &Replacement) -> Vec<Command> {
        let mut commands = Vec::new();
        if let Some((from, to)) = replacement.renames {
            let (name, from) = (pick(&mut self.rng, &["RENAME", "RENAMENX", "COPY"]), self.name(from));
            commands.push(command([name, &from, &self.name(to)]));
            commands.extend((name == "COPY").then(|| command(["DEL", &from])));
        }
        let was_missing = |key| replacement.steps.contains(&Step::Read(key, None));
        let are_new = replacement.other_writes().all(|(key, _)| was_missing(key));
        let mut set = command([if are_new { "MSETNX" } else { "MSET" }]);
        for (key, content) in replacement.other_writes() {
            match content {
                Some(value) => set.extend([self.name(key), value.clone()]),
                None if was_missing(key) => {}
                None => commands.push(command(["DEL", &self.name(key)])),
            }
        }
        commands.extend((set.len() > 1).then_some(set));
        commands
    }

    /// Sends one command that does all steps.
    async fn send_alone(
        &mut self,
        mut connection: Connection,
        how: &'static str,
        steps: &[Step],
        command: &Command,
    ) -> bool {
        let (patience, sent) = (self.draw_patience(0.05), self.begin(how, steps));
        let end = match (self.exchange(&mut connection, std::slice::from_ref(command), patience).await, how) {
            (Err(end), _) => end,
            (Ok(Reply::Status(_)), "MSET") | (Ok(Reply::Number(_)), "DEL") => End::Done(Vec::new()),
            (Ok(reply), "MGET" | "a script") => values(&reply, steps.iter().filter(|step| step.is_read()).count()),
            (Ok(reply), _) => results(steps, &[reply]),
        };
        self.keep(connection, &end);
        self.finish(sent, end)
    }

    /// Sends the commands between `MULTI` and `EXEC`. Now and then the client vanishes before the `EXEC`.
    async fn queue(&mut self, mut connection: Connection, steps: &[Step], commands: Vec<Command>) -> bool {
        let (commands, patience) = (between_multi_and_exec(commands), self.draw_patience(0.08));
        if self.rng.chance(0.04) {
            let sent = self.begin("MULTI without EXEC", steps);
            let queued = self.exchange(&mut connection, &commands[..commands.len() - 1], patience).await;
            // After a refused `MULTI` the commands run one by one.
            return self.finish(sent, queued.map_or_else(|end| end, |_| End::Unmet));
        }
        let sent = self.begin("EXEC", steps);
        let end = match self.exchange(&mut connection, &commands, patience).await {
            Ok(Reply::List(Some(replies))) => results(steps, &replies),
            Ok(reply) => End::Wrong(reply.to_string()),
            Err(end) => end,
        };
        self.keep(connection, &end);
        self.finish(sent, end)
    }

    /// Has [`SCRIPT`] do the steps, by its text or by its hash.
    async fn evaluate(&mut self, mut connection: Connection, steps: &[Step], commands: &[Command]) -> bool {
        let (mut name, mut script) = ("EVAL".to_owned(), SCRIPT.to_owned());
        if self.rng.chance(0.4) {
            let asked = self.now();
            match self.exchange(&mut connection, &[command(["SCRIPT", "LOAD", SCRIPT])], None).await {
                Ok(hash) => (name, script) = ("EVALSHA".into(), content(&hash).flatten().unwrap_or_default()),
                Err(end) => return self.judge_end("SCRIPT LOAD", self.node, asked, end),
            }
        }
        if steps.iter().all(Step::is_read) && self.rng.chance(0.7) {
            name += "_RO";
        }
        let mut words = vec![name, script, commands.len().to_string()];
        words.extend(commands.iter().map(|command| command[1].clone()));
        words.extend(
            commands.iter().flat_map(|command| [command[0].clone(), command.get(2).cloned().unwrap_or_default()]),
        );
        self.send_alone(connection, "a script", steps, &words).await
    }

    /// A connection to a node that serves this client. Otherwise it would refuse `MULTI`, and run the commands one by
    /// one if it learned of the user in between.
    async fn open(&mut self) -> Option<Connection> {
        if let Some(kept) = self.client.take_redis(self.node) {
            return Some(kept);
        }
        let (asked, connecting) = (self.now(), connect(&self.client, self.node));
        let opening = async {
            let mut connection = connecting.await?;
            Ok::<_, RequestError>((connection.ask(&[b"TIME"]).await?, connection))
        };
        let why = match self.client.in_time(opening).await {
            Some(Ok((Reply::List(_), connection))) => return Some(connection),
            Some(Ok((reply, _))) => reply.to_string(),
            Some(Err(error)) => error.to_string(),
            None => "no answer in time".into(),
        };
        self.judge_end("a connection", self.node, asked, End::Refused(why));
        None
    }

    /// Keeps a connection that has no reply outstanding and watches no key.
    fn keep(&mut self, connection: Connection, end: &End) {
        if matches!(end, End::Done(_) | End::Unmet) {
            self.client.keep_redis(self.node, connection);
        }
    }

    /// Sends `watch` and then `read`. Like many programs it goes on to `EXEC` after a refused `WATCH`, and that must run
    /// nothing.
    async fn watch_carelessly(&self, connection: &mut Connection, [watch, read]: [Command; 2]) -> Result<Reply, End> {
        match self.exchange(connection, &[watch], None).await {
            Ok(_) => self.exchange(connection, &[read], None).await,
            Err(End::Refused(why)) => {
                match self.exchange(connection, &between_multi_and_exec(vec![read]), None).await {
                    Ok(Reply::List(Some(_))) => Err(End::Wrong(format!("EXEC runs although WATCH got {why}"))),
                    _ => Err(End::Refused(why)),
                }
            }
            Err(end) => Err(end),
        }
    }

    /// Sends commands together, and gives the reply to the last one if none has failed. With a `patience` the client
    /// hangs up after that time.
    async fn exchange(
        &self,
        connection: &mut Connection,
        commands: &[Command],
        patience: Option<Duration>,
    ) -> Result<Reply, End> {
        let requests: Vec<_> = commands.iter().flat_map(|command| resp::encode(command)).collect();
        let talk = async {
            connection.send(&requests).await?;
            let mut replies = Vec::new();
            while replies.len() < commands.len() {
                replies.push(connection.receive().await?);
            }
            Ok::<_, RequestError>(replies)
        };
        let replies = within(&self.client.env, patience.unwrap_or(PATIENCE), talk).await;
        let late = || if patience.is_some() { End::Abandoned } else { End::Unknown("no answer in time".into()) };
        let mut replies = replies.ok_or_else(late)?.map_err(|error| End::Unknown(error.to_string()))?;
        let failed = replies.iter().position(|reply| matches!(reply, Reply::Error(_)));
        let Some((place, why)) = failed.map(|place| (place, replies[place].to_string())) else {
            return Ok(replies.pop().expect("there is a command"));
        };
        Err(match why.split(' ').next() {
            Some("LOADING" | "NOTDONE" | "NOAUTH") if commands[place][0] == "MULTI" => End::Unknown(why),
            Some("LOADING" | "NOTDONE" | "NOAUTH") => End::Refused(why),
            Some("UNKNOWN") => End::Unknown(why),
            _ => End::Wrong(format!("{why} to {}", commands[place][0])),
        })
    }
}
