//! `matrixkv config`: checks or prints a configuration file without starting a node.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use super::preflight::preflight;
use crate::config::{Config, Warning, default_toml};

/// `config check FILE`: reports what would stop a start, and the warnings of a file. Of these only likely
/// mistakes fail it.
pub fn check(path: &Path) -> ExitCode {
    let (config, warnings) = match Config::load(path) {
        Ok(loaded) => loaded,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::FAILURE;
        }
    };
    let runtime = super::runtime();
    let found = runtime.block_on(preflight(&config));
    // A thread may still wait for a name server.
    runtime.shutdown_background();
    let file = path.display();
    warnings.iter().for_each(|it| eprintln!("{}: {it}", if it.is_mistake() { "error" } else { "warning" }));
    found.warnings.iter().for_each(|warning| eprintln!("warning: {file}: {warning}"));
    found.errors.iter().for_each(|error| eprintln!("error: {file}: {error}"));
    if !found.errors.is_empty() || warnings.iter().any(Warning::is_mistake) {
        return ExitCode::FAILURE;
    }
    print(&format!("{file}: valid, {} warning(s)\n", warnings.len() + found.warnings.len()))
}

/// `config default`: prints a file with every key, its default and its meaning.
pub fn default() -> ExitCode {
    print(&default_toml())
}

/// Prints without a panic if the reader is gone, as in `matrixkv config default | head -1`.
fn print(text: &str) -> ExitCode {
    match std::io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}
