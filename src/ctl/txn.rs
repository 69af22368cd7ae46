//! `ctl txn`: runs the transaction from a JSON file, and prints the result of each step.

use std::{
    io::{IsTerminal, stdin},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use clap::Args;
use matrixkv_base::text;
use matrixkv_client::{
    Client, StepResult, TxnResult,
    api::txn::{Step, StepKind, Transaction},
    parse_txn_result,
};
use matrixkv_env::Platform;

use super::{CommandStatus, operate::report_error, require_ok, show, usage_error};
use crate::out;

/// The maximum size of the transaction file. By default, a node accepts only an eighth of this.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The options of `txn`.
#[derive(Debug, Args)]
pub struct TxnArgs {
    /// The JSON of `POST /txn`, with the lists `if`, `then` and `else`; without it, or for -, standard input
    file: Option<PathBuf>,
    /// A random name that makes a retry safe: for ten minutes, the same transaction with this name is not applied again
    #[arg(long, value_name = "NAME", value_parser = parse_idempotency_key)]
    idempotency_key: Option<String>,
}

fn parse_idempotency_key(name: &str) -> Result<String> {
    let is_valid = (1..=255).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
    ensure!(is_valid, "expected 1 to 255 ASCII letters, digits or punctuation marks");
    Ok(name.to_owned())
}

pub(super) async fn txn(client: &Client<Platform>, TxnArgs { file, idempotency_key }: TxnArgs) -> CommandStatus {
    if file.is_none() && stdin().is_terminal() {
        return usage_error("give a FILE, or a pipe or a file as standard input");
    }
    let transaction = match read_transaction_file(file.as_deref().unwrap_or(Path::new("-"))) {
        Ok(transaction) => transaction,
        Err(error) => return report_error(&error),
    };
    let header = idempotency_key.as_deref().map(|name| ("idempotency-key", name));
    let body = match require_ok(client.request("POST", "/txn", header, show::json(&transaction).as_bytes()).await) {
        Ok(response) => response.body,
        Err(exit_status) => return exit_status,
    };
    let Some(result) = parse_txn_result(&body) else {
        eprintln!("matrixkv: this build cannot read the answer, so the transaction may have happened");
        return CommandStatus::OutcomeUnknown;
    };
    if out::is_json_output() {
        out::print(String::from_utf8_lossy(&body));
    } else {
        render_result(&transaction, &result).iter().for_each(out::print);
    }
    if result.is_then { CommandStatus::Done } else { CommandStatus::Failed }
}

fn read_transaction_file(file: &Path) -> Result<Transaction> {
    let name = if file == Path::new("-") { "standard input".into() } else { file.display().to_string() };
    let json = text::read_limited(file, FILE_BYTES_MAX).with_context(|| name.clone())?;
    Transaction::parse(json.as_bytes()).with_context(|| format!("{name} is not a transaction"))
}

fn render_result(transaction: &Transaction, TxnResult { is_then, results, .. }: &TxnResult) -> Vec<String> {
    let (head, steps) = match is_then {
        true => ("the transaction is done", &transaction.then),
        false if transaction.otherwise.is_empty() => ("a condition does not hold", &transaction.otherwise),
        false => ("a condition does not hold, so the steps of `else` are done", &transaction.otherwise),
    };
    let Some(results) = results else {
        return vec![format!(
            "{head}; that was the answer to an earlier request with this idempotency key, whose results are not kept"
        )];
    };
    let steps = steps.iter().zip(results).map(|(step, result)| render_step(step, result));
    [head.to_owned()].into_iter().chain(steps).collect()
}

fn render_step(step: &Step, StepResult { found, version, value, lifetime, number, .. }: &StepResult) -> String {
    let exact = step.key_base64.as_ref().and_then(|base64| BASE64_STANDARD.decode(base64).ok());
    let key = exact.unwrap_or_else(|| step.key.clone().unwrap_or_default().into());
    let missing = match step.op {
        StepKind::Get | StepKind::Delete | StepKind::Expire => Some("missing"),
        StepKind::Copy => Some("the source is missing"),
        StepKind::Set | StepKind::Add | StepKind::Append => None,
    };
    let parts = [
        missing.filter(|_| !found).map(String::from),
        (step.op == StepKind::Delete && *found).then(|| "deleted".into()),
        version.map(|version| format!("version {version}")),
        lifetime.map(|lifetime| format!("ttl {}ms", lifetime.as_millis())),
        number.map(|number| format!("{} {number}", if step.op == StepKind::Add { "value" } else { "length" })),
        value.as_ref().map(|value| format!("value {}", out::escape(value))),
    ];
    format!("{} {}: {}", step.op, out::escape(&key), parts.into_iter().flatten().collect::<Vec<_>>().join(", "))
}
