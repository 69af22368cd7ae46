//! The output of commands.

use std::{
    fmt::{Arguments, Display},
    io::{ErrorKind, Write, stdout},
    sync::atomic::{AtomicBool, Ordering},
};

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

/// Prints a line as it is. If the reader is gone, as in `matrixkv ctl operators | head`, the command ends quietly.
pub fn print(line: impl Display) {
    if let Err(error) = writeln!(stdout(), "{line}") {
        std::process::exit(i32::from(error.kind() != ErrorKind::BrokenPipe));
    }
}

/// [`line()`], as `println`.
macro_rules! print_line {
    ($($line:tt)*) => { $crate::cli::out::line(format_args!($($line)*)) };
}
pub(super) use print_line;
