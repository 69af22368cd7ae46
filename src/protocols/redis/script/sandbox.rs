//! Runs one script in its own Lua state. `prelude.lua` builds the script's libraries on top of the host functions
//! defined here.

use std::{cell::RefCell, collections::BTreeSet, rc::Rc, time::Duration};

use bytes::Bytes;
use matrixkv_base::{log, types::Rng};
use matrixkv_node::error::Error;
use mlua::{
    Function, HookTriggers, IntoLuaMulti, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value, VmState,
    chunk::ChunkMode,
};

use super::{
    budget::ScriptBudget,
    convert::{ReplyBuilder, sha1_hex, to_lua},
    json::{self, DecodeError},
    pattern::{Capture, MatchError, PatternMatcher},
};
use crate::{
    draft::{KeyCommand, TxnWorkingSet},
    empty_key,
    error::InvalidCommand,
    name::CommandName,
    other_types::unsupported_type_hint,
    parse::{Command, check_database, parse, printable_prefix},
    resp::Reply,
    server,
};

/// The number of Lua instructions between checks of the budget. It is low because one comparison of long strings can
/// take a tenth of a second.
const INSTRUCTIONS_PER_BUDGET_CHECK: u32 = 20;
/// The maximum number of bytes of script-supplied text quoted in an error message or a log line.
const ERROR_EXCERPT_BYTES_MAX: usize = 256;
/// The chunk name under which a script appears in Lua's error messages.
const CHUNK_NAME: &str = "@user_script";

/// A script's source, with the keys and arguments of one call.
#[derive(Clone)]
pub struct Script {
    pub sha: String,
    pub source: Bytes,
    pub keys: Vec<Bytes>,
    pub args: Vec<Bytes>,
    pub may_write: bool,
}

/// Checks that `source` compiles. The error is the message for the client.
pub(super) fn compile(source: &[u8], budget: &ScriptBudget) -> Result<(), InvalidCommand> {
    let compiled = new_state(StdLib::NONE, budget).and_then(|lua| load_function(&lua, source).map(drop));
    compiled.map_err(|error| {
        let reason = if let mlua::Error::SyntaxError { message, .. } = error { message } else { error.to_string() };
        let reason = printable_prefix(reason.as_bytes(), ERROR_EXCERPT_BYTES_MAX);
        InvalidCommand::Other(format!("ERR Error compiling script (new function): {reason}"))
    })
}

/// Runs a Lua script on the keys in a transaction's working set. As in Redis, a script that raises an error keeps its
/// earlier writes, and the error becomes its reply. If this function returns `Err`, the whole transaction must be
/// aborted.
pub fn run(script: &Script, working_set: &mut TxnWorkingSet, budget: &Rc<ScriptBudget>) -> Result<Reply, Error> {
    let result = evaluate(script, working_set, budget);
    if matches!(result, Err(mlua::Error::MemoryError(_))) {
        budget.abort_out_of_memory();
    }
    let result = budget.abort_reason().map_or_else(|| result.map_err(|error| error.to_string()), Err);
    result.map_err(|reason| {
        Error::invalid(format!("nothing is done: {}", printable_prefix(reason.as_bytes(), 2 * ERROR_EXCERPT_BYTES_MAX)))
    })
}

/// Returns whether `command` is a `SELECT` or a `COPY` that names a database other than 0.
fn targets_nonzero_database(command: &Command) -> bool {
    match command {
        Command::Invalid(reason) => *reason == InvalidCommand::DbIndexOutOfRange,
        Command::Other(CommandName::Select, args) => check_database(&args[0]) == Err(InvalidCommand::DbIndexOutOfRange),
        _ => false,
    }
}

fn new_state(libraries: StdLib, budget: &ScriptBudget) -> mlua::Result<Lua> {
    let lua = Lua::new_with(libraries, LuaOptions::new())?;
    lua.set_memory_limit(budget.memory_max)?;
    Ok(lua)
}

fn load_function(lua: &Lua, source: &[u8]) -> mlua::Result<Function> {
    // Accept source text only. Lua does not verify bytecode, which could access any memory of the process.
    lua.load(source).set_name(CHUNK_NAME).set_mode(ChunkMode::Text).into_function()
}

