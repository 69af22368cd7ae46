//! `matrixkv`: see `matrixkv --help`.

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use matrixkv::cli::{
    Cli, Command, ConfigCommand, cert, config, ctl, demo, inspect,
    log::{Format, Log},
    serve, take_back,
};

/// glibc's allocator took a seventh of a node's CPU under load.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    matrixkv::env::real::exit_on_signal_as_init();
    let cli = Cli::parse();
    if matches!(cli.command, Some(Command::Inspect(_) | Command::Config { .. } | Command::Completions { .. })) {
        // `matrixkv inspect ... | head` ends quietly, as other tools do. Sockets report their errors as before.
        sigpipe::reset();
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
