//! Tests that need a network of their own.

use std::{env, process::Command};

use crate::skipped::skipped;

/// Whether the present test runs in a network namespace. If not, this runs the test again in one, which the shell
/// command `network` sets up, and the caller returns.
pub fn is_in_namespace(network: &str) -> bool {
    if env::var_os("IN_NAMESPACE").is_some() {
        return true;
    }
    let unshare = |then: &str| {
        let script = format!("ip link set lo up && {network} && {then}");
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "sh", "-c", &script]).env("IN_NAMESPACE", "1");
        command
    };
    if !unshare("true").output().is_ok_and(|output| output.status.success()) {
        skipped("this user cannot make a network namespace with the addresses that the test needs");
        return false;
    }
    let mut test = unshare("exec \"$0\" --include-ignored --exact \"$1\"");
    let output = test.arg(env::current_exe().unwrap()).arg(std::thread::current().name().unwrap()).output().unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && printed.contains(" 1 passed"), "{printed}");
    false
}
