//! Writes machine-readable result files.

use std::path::PathBuf;

use clap::Args;
use matrixkv_sim::run::{RunResult, json_lines, junit};

#[derive(Args)]
pub struct Output {
    /// Write the result here as JSON, one object for each run, one per line
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Write the result here as JUnit XML, for CI
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
}

impl Output {
    /// Writes the files that were requested.
    pub fn write(&self, results: &[RunResult]) -> Result<(), String> {
        for (path, text) in [(&self.json, json_lines as fn(&_) -> _), (&self.junit, junit)] {
            let Some(path) = path else { continue };
            std::fs::write(path, text(results)).map_err(|error| format!("{}: {error}", path.display()))?;
        }
        Ok(())
    }
}