fn evaluate(script: &Script, working_set: &mut TxnWorkingSet, budget: &Rc<ScriptBudget>) -> mlua::Result<Reply> {
    let lua = new_state(StdLib::STRING | StdLib::TABLE | StdLib::MATH, budget)?;
    let mut reply_builder = ReplyBuilder { budget, bytes_left: working_set.limits.body_bytes_max };
    let commands =
        RefCell::new(CommandRunner { script, declared_keys: script.keys.iter().collect(), working_set, budget });
    let host = host_function_table(&lua, script, budget)?;
    let (is_done, result): (bool, Value) = lua.scope(|scope| {
        let command = |lua: &Lua, (words, must_be_known)| {
            to_lua(lua, budget, commands.borrow_mut().run_redis_command(&words, must_be_known)?)
        };
        host.raw_set("command", scope.create_function(command)?)?;
        let runner: Function = lua.load(include_str!("prelude.lua")).set_name("=library").call(&host)?;
        let counted = budget.clone();
        let count = move |_: &Lua, _: &mlua::debug::Debug| {
            counted.consume_steps(INSTRUCTIONS_PER_BUDGET_CHECK.into()).map(|()| VmState::Continue)
        };
        lua.set_hook(HookTriggers::new().every_nth_instruction(INSTRUCTIONS_PER_BUDGET_CHECK), count)?;
        runner.call(load_function(&lua, &script.source)?)
    })?;
    // Check the time limit once more after the script has ended. The Lua hook checks it only every
    // `INSTRUCTIONS_PER_BUDGET_CHECK` instructions, so never for a very short script, and a transaction may have
    // thousands of short scripts.
    budget.consume_steps(0)?;
    let (false, Value::Table(error)) = (is_done, &result) else { return reply_builder.convert_lua_value(&result, 0) };
    let reason = reply_builder.string_field(error, "err")?.unwrap_or_else(|| "ERR unknown error".into());
    let in_text = || reason.split_once("user_script:")?.1.split_once(':')?.0.parse().ok();
    let line = error.raw_get::<u32>("line").ok().or_else(in_text);
    let location = line.map(|line| format!(", on {CHUNK_NAME}:{line}.")).unwrap_or_default();
    Ok(Reply::Error(format!("{reason} script: {}{location}", script.sha)))
}

/// Builds the table of Rust functions that `prelude.lua` calls to implement a script's libraries. An `Err` from one of
/// them terminates the script, so errors that the script may catch are returned as values.
fn host_function_table(lua: &Lua, script: &Script, budget: &Rc<ScriptBudget>) -> mlua::Result<Table> {
    let host = lua.create_table()?;
    let keys = script.keys.iter().cloned().map(empty_key::to_client_key).collect();
    for (name, texts) in [("keys", &keys), ("args", &script.args)] {
        host.raw_set(name, to_lua(lua, budget, Reply::List(texts.iter().cloned().map(Reply::BulkString).collect()))?)?;
    }
    host.raw_set("null", Value::NULL)?;
    host.raw_set("version", server::REDIS_VERSION)?;
    host.raw_set("version_number", server::REDIS_VERSION_NUMBER)?;
    let functions = HostFunctions { lua, host: &host, budget };
    functions.add("spend", |_, budget, steps: f64| budget.consume_steps(steps as u64))?;
    functions.add(
        "check",
        |_, budget, is_fatal| if is_fatal { Err(budget.abort_out_of_memory()) } else { budget.consume_steps(0) },
    )?;
    functions.add("lack", |_, budget, name: String| Err::<(), _>(budget.abort(format!("scripts have no '{name}'"))))?;
    functions.add("search", find_pattern)?;
    functions.add("random", |_, budget, ()| Ok(budget.rng.borrow_mut().below(1 << 53) as f64 / 2f64.powi(53)))?;
    functions.add("seed", |_, budget, seed| {
        *budget.rng.borrow_mut() = Rng::new(seed);
        Ok(())
    })?;
    functions.add("sha1", |_, _, text: LuaString| Ok(sha1_hex(&text.as_bytes())))?;
    functions.add("line", |lua, _, ()| Ok(script_line(lua)))?;
    functions.add("quote", quote_json_string)?;
    functions.add("decode", |lua, budget, text: LuaString| match json::decode(lua, budget, &text.as_bytes()) {
        Ok(value) => (true, value).into_lua_multi(lua),
        Err(DecodeError::LimitExceeded(_)) => Err(budget.abort_out_of_memory()),
        Err(error) => (false, error.to_string()).into_lua_multi(lua),
    })?;
    functions.add("log", |_, _, text: LuaString| {
        // Log at debug level only. At a higher level, any client could fill the node's log.
        log::debug!(
            text = printable_prefix(&text.as_bytes(), ERROR_EXCERPT_BYTES_MAX),
            "log message from a Lua script"
        );
        Ok(())
    })?;
    Ok(host)
}

