//! The Rust client: a write, a condition, a transaction and a scan. It asks the nodes of `MATRIXKV_NODES`, or else
//! that of `cargo demo`.

#![allow(clippy::disallowed_methods, reason = "a program in the real world")]

use std::time::Duration;

use matrixkv::client::{Client, Failure, Keys, Step, Txn, When};

/// Writes three keys, and prints them.
#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<(), Failure> {
    let nodes = std::env::var("MATRIXKV_NODES").unwrap_or_else(|_| "127.0.0.1:8080".into());
    // With retries, a write whose answer is lost is sent again, and still happens only once.
    let client = Client::new(nodes.split(',')).with_retries(Duration::from_secs(60));

    client.set("example/greeting", "hello").await?;
    if !client.set_if("example/owner", "me", When::Absent).await? {
        println!("there is an owner already");
    }
    client.txn(&Txn::new().then(Step::add("example/visits", 1))).await?;

    let mut rows = client.rows(Keys::prefix("example/"));
    while let Some((key, value)) = rows.row().await? {
        println!("{} = {}", key.escape_ascii(), value.escape_ascii());
    }
    Ok(())
}
