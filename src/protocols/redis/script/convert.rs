//! Converts between Lua values and RESP replies, following the rules of Redis.

use bytes::Bytes;
use mlua::{Lua, Table, Value};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::budget::ScriptBudget;
use crate::resp::Reply;

/// The maximum nesting depth of a script's reply. A limit is needed because a table may contain itself.
const DEPTH_MAX: usize = 100;

pub(super) fn sha1_hex(bytes: &[u8]) -> String {
    hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes))
}

/// Converts a command's reply into a Lua value. Each item consumes one step of `budget`, because converting a long list
/// can be slow: Lua compares each new string with all strings that have the same hash.
pub(super) fn to_lua(lua: &Lua, budget: &ScriptBudget, reply: Reply) -> mlua::Result<Value> {
    budget.consume_steps(1)?;
    Ok(match reply {
        Reply::Status(text) => Value::Table(lua.create_table_from([("ok", &*text)])?),
        Reply::Error(text) => Value::Table(lua.create_table_from([("err", text)])?),
        Reply::Number(number) => Value::Number(number as f64),
        Reply::BulkString(text) => Value::String(lua.create_string(&text[..])?),
        Reply::Nil | Reply::NilList => Value::Boolean(false),
        Reply::List(items) => {
            let list = lua.create_table()?;
            items.into_iter().try_for_each(|item| list.raw_push(to_lua(lua, budget, item)?))?;
            Value::Table(list)
        }
        Reply::Map(pairs) => to_lua(lua, budget, Reply::List(pairs.into_iter().flat_map(<[_; 2]>::from).collect()))?,
    })
}

/// Converts a script's return value into a reply. The reply's size is limited, since a small table may refer to a long
/// string many times.
pub(super) struct ReplyBuilder<'a> {
    pub budget: &'a ScriptBudget,
    pub bytes_left: usize,
}

impl ReplyBuilder<'_> {
    pub fn convert_lua_value(&mut self, value: &Value, depth: usize) -> mlua::Result<Reply> {
        self.budget.consume_steps(1)?;
        self.charge_bytes(size_of::<Reply>())?;
        Ok(match value {
            Value::Boolean(true) => Reply::Number(1),
            Value::Integer(number) => Reply::Number(*number),
            Value::Number(number) => Reply::Number(*number as i64),
            Value::String(text) => {
                self.charge_bytes(text.as_bytes().len())?;
                Reply::BulkString(Bytes::copy_from_slice(&text.as_bytes()))
            }
            Value::Table(_) if depth >= DEPTH_MAX => {
                return Err(self.budget.abort(format!("the script's reply has more than {DEPTH_MAX} levels")));
            }
            Value::Table(table) => self.convert_table(table, depth)?,
            _ => Reply::Nil,
        })
    }

    fn convert_table(&mut self, table: &Table, depth: usize) -> mlua::Result<Reply> {
        if let Some(text) = self.string_field(table, "err")? {
            return Ok(Reply::Error(text));
        }
        if let Some(text) = self.string_field(table, "ok")? {
            return Ok(Reply::Status(text.into()));
        }
        if let Some(digits) = self.string_field(table, "big_number")? {
            return Ok(Reply::text(digits));
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let text @ Value::String(_) = verbatim.raw_get("string")?
        {
            return self.convert_lua_value(&text, depth);
        }
        let double: Value = table.raw_get("double")?;
        if let Some(number) = double.as_number().or(double.as_integer().map(|number| number as f64)) {
            return Ok(Reply::text(number.to_string().to_ascii_lowercase()));
        }
        if let Value::Table(map) = table.raw_get("map")? {
            let mut pairs = Vec::new();
            for pair in map.pairs::<Value, Value>() {
                let (name, value) = pair?;
                pairs.push((self.convert_lua_value(&name, depth + 1)?, self.convert_lua_value(&value, depth + 1)?));
            }
            return Ok(Reply::Map(pairs));
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let members = set.pairs::<Value, Value>().map(|pair| self.convert_lua_value(&pair?.0, depth + 1));
            return members.collect::<Result<_, _>>().map(Reply::List);
        }
        let mut items = Vec::new();
        loop {
            match table.raw_get(items.len() + 1)? {
                Value::Nil => return Ok(Reply::List(items)),
                item => items.push(self.convert_lua_value(&item, depth + 1)?),
            }
        }
    }

    /// Returns the field `name` if it is a string, with control characters replaced by spaces.
    pub fn string_field(&mut self, table: &Table, name: &str) -> mlua::Result<Option<String>> {
        let Value::String(text) = table.raw_get(name)? else { return Ok(None) };
        self.charge_bytes(text.as_bytes().len())?;
        Ok(Some(text.to_string_lossy().replace(char::is_control, " ")))
    }

    fn charge_bytes(&mut self, bytes: usize) -> mlua::Result<()> {
        let too_long = || self.budget.abort("the script's reply is too long (limits.body-bytes-max)".into());
        self.bytes_left = self.bytes_left.checked_sub(bytes).ok_or_else(too_long)?;
        Ok(())
    }
}
