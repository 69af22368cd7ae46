//! The user whose token all clients send, in a cluster that has users.

use super::{
    Cluster,
    call::{Call, ask},
};

/// The name of that user.
pub const NAME: &str = "client";

/// Its token.
pub const TOKEN: &str = "the-token-of-all-clients";

/// The body of `POST /users` that adds this user.
pub(crate) fn put_user() -> String {
    let digits = matrixkv::client::token_hash_hex(TOKEN.as_bytes());
    serde_json::json!({ "command": "put", "name": NAME, "role": "admin", "token-sha256": digits }).to_string()
}

/// `address` with the token.
pub(crate) fn with_token(address: &str) -> String {
    format!("{TOKEN}@{address}")
}

/// The command of the Redis protocol that sends the token. Without users it is refused, and changes nothing.
pub fn greeting() -> [&'static [u8]; 2] {
    [b"AUTH", TOKEN.as_bytes()]
}

/// The status of the answer to a request without a token.
pub async fn ask_without_token(cluster: &impl Cluster, node: usize) -> Result<u16, String> {
    Ok(ask(cluster, node, cluster.http_address(node), Call::get("/get?key=x")).await?.status)
}

/// Whether every node that is up refuses requests without a token; else which one does not.
pub async fn are_strangers_refused(cluster: &impl Cluster) -> Result<(), String> {
    for node in cluster.nodes_up() {
        let status = ask_without_token(cluster, node).await?;
        if status != 401 {
            return Err(format!("node{node} answers {status} to a request without a token"));
        }
    }
    Ok(())
}
