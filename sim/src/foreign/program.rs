//! An external program that talks to a store on behalf of one client. It reads one line of JSON per request, and writes
//! one line per response.

use std::process::Stdio;

use serde::Deserialize;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout},
};

use super::ForeignStore;

/// Maximum size of a response.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// A running program.
pub struct Program {
    /// The process, which is killed on drop.
    _child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

/// The program's response to one request.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Answer {
    /// True if the operation took effect. False, without an error, means that it did not.
    #[serde(default)]
    pub done: bool,
    /// The value that was read; missing if there is no such key.
    pub value: Option<String>,
    /// An error that leaves the outcome of the operation unknown.
    pub error: Option<String>,
}

impl Program {
    /// Starts the program, which inherits this process's standard error.
    pub fn start(store: &ForeignStore, command: &str) -> Result<Self, String> {
        let child = store.shell(command).process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| format!("cannot start {command}: {error}"))?;
        let input = child.stdin.take().expect("it is piped");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        Ok(Program { _child: child, input, output })
    }

    /// Sends `request`, and returns the response line.
    pub async fn ask(&mut self, request: &serde_json::Value) -> std::io::Result<String> {
        self.input.write_all(format!("{request}\n").as_bytes()).await?;
        let mut line = String::new();
        (&mut self.output).take(RESPONSE_BYTES_MAX).read_line(&mut line).await?;
        if line.is_empty() { Err(std::io::Error::other("the program has ended")) } else { Ok(line) }
    }
}
