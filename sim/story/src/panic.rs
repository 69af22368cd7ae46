//! Captures panics. A node's panic ends the run and becomes a violation in its report, with message and location,
//! instead of terminal output that cannot be attributed to a seed. A panic that a store contains does not end the run,
//! but is reported too: an inconsistent shard is a bug, unless its rows were corrupted on purpose.

use std::{
    cell::RefCell,
    io::Write,
    panic::{self, AssertUnwindSafe},
    sync::Once,
};

thread_local! {
    /// The first panics of this thread. Any that follow a panic that ended the run are its consequences.
    static MESSAGES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    /// Whether this thread runs a seed.
    static CAUGHT: RefCell<bool> = const { RefCell::new(false) };
}

/// The number of panics that are reported for one run.
const MESSAGES_MAX: usize = 8;

/// The messages with which Rust aborts the process, instead of unwinding.
const ABORTS: [&str; 2] = ["panic in a destructor during cleanup", "panic in a function that cannot unwind"];

/// Installs a panic hook that records the panics of threads inside `catch`. Other panics are printed as usual.
pub fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !CAUGHT.with_borrow(|caught| *caught) {
                return usual(info);
            }
            MESSAGES.with_borrow_mut(|messages| {
                if messages.len() < MESSAGES_MAX {
                    messages.push(describe(info));
                }
                // The process aborts without a report, so print the seed, which is the thread's name. Write to stderr
                // directly, because a test would capture `eprintln!`.
                if info.payload_as_str().is_some_and(|message| ABORTS.contains(&message)) {
                    let (thread, why) = (std::thread::current(), messages.join("; then "));
                    let _ = writeln!(std::io::stderr(), "{} aborts: {why}", thread.name().unwrap_or("a run"));
                }
            });
        }));
    });
}

fn describe(info: &panic::PanicHookInfo<'_>) -> String {
    let place = info.location().map_or("somewhere".into(), |place| format!("{}:{}", place.file(), place.line()));
    let message = info.payload_as_str().unwrap_or("no message");
    if std::env::var_os("MATRIXKV_BACKTRACE").is_none() {
        return format!("{message} ({place})");
    }
    format!("{message} ({place})\n{}", std::backtrace::Backtrace::force_capture())
}

/// Returns the number of panics that the current [`catch`] will report.
pub fn count() -> usize {
    MESSAGES.with_borrow(Vec::len)
}

/// Runs `work`, and returns its result with the messages of contained panics. If a panic was not contained, returns the
/// messages of all panics as the error.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<(T, Vec<String>), String> {
    CAUGHT.set(true);
    MESSAGES.take();
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    CAUGHT.set(false);
    let messages = MESSAGES.take();
    match result {
        Ok(value) => Ok((value, messages)),
        Err(_) if messages.is_empty() => Err("a panic without a message".into()),
        Err(_) => Err(messages.join("; then ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_reported_with_its_place() {
        install();
        let reported = catch(|| panic!("the {} broke", "log")).unwrap_err();
        assert!(reported.starts_with("the log broke (") && reported.contains("panic.rs:"), "{reported}");
        assert_eq!(catch(|| 7), Ok((7, vec![])));
        let (_, messages) = catch(|| panic::catch_unwind(|| panic!("contained")).is_err()).unwrap();
        assert!(messages[0].starts_with("contained"), "{messages:?}");
    }

    #[test]
    #[allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "the test aborts a copy of itself")]
    fn an_abort_names_its_thread_and_the_first_panic() {
        struct Bomb;
        impl Drop for Bomb {
            fn drop(&mut self) {
                panic!("the second");
            }
        }
        const NAME: &str = "panic::tests::an_abort_names_its_thread_and_the_first_panic";
        if std::env::var_os("MATRIXKV_TEST_ABORTS").is_some() {
            install();
            let _ = catch(|| {
                let _bomb = Bomb;
                panic!("the first");
            });
            return;
        }
        let mut copy = std::process::Command::new("sh");
        copy.args(["-c", "ulimit -c 0; exec \"$0\" --exact \"$1\""]).arg(std::env::current_exe().unwrap()).arg(NAME);
        let output = copy.env("MATRIXKV_TEST_ABORTS", "1").env("RUST_TEST_THREADS", "2").output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(printed.contains(&format!("{NAME} aborts: the first")), "{printed}");
    }
}
