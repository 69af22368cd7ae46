//! A program that speaks with a store for one client: a line of JSON for each request, and one for its answer.

use std::process::Stdio;

use serde::Deserialize;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout},
};

use super::ForeignStore;

/// Bytes of the longest answer.
const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// A running program.
pub struct Program {
    /// It is killed when this is dropped.
    _child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

/// An answer.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Answer {
    /// Whether the operation was done; if not, it did not happen.
    #[serde(default)]
    pub done: bool,
    /// The value that was read; missing if there is no such key.
    pub value: Option<String>,
    /// An error, after which the operation may have happened.
    pub error: Option<String>,
}

impl Program {
    /// Starts one. Its errors go where those of this program go.
    pub fn start(store: &ForeignStore, command: &str) -> Result<Self, String> {
        let child = store.shell(command).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| format!("cannot start {command}: {error}"))?;
        let input = child.stdin.take().expect("it is piped");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Ok(Program { _child: child, input, output })
    }

    /// The line that answers `request`.
    pub async fn ask(&mut self, request: &serde_json::Value) -> std::io::Result<String> {
        self.input.write_all(format!("{request}\n").as_bytes()).await?;
        let mut line = String::new();
        (&mut self.output).take(ANSWER_BYTES_MAX).read_line(&mut line).await?;
        if line.is_empty() { Err(std::io::Error::other("the program has ended")) } else { Ok(line) }
    }
}
