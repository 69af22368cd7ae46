//! Standard output of the commands. Text output contains no control characters except TABs and newlines, so that a key
//! cannot inject terminal escape sequences.

use std::{
    fmt::{Arguments, Display},
    io::{self, ErrorKind, Write, stdout},
    sync::atomic::{AtomicBool, Ordering},
};

use matrixkv_base::text::replace_controls;
use matrixkv_client::row_format as rows;

/// Whether the output format is JSON, with one object per line.
static IS_JSON_OUTPUT: AtomicBool = AtomicBool::new(false);

/// Switches all later output to JSON, with one object per line.
pub fn use_json() {
    IS_JSON_OUTPUT.store(true, Ordering::Relaxed);
}

/// Returns whether the output format is JSON.
pub fn is_json_output() -> bool {
    IS_JSON_OUTPUT.load(Ordering::Relaxed)
}

/// Prints a message. In JSON mode, prints an object with a `message` field.
pub fn print_message(message: Arguments) {
    if is_json_output() {
        print(serde_json::json!({ "message": message.to_string() }));
    } else {
        print(message);
    }
}

/// Prints the result of a command. In JSON mode, the object has `fields` in addition to the message.
pub fn print_result(message: &str, mut fields: serde_json::Value) {
    if is_json_output() {
        fields["message"] = message.into();
        print(fields);
    } else {
        print(message);
    }
}

/// Prints a line with its control characters escaped. TABs and newlines pass through, so callers must escape those in
/// keys and values.
pub fn print(line: impl Display) {
    try_print(line).unwrap_or_else(|error| exit_on_stdout_error(&error));
}

/// Prints a line like [`print()`], but returns errors, so that the caller can clean up before it calls
/// [`exit_on_stdout_error`].
pub fn try_print(line: impl Display) -> io::Result<()> {
    // Escape in JSON mode too, since JSON strings may contain a raw DEL and the control characters from U+0080 up.
    let escaped = replace_controls(&format!("{line}\n"), |control| match control {
        '\t' | '\n' => control.into(),
        _ if is_json_output() => format!("\\u{:04x}", u32::from(control)),
        _ => control.escape_debug().to_string(),
    });
    try_print_bytes(escaped.as_bytes())
}

/// Prints raw bytes. If the pipe is closed, as in `matrixkv ctl operators | head`, the process exits silently.
pub fn print_bytes(bytes: &[u8]) {
    try_print_bytes(bytes).unwrap_or_else(|error| exit_on_stdout_error(&error));
}

/// Prints raw bytes like [`print_bytes`], but returns errors, so that the caller can clean up before it calls
/// [`exit_on_stdout_error`].
pub fn try_print_bytes(bytes: &[u8]) -> io::Result<()> {
    stdout().write_all(bytes).and_then(|()| stdout().flush())
}

/// Exits the process after a write to standard output has failed. A closed pipe counts as success.
pub fn exit_on_stdout_error(error: &io::Error) -> ! {
    if error.kind() == ErrorKind::BrokenPipe {
        std::process::exit(0);
    }
    let _ = writeln!(io::stderr(), "matrixkv: standard output: {error}");
    std::process::exit(1)
}

/// Returns a key or value as text, or `None` if it needs escapes.
pub fn as_plain_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| !text.contains(char::is_control))
}

/// Escapes a key or value in the format that `ctl load` reads, including all control characters.
pub fn escape(bytes: &[u8]) -> String {
    replace_controls(&rows::escape(bytes), |control| {
        control.to_string().bytes().map(|byte| format!("\\x{byte:02x}")).collect::<Vec<_>>().concat()
    })
}

/// Prints a message through [`print_message`], with the syntax of `println!`.
#[macro_export]
macro_rules! print_line {
    ($($line:tt)*) => { $crate::out::print_message(format_args!($($line)*)) };
}
pub use crate::print_line;
