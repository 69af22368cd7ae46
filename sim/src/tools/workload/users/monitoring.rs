//! The port for monitoring takes no token, so it must show no key and no user.

use super::changes::Users;
use crate::{
    cluster::{PATIENCE, call::Call, login::NAME},
    knobs::monitor_address,
};

/// Its three routes, and some of the API that it must lack.
const ROUTES: [(&str, u16); 6] = [
    ("/health", 200),
    ("/ready?verbose", 200),
    ("/metrics", 200),
    ("/status", 404),
    ("/get?key=x", 404),
    ("/users", 404),
];

impl Users {
    /// Asks the port of `node`, in a calm cluster.
    pub(super) async fn audit_monitoring(&self, node: usize) {
        let address = monitor_address(&self.world.http_address(node));
        for (path, status) in ROUTES {
            let called = Call::get(path).at(&self.world, address.clone(), PATIENCE).await;
            let text = called.text();
            if called.status() != Some(status) || text.contains("keyspace=") || text.contains(&format!("\"{NAME}\"")) {
                self.violation(format!("the port for monitoring of node{node} answers GET {path} with {called}"));
            }
        }
    }
}