struct HostFunctions<'a> {
    lua: &'a Lua,
    host: &'a Table,
    budget: &'a Rc<ScriptBudget>,
}

impl HostFunctions<'_> {
    fn add<A: mlua::FromLuaMulti + 'static, R: IntoLuaMulti + 'static>(
        &self,
        name: &str,
        function: fn(&Lua, &ScriptBudget, A) -> mlua::Result<R>,
    ) -> mlua::Result<()> {
        let budget = self.budget.clone();
        self.host.raw_set(name, self.lua.create_function(move |lua, args| function(lua, &budget, args))?)
    }
}

/// Returns the line in the user's script from which the library was called.
fn script_line(lua: &Lua) -> Option<usize> {
    let line = |frame: &mlua::debug::Debug| {
        frame.current_line().filter(|_| frame.source().source.as_deref() == Some(CHUNK_NAME))
    };
    (1..5).find_map(|level| lua.inspect_stack(level, line).flatten())
}

/// Searches `text` for a Lua pattern, starting at the zero-based offset `from`. Returns `true, first, last,
/// captures...` for a match at the positions `first` to `last`, and `true, nil` if there is none. In the mode `each`,
/// used by `gmatch`, `^` is not an anchor. In the mode `find`, a lone `)` is a literal.
fn find_pattern(
    lua: &Lua,
    budget: &ScriptBudget,
    (text, pattern, from, mode): (LuaString, LuaString, usize, LuaString),
) -> mlua::Result<MultiValue> {
    let text = text.as_bytes();
    let pattern = pattern.as_bytes();
    let charge = |steps| budget.consume_steps(steps).is_ok();
    let mut search = PatternMatcher::new(&text, &charge);
    let from = from.min(text.len());
    let found = match (&mode.as_bytes()[..], &pattern[..]) {
        (b"plain", wanted) => search.find_plain(wanted, from),
        (b"find", wanted) if !wanted.iter().any(|byte| b"^$*+?.([%-".contains(byte)) => search.find_plain(wanted, from),
        (b"find" | b"first", [b'^', pattern @ ..]) => search.find(pattern, from, true),
        (_, pattern) => search.find(pattern, from, false),
    };
    budget.consume_steps(search.uncharged_steps)?;
    let range = match found {
        Ok(Some(range)) => range,
        Err(MatchError::InvalidPattern(reason)) => return (false, reason).into_lua_multi(lua),
        Err(MatchError::TooDeep) => return Err(budget.abort("pattern too complex".into())),
        Ok(None) | Err(MatchError::OutOfSteps) => return (true, Value::Nil).into_lua_multi(lua),
    };
    let mut values = (true, range.start + 1, range.end).into_lua_multi(lua)?;
    for capture in search.captures {
        values.push_back(match capture {
            Capture::Text(range) => Value::String(lua.create_string(&text[range])?),
            Capture::Open(at) | Capture::Position(at) => Value::Number((at + 1) as f64),
        });
    }
    Ok(values)
}

