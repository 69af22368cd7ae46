//! `matrixkv`: see `matrixkv --help`.

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use matrixkv::cli::{
    Cli, Command, ConfigCommand, cert, config, ctl, demo, inspect,
    log::{Format, Log},
    serve, take_back,
};

// The engine leaves redb by unwinding when a read meets a cold page. The libraries have no such check, since a program
// that only uses the client must compile with any strategy.
#[cfg(not(panic = "unwind"))]
compile_error!(
    "MatrixKV needs `panic = \"unwind\"`: a node would abort at its first read of a page that is not cached"
);

/// glibc's allocator took a seventh of a node's CPU under load.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// With huge pages a node took a quarter more memory, and was no faster. In `main` it would be too late to refuse them:
/// the allocator touches its first pages in a constructor, whose priority is 101 at the earliest.
#[used]
#[allow(unsafe_code, reason = "only the loader can call a function before the allocator starts")]
// SAFETY: the section of ELF holds such pointers. The function makes one system call, and needs nothing of the runtime.
#[cfg_attr(not(target_vendor = "apple"), unsafe(link_section = ".init_array.00100"))]
static BEFORE_ALLOCATOR: extern "C" fn() = refuse_huge_pages;

extern "C" fn refuse_huge_pages() {
    // If a sandbox forbids the call, the process only takes more memory.
    let _ = matrixkv::env::real::os::refuse_huge_pages();
}

fn main() -> ExitCode {
    matrixkv::env::real::exit_on_signal_as_init();
    let cli = Cli::parse();
    if matches!(cli.command, Some(Command::Inspect(_) | Command::Config { .. } | Command::Completions { .. })) {
        // `matrixkv inspect ... | head` ends quietly, as other tools do. Sockets report their errors as before.
        sigpipe::reset();
    }
    if matches!(cli.command, Some(Command::Ctl(_) | Command::Demo(_))) {
        matrixkv::env::real::keep_status_of_children();
    }
    if let Err(error) = matrixkv::planted::plant_from_environment() {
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
        Format::Text => subscriber.with_ansi(ansi).init(),
        Format::Json => subscriber.json().flatten_event(true).with_current_span(false).with_span_list(false).init(),
    }
    let status = match cli.command {
        None => serve::serve(cli.node, &log),
        Some(Command::Demo(args)) => demo::demo(args),
        Some(Command::Ctl(mut args)) => {
            matrixkv::cli::aim_at_own_node(&mut args);
            ctl::ctl(args)
        }
        Some(Command::Secret { file }) => cert::secret(&file),
        Some(Command::Cert(args)) => cert::cert(args),
        Some(Command::Inspect(args)) => inspect::inspect(&args),
        Some(Command::TakeBack(args)) => take_back::take_back(args),
        Some(Command::Completions { shell }) => {
            clap_complete::generate(shell, &mut Cli::command(), "matrixkv", &mut std::io::stdout());
            ExitCode::SUCCESS
        }
        Some(Command::Config { command: ConfigCommand::Check { file, keys, all } }) => config::check(file, &keys, all),
        Some(Command::Config { command: ConfigCommand::Default }) => config::default(),
    };
    log.flush();
    status
}
