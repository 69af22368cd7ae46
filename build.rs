//! Gives `matrixkv --version` the commit beside the number of the release, and tells the demo the kind of build.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "a build asks git")]

use std::{env, path::Path, process::Command};

fn main() {
    // The build of the image has no `.git`, and gets the commit from outside.
    println!("cargo::rerun-if-env-changed=MATRIXKV_COMMIT");
    let commit = env::var("MATRIXKV_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(commit_of_checkout);
    let commit = commit.map_or_else(String::new, |commit| format!(" ({commit})"));
    println!("cargo::rustc-env=MATRIXKV_VERSION={}{commit}", env!("CARGO_PKG_VERSION"));
    println!("cargo::rustc-env=BUILD_PROFILE={}", env::var("PROFILE").expect("cargo sets PROFILE"));
}

fn commit_of_checkout() -> Option<String> {
    // An unpacked package may lie inside the checkout of another project.
    if !Path::new(".git").exists() {
        return None;
    }
    // Each commit and each checkout adds to this log.
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists()) {
        println!("cargo::rerun-if-changed={log}");
    }
    git(&["rev-parse", "--short=8", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
