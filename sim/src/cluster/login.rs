//! The user that all clients authenticate as when the cluster has users.

use super::{
    Cluster,
    call::{Call, ask},
};

/// The user's name.
pub const NAME: &str = "client";

/// The user's token.
pub const TOKEN: &str = "the-token-of-all-clients";

/// Returns the body of the `POST /users` request that creates this user.
pub(crate) fn put_user() -> String {
    let digits = matrixkv::client::token_hash_hex(TOKEN.as_bytes());
    serde_json::json!({ "command": "put", "name": NAME, "role": "admin", "token-sha256": digits }).to_string()
}

/// Prefixes `address` with the token.
pub(crate) fn with_token(address: &str) -> String {
    format!("{TOKEN}@{address}")
}

/// Returns the Redis `AUTH` command with the token. A cluster without users rejects it, which is harmless.
pub fn greeting() -> [&'static [u8]; 2] {
    [b"AUTH", TOKEN.as_bytes()]
}

/// Sends `node` a request without a token, and returns the HTTP status.
pub async fn send_without_token(cluster: &impl Cluster, node: usize) -> Result<u16, String> {
    Ok(ask(cluster, node, cluster.http_address(node), Call::get("/get?key=x")).await?.status)
}

/// Checks that every running node rejects requests without a token. The error names the first node that does not.
pub async fn are_strangers_refused(cluster: &impl Cluster) -> Result<(), String> {
    for node in cluster.nodes_up() {
        let status = send_without_token(cluster, node).await?;
        if status != 401 {
            return Err(format!("node{node} answers {status} to a request without a token"));
        }
    }
    Ok(())
}
