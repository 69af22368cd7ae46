//! The promises of all ports, as a table: each row is a situation, and each column a protocol. A row sets its situation
//! up, and then checks its cell in each column. Where a cell differs from the others, a comment says why.

mod client;
mod clients;
mod nodes;

use std::thread;

use serde_json::json;

use self::client::{COLUMNS, Column};
use crate::{
    keyspaces::{call, etcd_address},
    support::{Answer, Folder, Line, Node, Plan, next_host, within},
};

/// A situation, and the check of its promise.
type Row = (&'static str, fn(&Folder));

const TABLE: [Row; 11] = [
    ("few descriptors, and idle clients on all ports", clients::few_descriptors),
    ("a request that never ends", clients::stalled_requests),
    ("a refusal before the body is read", clients::early_refusal),
    ("a half-closed connection or stream", clients::half_closed),
    ("a client at 300 ms", clients::distant_client),
    ("SIGTERM", nodes::shutdown),
    ("an exit on an error", nodes::exit_on_error),
    ("the node is cut off", nodes::cut_off),
    ("a full disk", nodes::full_disk),
    ("many large answers, and readers that stall", nodes::large_answers),
    ("a user is removed", nodes::removed_user),
];

/// The rows mostly wait, so they run at once. `PORT_ROW=SIGTERM` runs only those with this text.
#[test]
#[ignore = "long: run by `.ci/run`"]
fn each_port_keeps_each_promise() {
    let wanted = std::env::var("PORT_ROW").unwrap_or_default();
    let start = |(situation, check): Row| {
        let row = thread::Builder::new().name(situation.into());
        (situation, row.spawn(move || check(&Folder::new())).unwrap())
    };
    let rows = Vec::from_iter(TABLE.into_iter().filter(|(situation, _)| situation.contains(&wanted)).map(start));
    assert!(!rows.is_empty(), "no row has {wanted:?}");
    let failed = Vec::from_iter(rows.into_iter().filter_map(|(situation, row)| row.join().err().map(|_| situation)));
    assert!(failed.is_empty(), "these rows fail: {failed:?}");
}

/// Checks the cells of a row at once. A panic names its row and its column.
fn each_column(cell: impl Fn(Column) + Sync) {
    let row = thread::current().name().unwrap().to_owned();
    thread::scope(|scope| {
        for column in COLUMNS {
            let cell = &cell;
            thread::Builder::new()
                .name(format!("{row}: {column:?}"))
                .spawn_scoped(scope, move || cell(column))
                .unwrap();
        }
    });
}

/// `plan` with all ports. `more` has further sections.
fn with_ports(plan: Plan, more: &str) -> Plan {
    let [redis, etcd] = [Column::Redis, Column::Grpc].map(|column| column.address(&plan.host));
    Plan { config: format!("{}\n[redis]\naddr = {redis:?}\n[etcd]\naddr = {etcd:?}\n{more}", plan.config), ..plan }
}

/// A single node with all ports and these `limits`.
fn single(folder: &Folder, limits: &str) -> Plan {
    with_ports(Plan::member(&folder.0, &next_host(), "", ""), &format!("[limits]\n{limits}"))
}

/// Starts a node, and waits until all its ports serve.
fn start(plan: Plan) -> Node {
    let mut node = plan.start();
    node.wait_until_ready();
    within("it serves etcd's API", || call(&etcd_address(&node), "kv/put", json!({ "key": "AA==" })).is_ok());
    node
}

/// The answer to a probe on a new connection. Redis has no probes.
fn probe(column: Column, host: &str, path: &str) -> Answer {
    let mut line = Line::open(&column.address(host));
    line.send(format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes());
    line.answer()
}
