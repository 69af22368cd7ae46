//! `ctl top`: shows the sources of the cluster's load. The output refreshes until Ctrl-C on a terminal, and is printed
//! once otherwise.

use std::{
    io::{IsTerminal, stdout},
    time::Duration,
};

use indicatif::BinaryBytes;
use matrixkv_base::text::printable;
use matrixkv_client::api::top::{Busy, SlowRequest, Top};
use matrixkv_env::Platform;

use super::{CommandStatus, print_response, send_request, show::table_with_header};
use crate::out;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The ANSI sequence that moves the cursor to the top and clears the screen.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";
/// The maximum number of slow requests in the text output.
const SLOW_REQUESTS_SHOWN_MAX: usize = 5;

pub(super) async fn top(env: &Platform, nodes: &[String], once: bool) -> CommandStatus {
    let refreshes = !once && !out::is_json_output() && stdout().is_terminal();
    loop {
        let response = send_request(env, nodes, "GET", "/top", &[]).await;
        let exit_status = print_response(response, |top| {
            if refreshes {
                out::print_bytes(CLEAR_SCREEN);
            }
            render(&top).into()
        });
        if !refreshes || exit_status != CommandStatus::Done {
            return exit_status;
        }
        env.sleep(REFRESH_INTERVAL).await;
    }
}

fn render(top: &Top) -> String {
    let lists = [("user", &top.users), ("address", &top.addresses), ("key", &top.keys)];
    let mut parts: Vec<_> =
        lists.iter().filter(|(_, all)| !all.is_empty()).map(|(title, all)| render_busiest_table(title, all)).collect();
    if parts.is_empty() {
        parts.push("no client has sent a request in the last 10 seconds".into());
    }
    if !top.slow_requests.is_empty() {
        parts.push(render_slow_request_table(&top.slow_requests));
    }
    if !top.missing_nodes.is_empty() {
        parts.push(format!("the requests to {} are not counted", printable(&top.missing_nodes.join(", "))));
    }
    parts.join("\n")
}

fn render_busiest_table(title: &str, all: &[Busy]) -> String {
    let mut table = table_with_header(&[title, "requests/s", "bytes/s"]);
    for Busy { name, requests_per_second, bytes_per_second } in all {
        let bytes = BinaryBytes(*bytes_per_second as u64);
        table.add_row([printable(name).to_string(), format!("{requests_per_second:.1}"), bytes.to_string()]);
    }
    table.to_string()
}

fn render_slow_request_table(all: &[SlowRequest]) -> String {
    let mut table = table_with_header(&["slow request", "from", "node", "took", "where the time went"]);
    for SlowRequest { node, took_ms, kind, outcome, user, address, key, spent, .. } in
        all.iter().take(SLOW_REQUESTS_SHOWN_MAX)
    {
        let request = format!("{kind} {key}");
        let from = format!("{user} {address}");
        let cells = [&request, from.trim(), node, &format!("{took_ms} ms, {outcome}"), spent];
        table.add_row(cells.map(|cell| printable(cell).to_string()));
    }
    table.to_string()
}
