//! `matrixkv config`: checks or prints a configuration file without starting a node.

use std::{io::Write, path::PathBuf, process::ExitCode};

use matrixkv_base::{
    config::{LoadedConfig, SourcedValue, Warning, default_toml},
    text::printable,
};

use super::{ConfigFlags, preflight::preflight, run_as};

/// Runs `config check`, which prints the errors that would prevent a node from starting, and all warnings. A warning
/// fails the check only if it points to a likely mistake. The source of each value is listed if the values do not all
/// come from one file, or if `lists_all` is set.
pub fn check_config(file: Option<PathBuf>, flags: &ConfigFlags, lists_all: bool) -> ExitCode {
    let LoadedConfig { config, warnings, file, values } = match flags.load(file) {
        Ok(loaded) => loaded,
        Err(error) => {
            eprintln!("error: {error:#}");
            return ExitCode::FAILURE;
        }
    };
    // Check as the node's user, since root can read key files that this user cannot. Skip the switch if the
    // configuration came from standard input, which the re-executed process would find empty.
    let switched =
        if file.as_deref() == Some("-".as_ref()) { Ok(None) } else { run_as::exec_as_user(&config.dir_data) };
    let runtime = super::runtime();
    let mut report = runtime.block_on(preflight(&config));
    match switched {
        Ok(warning) => report.warnings.extend(warning),
        Err(error) => report.errors.push(format!("{error:#}")),
    }
    // Do not wait for the runtime's threads: one may still be blocked in a DNS lookup.
    runtime.shutdown_background();
    let file = file.map_or_else(|| "the configuration".into(), |path| path.display().to_string());
    if lists_all || values.iter().any(|value| value.source.as_ref().is_some_and(|source| *source != file)) {
        let listed = values.iter().filter(|value| lists_all || value.source.is_some());
        let line = |SourcedValue { key, value, source }: &SourcedValue| {
            format!("{:<71} # {}\n", printable(&format!("{key} = {value}")), source.as_deref().unwrap_or("default"))
        };
        let status = print(&listed.map(line).collect::<String>());
        if status != ExitCode::SUCCESS {
            return status;
        }
    }
    warnings.iter().for_each(|it| eprintln!("{}: {it}", if it.is_likely_mistake() { "error" } else { "warning" }));
    report.warnings.iter().for_each(|warning| eprintln!("warning: {file}: {warning}"));
    report.errors.iter().for_each(|error| eprintln!("error: {file}: {error}"));
    if !report.errors.is_empty() || warnings.iter().any(Warning::is_likely_mistake) {
        return ExitCode::FAILURE;
    }
    print(&format!("{file}: valid, {} warning(s)\n", warnings.len() + report.warnings.len()))
}

/// Runs `config default`, which prints a configuration file with every key, its default and its description.
pub fn print_default() -> ExitCode {
    print(&default_toml())
}

/// Prints `text`, without panicking on a closed pipe as in `matrixkv config default | head -1`.
fn print(text: &str) -> ExitCode {
    match std::io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}
