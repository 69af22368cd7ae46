//! The `matrixkv` binary: sets up logging and dispatches to a command. See `matrixkv --help`.

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use matrixkv::cli::{
    Cli, Command, ConfigCommand, cert, config, demo, inspect,
    log::{Log, LogFormat},
    serve, take_back,
};
use matrixkv_ctl as ctl;

// The storage engine aborts a redb read that needs an uncached page by unwinding, so panics must unwind. Only the
// binary enforces this, not the libraries, because a program that only uses the client must compile with any panic
// strategy.
#[cfg(not(panic = "unwind"))]
compile_error!(
    "MatrixKV needs `panic = \"unwind\"`: a node would abort at its first read of a page that is not cached"
);

/// mimalloc replaces glibc's allocator, which took a seventh of a node's CPU time under load.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// An ELF constructor that disables transparent huge pages, with which a node used a quarter more memory and was no
/// faster. `main` would be too late: the allocator touches its first pages in its own constructor, whose priority is
/// 101 at the earliest.
#[used]
#[allow(unsafe_code, reason = "only the loader can call a function before the allocator starts")]
// SAFETY: `.init_array` holds pointers to `extern "C"` functions that the loader calls at startup. This one makes a
// single system call, and does not depend on the Rust runtime.
#[cfg_attr(not(target_vendor = "apple"), unsafe(link_section = ".init_array.00100"))]
static DISABLE_HUGE_PAGES_CONSTRUCTOR: extern "C" fn() = disable_huge_pages;

extern "C" fn disable_huge_pages() {
    // Ignore errors: if a sandbox forbids the call, the process merely uses more memory.
    let _ = matrixkv::env::real::os::refuse_huge_pages();
}

fn main() -> ExitCode {
    matrixkv::env::real::exit_on_signal_as_init();
    let cli = Cli::parse();
    if matches!(cli.command, Some(Command::Inspect(_) | Command::Config { .. } | Command::Completions { .. })) {
        // Restore the default SIGPIPE action, so that `matrixkv inspect ... | head` exits silently like other tools.
        // Writes to sockets still return errors.
        sigpipe::reset();
    }
    if matches!(cli.command, Some(Command::Ctl(_) | Command::Demo(_))) {
        matrixkv::env::real::keep_child_exit_status();
    }
    if let Err(error) = matrixkv_base::planted::plant_from_environment() {
        eprintln!("matrixkv: {error}");
        return ExitCode::from(2);
    }
    let filter = tracing_subscriber::EnvFilter::try_from_env("MATRIXKV_LOG")
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("info"));
    let ansi = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let log = Log::new(std::io::stderr(), cli.node.log_format);
    let lines = log.clone();
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(move || lines.clone());
    match cli.node.log_format {
        LogFormat::Text => subscriber.with_ansi(ansi).init(),
        LogFormat::Json => subscriber.json().flatten_event(true).with_current_span(false).with_span_list(false).init(),
    }
    let status = match cli.command {
        None => serve::serve(cli.node, &log),
        Some(Command::Demo(args)) => demo::demo(args),
        Some(Command::Ctl(mut args)) => {
            matrixkv::cli::default_to_local_node(&mut args);
            ctl::ctl(args)
        }
        Some(Command::Secret { file }) => cert::run_secret_command(&file),
        Some(Command::Cert(args)) => cert::run_cert_command(args),
        Some(Command::Inspect(args)) => inspect::inspect(&args),
        Some(Command::TakeBack(args)) => take_back::take_back_quarantined_files(args),
        Some(Command::Completions { shell }) => {
            clap_complete::generate(shell, &mut Cli::command(), "matrixkv", &mut std::io::stdout());
            ExitCode::SUCCESS
        }
        Some(Command::Config { command: ConfigCommand::Check { file, keys, all } }) => {
            config::check_config(file, &keys, all)
        }
        Some(Command::Config { command: ConfigCommand::Default }) => config::print_default(),
    };
    log.flush();
    status
}
