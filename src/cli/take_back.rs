//! `matrixkv take-back`: puts the quarantined files of a stopped node back into use.

use std::{path::PathBuf, process::ExitCode};

use anyhow::Result;
use clap::Args;
use matrixkv_env::real::{ReadOnlyDisk, RealEnv};
use matrixkv_node::RestoredQuarantinedFiles;

use super::{ConfigFlags, security};

/// The options of `take-back`.
#[derive(Debug, Args)]
#[command(after_help = "Exit codes: 0 the files are taken back, 1 they are not, 2 usage.\n\n\
    The node must be stopped. The files must be whole, and no other store may have taken their place.")]
pub struct TakeBackFilesArgs {
    /// The node's configuration file [default: ./cube.toml, if it is there]
    #[arg(long, value_name = "FILE")]
    pub cfg: Option<PathBuf>,
    /// The flags that override the node's configuration file.
    #[command(flatten)]
    pub config_flags: ConfigFlags,
    /// Stopped nodes to skip when checking that the files are safe to take back. You vouch that no `ctl recover --yes`
    /// has run since the files were set aside
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub stopped: Vec<String>,
}

/// Runs `matrixkv take-back`, and prints the result or the reason why it was refused.
pub fn take_back_quarantined_files(args: TakeBackFilesArgs) -> ExitCode {
    match run(args) {
        Ok(RestoredQuarantinedFiles { store, displaced_files_pattern: displaced }) => {
            println!("the files of {store} are in use again, and those that were in the way are kept as {displaced}");
            println!("start the node now");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("matrixkv: no files are taken back: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: TakeBackFilesArgs) -> Result<RestoredQuarantinedFiles> {
    let config = args.config_flags.load(args.cfg)?.config;
    let runtime = super::runtime();
    let outcome = runtime.block_on(async {
        let env = RealEnv::connected(None, security::load_tls_config(&mut config.clone())?).into_platform();
        Ok(matrixkv_node::restore_quarantined_files(&env, &ReadOnlyDisk::default(), &config, &args.stopped).await?)
    });
    // Do not wait for the runtime's threads: one may still be blocked in a DNS lookup.
    runtime.shutdown_background();
    outcome
}
