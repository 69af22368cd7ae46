//! Transactions over the Redis protocol: commands on several keys, `MULTI` with and without `WATCH`, and scripts.

use super::{
    draw::{Replacement, element, reads},
    worker::{Sent, Worker},
};
use crate::{
    check::ledger::{Content, Step},
    client::{
        Error, Outcome, abandon_after,
        redis::{Connection, classify},
        resp::{Reply, encode},
    },
    cluster::Cluster,
    knobs::pick,
};

/// A script that performs any steps. `ARGV` has a command name and an argument for each key. An emptied account is
/// deleted.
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

/// A sequence of commands with their expected replies. Their two keys lie on either side of the ledger's keys, and so
/// in two shards.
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

/// Parses a reply that must be a list with one value for each of `count` reads.
fn values(reply: Reply, count: usize) -> Outcome<Vec<Content>> {
    let Reply::List(Some(values)) = &reply else { return Err(Error::invalid(reply)) };
    let found = values.iter().map(content).collect::<Option<Vec<_>>>().filter(|found| found.len() == count);
    found.ok_or_else(|| Error::invalid(reply))
}

/// Returns the results of the reads among `steps`, given one reply per step.
fn results(steps: &[Step], replies: &[Reply]) -> Outcome<Vec<Content>> {
    let is_written = |reply: &Reply| matches!(reply, Reply::Status(_) | Reply::Number(_));
    let (read, written): (Vec<_>, Vec<_>) = steps.iter().zip(replies).partition(|(step, _)| step.is_read());
    let is_valid = steps.len() == replies.len() && written.iter().all(|(_, reply)| is_written(reply));
    let found = read.iter().map(|(_, reply)| content(reply)).collect::<Option<Vec<_>>>().filter(|_| is_valid);
    found.ok_or_else(|| Error::Invalid(format!("{replies:?} for {steps:?}")))
}

/// Sends commands together, and returns the reply to the last one if none has failed.
async fn exchange(connection: &mut Connection, commands: &[Command]) -> Outcome<Reply> {
    let encoded: Vec<_> = commands.iter().flat_map(|command| encode(command)).collect();
    connection.write(&encoded).await;
    let mut replies = Vec::new();
    for _ in commands {
        replies.push(connection.read().await?);
    }
    let failed = replies.iter().position(|reply| matches!(reply, Reply::Error(_)));
    let Some(index) = failed else { return Ok(replies.pop().expect("there is a command")) };
    Err(match classify(replies.swap_remove(index)) {
        // After a refused `MULTI` the commands run one by one.
        Err(Error::Refused(why)) if commands[index][0] == "MULTI" => Error::Unknown(why),
        Err(error) => error,
        Ok(reply) => Error::Invalid(format!("{reply} for {}", commands[index][0])),
    })
}

/// Sends `watch` and then `read`. Like many programs, it proceeds to `EXEC` after a rejected `WATCH`, and checks that
/// this executes nothing.
async fn watch_ignoring_errors(connection: &mut Connection, [watch, read]: [Command; 2]) -> Outcome<Reply> {
    match exchange(connection, &[watch]).await {
        Ok(_) => exchange(connection, &[read]).await,
        Err(Error::Refused(why)) => match exchange(connection, &between_multi_and_exec([read])).await {
            Ok(Reply::List(Some(_))) => Err(Error::Invalid(format!("results of EXEC, although WATCH got {why}"))),
            _ => Err(Error::Refused(why)),
        },
        Err(error) => Err(error),
    }
}

