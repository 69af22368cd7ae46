//! The monitoring port requires no token, so it must reveal no keys and no users.

use super::changes::Users;
use crate::{
    cluster::{TIMEOUT, call::Call, login::NAME},
    knobs::monitor_address,
};

/// The port's three endpoints, and some API endpoints that it must not serve, with their expected statuses.
const ROUTES: [(&str, u16); 6] = [
    ("/health", 200),
    ("/ready?verbose", 200),
    ("/metrics", 200),
    ("/status", 404),
    ("/get?key=x", 404),
    ("/users", 404),
];

impl Users {
    /// Checks the monitoring port of `node`, in a fault-free cluster.
    pub(super) async fn audit_monitoring(&self, node: usize) {
        let address = monitor_address(&self.world.http_address(node));
        for (path, status) in ROUTES {
            let called = Call::get(path).at(&self.world, address.clone(), TIMEOUT).await;
            let text = called.text();
            if called.status() != Some(status) || text.contains("keyspace=") || text.contains(&format!("\"{NAME}\"")) {
                self.violation(format!("the port for monitoring of node{node} answers GET {path} with {called}"));
            }
        }
    }
}