/// Quotes a string as `cjson.encode` does, leaving non-ASCII bytes unchanged.
fn quote_json_string(lua: &Lua, budget: &ScriptBudget, text: LuaString) -> mlua::Result<(bool, LuaString)> {
    budget.consume_steps(text.as_bytes().len() as u64)?;
    let mut quoted = vec![b'"'];
    for byte in text.as_bytes().iter().copied() {
        match byte {
            b'"' | b'\\' | b'/' => quoted.extend([b'\\', byte]),
            8..=10 | 12 | 13 => quoted.extend([b'\\', b"btn fr"[usize::from(byte - 8)]]),
            ..32 | 127 => quoted.extend(format!("\\u{byte:04x}").bytes()),
            _ => quoted.push(byte),
        }
        if quoted.len() + lua.used_memory() > budget.memory_max {
            return Err(budget.abort_out_of_memory());
        }
    }
    quoted.push(b'"');
    Ok((true, lua.create_string(quoted)?))
}

/// Executes the Redis commands that a script calls.
struct CommandRunner<'a> {
    script: &'a Script,
    declared_keys: BTreeSet<&'a Bytes>,
    working_set: &'a mut TxnWorkingSet,
    budget: &'a ScriptBudget,
}

impl CommandRunner<'_> {
    /// Executes one Redis command that the script has called. If `must_be_known` is set, an unsupported command or a
    /// database other than 0 aborts the whole transaction instead of returning an error to the script. A script written
    /// for Redis does not expect those errors, and would otherwise be left half applied.
    fn run_redis_command(&mut self, words: &Table, must_be_known: bool) -> mlua::Result<Reply> {
        let request = self.build_request(words)?;
        let error = |reason: &str| Ok(Reply::Error(reason.into()));
        match parse(&request, self.working_set.clock.unix_millis) {
            Ok(Command::OnKeys(_, command)) => self.run_key_command(&command),
            Ok(command) if must_be_known && targets_nonzero_database(&command) => {
                Err(self.budget.abort("the script uses a database other than 0".into()))
            }
            Ok(Command::Invalid(reason)) => Ok(reason.into()),
            Ok(Command::Other(name, args)) => {
                match server::stateless_reply(name, &args, Duration::from_millis(self.working_set.clock.unix_millis)) {
                    Some(reply) => Ok(reply),
                    None if must_be_known => {
                        let command = printable_prefix(&request[0], ERROR_EXCERPT_BYTES_MAX);
                        let reason =
                            unsupported_type_hint(&request[0]).map(|reason| format!(" {reason}")).unwrap_or_default();
                        Err(self.budget.abort(format!("scripts have no command '{command}'{reason}")))
                    }
                    None if name == CommandName::Unknown => error("ERR Unknown Redis command called from script"),
                    None => error("ERR This Redis command is not allowed from script"),
                }
            }
            Err(_) => error("ERR Wrong number of args calling Redis command from script"),
        }
    }

    fn build_request(&self, words: &Table) -> mlua::Result<Vec<Bytes>> {
        let mut request = Vec::new();
        let mut bytes = 0;
        for word in words.sequence_values::<LuaString>() {
            let word = word?;
            bytes += word.as_bytes().len();
            if bytes > self.working_set.limits.body_bytes_max {
                return Err(self.budget.abort("a command of the script is too long (limits.body-bytes-max)".into()));
            }
            request.push(Bytes::copy_from_slice(&word.as_bytes()));
        }
        Ok(request)
    }

    fn run_key_command(&mut self, command: &KeyCommand) -> mlua::Result<Reply> {
        if !self.script.may_write && command.key_uses().any(|(_, key_use)| key_use.may_write) {
            return Ok(Reply::Error("ERR Write commands are not allowed from read-only scripts.".into()));
        }
        if let Some((key, _)) = command.key_uses().find(|(key, _)| !self.declared_keys.contains(key)) {
            let key = printable_prefix(&empty_key::to_client_key(key.clone()), ERROR_EXCERPT_BYTES_MAX);
            return Err(self.budget.abort(format!("the script uses the key '{key}', which is not among its KEYS")));
        }
        let reply = self.working_set.run(command).map_err(|failure| self.budget.abort(failure.to_string()))?;
        // Check the reply's size before converting it to Lua values. The conversion copies each value in the reply,
        // even if the same value occurs thousands of times.
        if reply.bytes() > self.budget.memory_max {
            return Err(self.budget.abort_out_of_memory());
        }
        Ok(reply)
    }
}