impl<G: Cluster> Worker<G> {
    /// Sends `steps` unconditionally. Returns false if the client should back off.
    pub async fn use_redis(&mut self, steps: Vec<Step>) -> bool {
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
            exchange(&mut connection, &commands).await
        } else {
            watch_ignoring_errors(&mut connection, commands).await
        };
        let outcome = reply.and_then(|reply| values(reply, keys.len()));
        self.finish(sent, &outcome);
        let Ok(found) = outcome else { return false };
        let replacement = self.draw_replacement(&keys.into_iter().zip(found).collect::<Vec<_>>());
        let commands = between_multi_and_exec(self.replacing(&replacement));
        let is_written = |reply: &Reply| matches!(reply, Reply::Status(_)) || *reply == Reply::Number("1".into());
        let sent = self.begin("EXEC after WATCH", &replacement.steps);
        self.complete(connection, sent, &commands, |reply| match reply {
            Reply::List(None) => Err(Error::Unmet),
            Reply::List(Some(replies)) if replies.iter().all(is_written) => Ok(replacement.found()),
            reply => Err(Error::Invalid(format!("{reply} for {commands:?}"))),
        })
        .await
    }

    /// Sends [`RENAMES`], stopping at the first that fails. The ledger covers these commands only within `MULTI`, where
    /// the client knows the value that they move.
    pub async fn rename(&mut self) {
        let Some(mut connection) = self.open().await else { return };
        for (text, wanted) in RENAMES {
            let (sent, command) = (self.client.now(), text.split(' ').map(String::from).collect());
            let outcome = exchange(&mut connection, &[command]).await.and_then(|reply| {
                if reply.to_string() == wanted { Ok(()) } else { Err(Error::Invalid(format!("{reply}, not {wanted}"))) }
            });
            if !self.conclude(text, sent, &outcome) {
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

    /// Returns the commands of a replacement. Each must reply with `OK` or 1.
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

    /// Sends a single command that performs all steps.
    async fn send_alone(
        &mut self,
        connection: Connection,
        how: &'static str,
        steps: &[Step],
        command: &Command,
    ) -> bool {
        let sent = self.begin(how, steps);
        self.complete(connection, sent, std::slice::from_ref(command), |reply| match (reply, how) {
            (Reply::Status(_), "MSET") | (Reply::Number(_), "DEL") => Ok(Vec::new()),
            (reply, "MGET" | "a script") => values(reply, steps.iter().filter(|step| step.is_read()).count()),
            (reply, _) => results(steps, &[reply]),
        })
        .await
    }

    /// Sends the commands between `MULTI` and `EXEC`. Sometimes the client hangs up before the `EXEC`.
    async fn queue(&mut self, mut connection: Connection, steps: &[Step], commands: Vec<Command>) -> bool {
        let commands = between_multi_and_exec(commands);
        if self.rng.chance(0.04) {
            let sent = self.begin("MULTI without EXEC", steps);
            let queued = exchange(&mut connection, &commands[..commands.len() - 1]).await;
            return self.finish(sent, &queued.and(Err(Error::Unmet)));
        }
        let sent = self.begin("EXEC", steps);
        self.complete(connection, sent, &commands, |reply| match reply {
            Reply::List(Some(replies)) => results(steps, &replies),
            reply => Err(Error::invalid(reply)),
        })
        .await
    }

    /// Runs the steps through [`SCRIPT`], sending either its text or its hash.
    async fn evaluate(&mut self, mut connection: Connection, steps: &[Step], commands: &[Command]) -> bool {
        let (mut name, mut script) = ("EVAL".to_owned(), SCRIPT.to_owned());
        if self.rng.chance(0.4) {
            let sent = self.client.now();
            match exchange(&mut connection, &[command(["SCRIPT", "LOAD", SCRIPT])]).await {
                Ok(hash) => (name, script) = ("EVALSHA".into(), content(&hash).flatten().unwrap_or_default()),
                failed => return self.conclude("SCRIPT LOAD", sent, &failed),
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

    async fn open(&mut self) -> Option<Connection> {
        let sent = self.client.now();
        let outcome = self.client.redis_for_transactions(self.node).await;
        if outcome.is_err() {
            self.conclude("a connection", sent, &outcome);
        }
        outcome.ok()
    }

    /// Sends the last commands of a request, and records the last reply as parsed by `read`. Sometimes the client
    /// disconnects early.
    async fn complete(
        &mut self,
        mut connection: Connection,
        sent: Sent,
        commands: &[Command],
        read: impl FnOnce(Reply) -> Outcome<Vec<Content>>,
    ) -> bool {
        let timeout = self.draw_timeout(0.07);
        let outcome =
            abandon_after(&self.client.env, timeout, exchange(&mut connection, commands)).await.and_then(read);
        // Reuse the connection only after these outcomes, when it has no reply outstanding and watches no key.
        if matches!(outcome, Ok(_) | Err(Error::Unmet)) {
            self.client.keep_redis(self.node, connection);
        }
        self.finish(sent, &outcome)
    }
}
