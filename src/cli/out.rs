//! The output of commands. Text has no control characters but TABs and line ends, so that a terminal obeys no key.

use std::{
    fmt::{Arguments, Display},
    io::{self, ErrorKind, Write, stdout},
    sync::atomic::{AtomicBool, Ordering},
};

use crate::{http::rows, text::replace_controls};

/// Whether each line is a JSON object.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// From now on each line is a JSON object.
pub fn use_json() {
    IS_JSON.store(true, Ordering::Relaxed);
}

/// Whether each line is a JSON object.
pub fn is_json() -> bool {
    IS_JSON.load(Ordering::Relaxed)
}

/// Prints a message; in JSON an object with it.
pub fn line(message: Arguments) {
    if is_json() {
        print(serde_json::json!({ "message": message.to_string() }));
    } else {
        print(message);
    }
}

/// As [`line()`], for the result of a command. In JSON the object has these `fields` beside the message.
pub(super) fn result(message: &str, mut fields: serde_json::Value) {
    if is_json() {
        fields["message"] = message.into();
        print(fields);
    } else {
        print(message);
    }
}

/// Prints a line. Callers escape the TABs and line ends within keys and values.
pub fn print(line: impl Display) {
    try_print(line).unwrap_or_else(|error| exit(&error));
}

/// As [`print()`], for a command that has to clean up before it calls [`exit`].
pub(super) fn try_print(line: impl Display) -> io::Result<()> {
    // JSON leaves DEL and the controls from U+0080 on in its strings.
    let escaped = replace_controls(&format!("{line}\n"), |control| match control {
        '\t' | '\n' => control.into(),
        _ if is_json() => format!("\\u{:04x}", u32::from(control)),
        _ => control.escape_debug().to_string(),
    });
    try_bytes(escaped.as_bytes())
}

/// Prints exactly these bytes. If the reader is gone, as in `matrixkv ctl operators | head`, the command ends quietly.
pub fn bytes(bytes: &[u8]) {
    try_bytes(bytes).unwrap_or_else(|error| exit(&error));
}

/// As [`bytes`], for a command that has to clean up before it calls [`exit`].
pub(super) fn try_bytes(bytes: &[u8]) -> io::Result<()> {
    stdout().write_all(bytes).and_then(|()| stdout().flush())
}

/// Ends the process, since its output has failed with this error.
pub(super) fn exit(error: &io::Error) -> ! {
    if error.kind() == ErrorKind::BrokenPipe {
        std::process::exit(0);
    }
    let _ = writeln!(io::stderr(), "matrixkv: standard output: {error}");
    std::process::exit(1)
}

/// The text of a key or a value, if it needs no escapes.
pub fn plain(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains(char::is_control))
}

/// A key or a value with the escapes that `ctl load` reads, for all control characters too.
pub fn escape(bytes: &[u8]) -> String {
    replace_controls(&rows::escape(bytes), |control| {
        control.to_string().bytes().map(|byte| format!("\\x{byte:02x}")).collect::<Vec<_>>().concat()
    })
}

/// [`line()`], as `println`.
macro_rules! print_line {
    ($($line:tt)*) => { $crate::cli::out::line(format_args!($($line)*)) };
}
pub(super) use print_line;
