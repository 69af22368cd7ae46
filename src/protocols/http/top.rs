//! `GET /top`: the busiest users, client addresses and keys, and the latest slow requests, across all nodes.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use axum_core::response::Response;
use bytes::Bytes;
use http::StatusCode;
use matrixkv_base::{
    text::printable,
    types::StoreId,
    wire::{self, SlowAttempts},
};
use matrixkv_client::api::top::{Busy, SlowRequest, Top};
use matrixkv_node::gateway::AdminGateway;

use super::responses::json;

/// How many users, addresses or keys are shown for each of the two rankings: by request rate and by byte rate.
const TOP_ENTRIES_MAX: usize = 10;
/// Maximum number of slow requests shown.
const SLOW_REQUESTS_MAX: usize = 20;
/// Minimum time window for computing a rate.
const RATE_WINDOW_MIN: Duration = Duration::from_secs(1);

pub(super) async fn get_usage_report(gateway: AdminGateway) -> Response {
    json(StatusCode::OK, &collect_usage_report(&gateway).await)
}

/// Fetches the usage statistics of all nodes and merges them into one report.
pub(super) async fn collect_usage_report(gateway: &AdminGateway) -> Top {
    let tops = gateway.health_checker().collect_top_load_reports().await;
    let names: BTreeMap<_, _> = tops.iter().map(|(info, _)| (info.id, info.name.clone())).collect();
    let mut all = Top::default();
    let mut rates = <[BTreeMap<Bytes, (f64, f64)>; 3]>::default();
    for (info, top) in tops {
        let Some(wire::TopUsageReport {
            measurement_period: window,
            busiest_users_addresses_keys: busiest,
            slow_requests: slow,
        }) = top
        else {
            all.missing_nodes.push(info.name);
            continue;
        };
        let seconds = window.max(RATE_WINDOW_MIN).as_secs_f64();
        for (rates, busiest) in rates.iter_mut().zip(busiest) {
            for wire::TopEntry { name, request_count: requests, transferred_bytes: bytes } in busiest {
                let rate = rates.entry(name).or_default();
                *rate = (rate.0 + requests as f64 / seconds, rate.1 + bytes as f64 / seconds);
            }
        }
        all.slow_requests.extend(slow.into_iter().map(|slow| to_api_slow_request(&info.name, slow, &names)));
    }
    all.slow_requests.sort_by_key(|slow| Reverse(slow.began_ms));
    all.slow_requests.truncate(SLOW_REQUESTS_MAX);
    [all.users, all.addresses, all.keys] = rates.map(busiest_entries);
    all
}

/// Returns the entries that are among the top [`TOP_ENTRIES_MAX`] by request rate or by byte rate, sorted by request
/// rate. Each value of `rates` is requests and bytes per second.
fn busiest_entries(rates: BTreeMap<Bytes, (f64, f64)>) -> Vec<Busy> {
    let mut all = Vec::from_iter(rates);
    all.sort_by(|(_, a), (_, b)| b.1.total_cmp(&a.1));
    let mut by_bytes = Vec::from_iter(all.into_iter().enumerate());
    by_bytes.sort_by(|(_, (_, a)), (_, (_, b))| b.0.total_cmp(&a.0));
    let selected = by_bytes
        .into_iter()
        .enumerate()
        .filter(|(rate_rank, (bytes_rank, _))| *rate_rank.min(bytes_rank) < TOP_ENTRIES_MAX);
    let busy = |(_, (_, (name, (requests, bytes)))): (_, (_, (Bytes, (f64, f64))))| Busy {
        name: printable_name(&name),
        requests_per_second: (requests * 10.0).round() / 10.0,
        bytes_per_second: bytes.round(),
    };
    selected.map(busy).collect()
}

fn printable_name(name: &[u8]) -> String {
    let part = |chunk: std::str::Utf8Chunk| format!("{}{}", printable(chunk.valid()), chunk.invalid().escape_ascii());
    name.utf8_chunks().map(part).collect()
}

fn to_api_slow_request(node: &str, slow: wire::SlowRequest, names: &BTreeMap<StoreId, String>) -> SlowRequest {
    let wire::SlowRequest { started_at, took, kind, outcome, user, address, key, attempt_breakdown: attempts, .. } =
        slow;
    let began_ms = started_at.as_millis() as u64;
    let took_ms = took.as_millis() as u64;
    let spent = attempts.map_or_else(
        || "in several steps, or waiting for other keys".into(),
        |attempts| describe_latency_breakdown(attempts, names),
    );
    SlowRequest { node: node.into(), began_ms, took_ms, kind, outcome, user, address, key: printable_name(&key), spent }
}

/// Describes in words where a slow request spent its time.
fn describe_latency_breakdown(attempts: SlowAttempts, names: &BTreeMap<StoreId, String>) -> String {
    let SlowAttempts {
        queue_time: queued,
        earlier_attempts: (count, before),
        retry_reason,
        last_attempt: (store, waited),
    } = attempts;
    let store = names.get(&store).map_or("a store", String::as_str);
    let parts = [
        (before, format!("in {count} earlier tries ({retry_reason})")),
        (queued, "behind other costly requests".into()),
        (waited, format!("waiting for {store}")),
    ];
    let parts = parts.iter().filter(|(time, _)| time.as_millis() > 0);
    parts.map(|(time, what)| format!("{} ms {what}", time.as_millis())).collect::<Vec<_>>().join(", ")
}
