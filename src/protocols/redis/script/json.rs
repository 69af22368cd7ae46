//! Implements `cjson.decode`. The parser creates Lua values directly, so that they count towards the script's memory
//! limit.
//!
//! serde_json cannot be used, because cjson accepts more than JSON: any number that `tonumber` accepts, such as the
//! `Infinity` and `NaN` that Python writes, and strings of arbitrary bytes, which `cjson.encode` itself produces.

use mlua::{Lua, Table, Value};

use super::budget::ScriptBudget;

/// The maximum nesting depth of arrays and objects, as in cjson.
const DEPTH_MAX: usize = 1000;

/// The reason why a JSON text could not be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum DecodeError {
    /// The text is not valid JSON. The script may catch this error.
    #[error("cjson.decode: expected {expected} at character {}", .at + 1)]
    Syntax { expected: &'static str, at: usize },
    /// The script has exceeded a limit.
    #[error(transparent)]
    LimitExceeded(#[from] mlua::Error),
}

/// Decodes a JSON text into a Lua value. `null` becomes `cjson.null`.
pub(super) fn decode(lua: &Lua, budget: &ScriptBudget, text: &[u8]) -> Result<Value, DecodeError> {
    let mut parser = Parser { lua, budget, text, offset: 0 };
    let value = parser.parse_value()?;
    // cjson reads a C string, which ends at a zero byte.
    if matches!(parser.peek(), None | Some(0)) { Ok(value) } else { Err(parser.syntax_error("the end")) }
}

struct Parser<'a> {
    lua: &'a Lua,
    budget: &'a ScriptBudget,
    text: &'a [u8],
    /// The offset of the next byte.
    offset: usize,
}

/// An array or an object whose closing bracket has not been read yet.
struct UnclosedContainer {
    table: Table,
    /// The expected closing bracket, `]` or `}`.
    closing_bracket: u8,
    item_count: i64,
}

impl<'a> Parser<'a> {
    /// Parses a complete value. Uses a loop rather than recursion, because [`DEPTH_MAX`] nested calls could overflow
    /// the thread's stack.
    fn parse_value(&mut self) -> Result<Value, DecodeError> {
        let mut open = Vec::new();
        let root = self.begin_value(&mut open)?;
        while let Some(innermost) = open.last_mut() {
            if self.consume_if_next(innermost.closing_bracket) {
                open.pop();
                continue;
            }
            if innermost.item_count > 0 && !self.consume_if_next(b',') {
                return Err(self.syntax_error("a comma or a closing bracket"));
            }
            innermost.item_count += 1;
            let key = if innermost.closing_bracket == b'}' {
                self.parse_field_name()?
            } else {
                Value::Integer(innermost.item_count)
            };
            let table = innermost.table.clone();
            table.raw_set(key, self.begin_value(&mut open)?)?;
        }
        Ok(root)
    }

    /// Parses the start of the next value. An array or an object is returned as an empty table, and pushed onto `open`
    /// to be filled.
    fn begin_value(&mut self, open: &mut Vec<UnclosedContainer>) -> Result<Value, DecodeError> {
        self.budget.consume_steps(1)?;
        let closing_bracket = match self.peek() {
            Some(b'[') => b']',
            Some(b'{') => b'}',
            Some(b'"') => return self.parse_string(),
            _ => return self.parse_literal(),
        };
        if open.len() >= DEPTH_MAX {
            return Err(self.syntax_error("fewer nested data structures"));
        }
        self.offset += 1;
        let table = self.lua.create_table()?;
        open.push(UnclosedContainer { table: table.clone(), closing_bracket, item_count: 0 });
        Ok(Value::Table(table))
    }

    fn parse_field_name(&mut self) -> Result<Value, DecodeError> {
        let name = self.parse_string()?;
        if self.consume_if_next(b':') { Ok(name) } else { Err(self.syntax_error("a colon")) }
    }

    fn parse_literal(&mut self) -> Result<Value, DecodeError> {
        let invalid = self.syntax_error("a value");
        match self.take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte)) {
            b"null" => Ok(Value::NULL),
            b"true" => Ok(Value::Boolean(true)),
            b"false" => Ok(Value::Boolean(false)),
            [b'.', ..] => Err(invalid),
            word => {
                let number = match str::from_utf8(word).ok().and_then(|word| word.parse().ok()) {
                    Some(decimal) => Some(decimal),
                    // Fall back to Lua's conversion, which also accepts hexadecimal numbers.
                    None => self.lua.coerce_number(Value::String(self.lua.create_string(word)?))?,
                };
                number.map(Value::Number).ok_or(invalid)
            }
        }
    }

    fn parse_string(&mut self) -> Result<Value, DecodeError> {
        if !self.consume_if_next(b'"') {
            return Err(self.syntax_error("a string"));
        }
        let mut bytes = Vec::new();
        loop {
            bytes.extend_from_slice(self.take_while(|byte| !matches!(byte, b'"' | b'\\' | 0)));
            match self.take(1) {
                Some(b"\"") => return Ok(Value::String(self.lua.create_string(bytes)?)),
                Some(b"\\") => {
                    let letter = self.parse_escape().ok_or_else(|| self.syntax_error("a valid escape"))?;
                    bytes.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
                }
                _ => return Err(self.syntax_error("the end of the string")),
            }
        }
    }

    /// Parses the escape sequence after a backslash, and returns the character that it denotes.
    fn parse_escape(&mut self) -> Option<char> {
        match self.take(1)?[0] {
            byte @ (b'"' | b'\\' | b'/') => Some(byte.into()),
            b'b' => Some('\x08'),
            b'f' => Some('\x0c'),
            b'n' => Some('\n'),
            b'r' => Some('\r'),
            b't' => Some('\t'),
            b'u' => {
                let first = self.parse_utf16_code_unit()?;
                char::from_u32(first.into()).or_else(|| {
                    self.take(2).filter(|mark| *mark == b"\\u")?;
                    char::decode_utf16([first, self.parse_utf16_code_unit()?]).next()?.ok()
                })
            }
            _ => None,
        }
    }

    fn parse_utf16_code_unit(&mut self) -> Option<u16> {
        self.take(4)?.iter().try_fold(0, |unit, digit| Some(unit * 16 + char::from(*digit).to_digit(16)? as u16))
    }

    /// Skips white space, and returns the next byte without consuming it.
    fn peek(&mut self) -> Option<u8> {
        self.take_while(|byte| b" \t\r\n".contains(&byte));
        self.text.get(self.offset).copied()
    }

    /// Consumes `byte` if it is the next token, and returns whether it was.
    fn consume_if_next(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.offset += usize::from(is_next);
        is_next
    }

    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let bytes = self.text.get(self.offset..self.offset + count)?;
        self.offset += count;
        Some(bytes)
    }

    fn take_while(&mut self, test: impl Fn(u8) -> bool) -> &'a [u8] {
        let start = self.offset;
        self.offset += self.text[start..].iter().take_while(|byte| test(**byte)).count();
        &self.text[start..self.offset]
    }

    fn syntax_error(&self, expected: &'static str) -> DecodeError {
        DecodeError::Syntax { expected, at: self.offset }
    }
}
