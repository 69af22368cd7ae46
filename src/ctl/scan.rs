//! `ctl scan`: reads a range of keys page by page, and prints rows that `ctl load` reads back exactly.

use std::{
    io::{self, IsTerminal, stdout},
    pin::pin,
    time::Duration,
};

use anyhow::{Result, anyhow};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use clap::Args;
use matrixkv_backup::{END_OF_ESCAPES, KEY_BYTES_MAX, PairReader, TtlLines};
use matrixkv_base::{text::BYTE_ORDER_MARK, types::KeyRange};
use matrixkv_client::{
    Client, Page,
    api::{
        export::snapshot_parameter,
        keys::{Scanned, WANT_TTLS_HEADER},
    },
    parse_page,
    row_format::FILE_HEADER_LINE,
};
use matrixkv_env::Platform;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::{Deserialize, de::IgnoredAny};

use super::{CommandStatus, decode, operate::report_error, require_ok, rows::is_ambiguous_row, usage_error};
use crate::out;

/// The maximum number of rows that a node returns for one request.
pub(super) const PAGE_ROWS_MAX: u64 = 10_000;

/// The row limit for a terminal or for JSON output, unless `--limit` or `--all` is given.
const DEFAULT_ROW_LIMIT: u64 = 100;

/// The interval of keep-alive reads of the consistent snapshot while the output is blocked. Stores release a snapshot
/// after ten seconds without a read.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(2500);

/// The options of `scan`.
#[derive(Debug, Default, Args)]
pub struct ScanArgs {
    /// The first key of the range; if it is empty, the range begins at the lowest key
    #[arg(default_value = "")]
    pub(super) start: String,
    /// The end of the range, which is excluded; no end if it is empty
    #[arg(default_value = "")]
    pub(super) end: String,
    /// Only keys that begin with PREFIX. If --prefix has no value, START is the prefix
    #[arg(long, conflicts_with = "end")]
    pub(super) prefix: Option<Option<String>>,
    /// Maximum number of keys [default: 100 for a terminal and for a page of JSON, otherwise all]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=PAGE_ROWS_MAX))]
    pub(super) limit: Option<u64>,
    /// All keys, without a limit
    #[arg(long, conflicts_with = "limit")]
    pub(super) all: bool,
    /// Read the same range from its last key backwards
    #[arg(long, conflicts_with = "count_only")]
    pub(super) reverse: bool,
    /// Whether to read at a single point in time. By default, rows are read that way and a count is not. With false, no
    /// snapshot is needed, but the rows may show part of a transaction. With true, a page of JSON also names the
    /// snapshot for the next pages
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(super) consistent: Option<bool>,
    /// Print only the keys, one per line; backslashes, control characters and a leading # are escaped
    #[arg(long)]
    pub(super) keys_only: bool,
    /// Print only how many keys the range contains
    #[arg(long, conflicts_with_all = ["limit", "keys_only"])]
    pub(super) count_only: bool,
}

/// A cursor that reads a key range page by page.
#[derive(Clone)]
pub(super) struct ScanPager {
    /// The start of the next page, or its end in a reverse scan. `None` after the last page.
    next_page_key: Option<Bytes>,
    end: Bytes,
    /// The start of the range in a reverse scan, and `None` in a forward scan.
    reverse_scan_lower_bound: Option<Bytes>,
    /// The value of the `consistent` query parameter for the first page. `None` means that a consistent snapshot is
    /// requested only if the scan needs more than one page.
    wants_consistent_scan: Option<bool>,
    is_keys_only: bool,
    wants_ttls: bool,
    /// The ID of the consistent snapshot from which the remaining pages are read.
    snapshot_id: Option<String>,
}

impl ScanPager {
    fn new(next_page_key: Option<Bytes>, end: Bytes) -> ScanPager {
        ScanPager {
            next_page_key,
            end,
            reverse_scan_lower_bound: None,
            wants_consistent_scan: Some(false),
            is_keys_only: false,
            wants_ttls: false,
            snapshot_id: None,
        }
    }

    /// Creates a cursor over the keys that have `prefix`, starting at `start`.
    pub fn for_prefix(prefix: &str, start: &str) -> ScanPager {
        let start = start.max(prefix);
        let next = start.starts_with(prefix).then(|| Bytes::from(start.to_owned()));
        ScanPager::new(next, KeyRange::of_prefix(prefix.as_bytes()).end.into())
    }

    /// Creates a cursor over the keys in `[start, end)`. An empty `end` means unbounded.
    pub fn for_key_range(start: &str, end: &str) -> ScanPager {
        ScanPager::new(Some(start.to_owned().into()), end.to_owned().into())
    }

    /// Switches to reverse order. Must be called before the first page is read.
    fn reverse(&mut self) {
        self.reverse_scan_lower_bound = self.next_page_key.take();
        self.next_page_key = self.reverse_scan_lower_bound.is_some().then(|| self.end.clone());
    }

    /// Returns whether all pages have been read.
    pub fn is_done(&self) -> bool {
        self.next_page_key.is_none()
    }

    /// Returns the request path for the next page, with the additional query `parameters`.
    fn path(&self, parameters: &str) -> String {
        let next = self.next_page_key.clone().unwrap_or_default();
        let range = match &self.reverse_scan_lower_bound {
            Some(start) => {
                format!(
                    "reverse=true&{}&{}",
                    range_bound_parameter("start", start),
                    range_bound_parameter("end", &next)
                )
            }
            None => format!("{}&{}", range_bound_parameter("start", &next), range_bound_parameter("end", &self.end)),
        };
        let consistency = match (&self.snapshot_id, self.wants_consistent_scan) {
            (Some(snapshot_id), _) => format!("&{}", snapshot_parameter(snapshot_id)),
            (None, Some(consistent)) => format!("&consistent={consistent}"),
            (None, None) => String::new(),
        };
        format!("/scan?{range}&{parameters}{consistency}")
    }

    /// Requests the next page with the additional query `parameters`, and returns the response body. Prints any error.
    async fn request_page(&mut self, client: &Client<Platform>, parameters: &str) -> Result<Bytes, CommandStatus> {
        let path = self.path(parameters);
        self.next_page_key = None;
        let response = client.request("GET", &path, self.wants_ttls.then_some(WANT_TTLS_HEADER), &[]).await;
        let is_consistent = self.wants_consistent_scan == Some(true);
        let lacks_snapshot = response.as_ref().is_ok_and(|response| match response.status {
            503 => is_consistent,
            400 => self.snapshot_id.is_some(),
            _ => false,
        });
        let response = require_ok(response);
        if lacks_snapshot {
            eprintln!("matrixkv: --consistent=false needs no snapshot, and may show a part of a transaction");
        }
        let body = response?.body;
        if is_consistent && self.snapshot_id.is_none() {
            self.snapshot_id = decode::<Scanned<IgnoredAny>>(&body).map_err(|error| report_error(&error))?.cut;
        }
        Ok(body)
    }

    /// Reads the next page of up to `limit` rows. Returns the parsed page and the raw response body, and prints any
    /// error.
    pub async fn read_next_page(
        &mut self,
        client: &Client<Platform>,
        limit: u64,
    ) -> Result<(Page, Bytes), CommandStatus> {
        let keys_only = if self.is_keys_only { "&keys-only=true" } else { "" };
        let body = self.request_page(client, &format!("limit={limit}{keys_only}")).await?;
        let page = parse_page_or_report(&body)?;
        self.next_page_key.clone_from(&page.next);
        Ok((page, body))
    }

    /// Reads the next page of an output of up to `rows_max` rows. The first attempt uses no consistent snapshot,
    /// because a store keeps only a few of them and a single page is consistent anyway. If the output needs more than
    /// one page, the scan restarts in a snapshot.
    async fn read_next_output_page(
        &mut self,
        client: &Client<Platform>,
        rows_max: u64,
    ) -> Result<(Page, Bytes), CommandStatus> {
        let limit = rows_max.min(PAGE_ROWS_MAX);
        if self.wants_consistent_scan.is_none() {
            let mut plain = self.clone();
            let (page, body) = plain.read_next_page(client, limit).await?;
            if plain.is_done() || page.rows.len() as u64 == rows_max {
                *self = plain;
                return Ok((page, body));
            }
            self.wants_consistent_scan = Some(true);
        }
        self.read_next_page(client, limit).await
    }

    /// Calls the closure `print`, which may block on a slow consumer of the output. While it blocks, keeps the scan's
    /// consistent snapshot from expiring.
    async fn print(
        &self,
        client: &Client<Platform>,
        print: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        if self.snapshot_id.is_none() || self.is_done() {
            return print();
        }
        let mut printing = pin!(tokio::task::spawn_blocking(print));
        loop {
            if let Ok(printed) = tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut printing).await {
                return printed?;
            }
            // Read one key to keep the snapshot from expiring. Ignore errors: if the snapshot is lost, reading the next
            // page will report it.
            let _ = client.request("GET", &self.path("limit=1&keys-only=true"), None, &[]).await;
        }
    }

    /// Counts the keys in all remaining pages. Prints any error.
    async fn count(&mut self, client: &Client<Platform>) -> Result<u64, CommandStatus> {
        let mut keys = 0;
        while !self.is_done() {
            let body = self.request_page(client, "count-only=true").await?;
            let counted = decode::<Scanned>(&body).map_err(|error| report_error(&error))?.count;
            keys += counted.ok_or_else(|| report_error("the response has no count"))?;
            self.next_page_key = parse_page_or_report(&body)?.next;
        }
        Ok(keys)
    }

    /// Releases the scan's consistent snapshot, if it has one. If the request fails, the snapshot expires by itself.
    async fn release_snapshot(&mut self, client: &Client<Platform>) {
        if let Some(snapshot_id) = &self.snapshot_id.take() {
            let _ = client.request("DELETE", &format!("/cuts?{}", snapshot_parameter(snapshot_id)), None, &[]).await;
        }
    }
}

/// Formats the query parameter for the start or end of a range, using base64 only if the key is not UTF-8.
fn range_bound_parameter(name: &str, key: &[u8]) -> String {
    match str::from_utf8(key) {
        Ok(_) => format!("{name}={}", percent_encode(key, NON_ALPHANUMERIC)),
        Err(_) => format!("{name}-base64={}", percent_encode(BASE64_STANDARD.encode(key).as_bytes(), NON_ALPHANUMERIC)),
    }
}

fn parse_page_or_report(body: &[u8]) -> Result<Page, CommandStatus> {
    parse_page(body).ok_or_else(|| report_error("the response is not a valid scan page"))
}

pub(super) async fn scan(client: &Client<Platform>, scan: ScanArgs) -> CommandStatus {
    let ScanArgs { start, end, prefix, limit, all, reverse, consistent, keys_only, count_only } = scan;
    let mut pager = match prefix {
        Some(None) if start.is_empty() => return usage_error("--prefix needs a value"),
        Some(prefix) => ScanPager::for_prefix(prefix.as_ref().unwrap_or(&start), &start),
        None => ScanPager::for_key_range(&start, &end),
    };
    if reverse {
        pager.reverse();
    }
    pager.wants_consistent_scan = if count_only { consistent.or(Some(false)) } else { consistent };
    pager.is_keys_only = keys_only;
    pager.wants_ttls = !out::is_json_output();
    if count_only {
        let counted = pager.count(client).await;
        pager.release_snapshot(client).await;
        match counted {
            Ok(count) if out::is_json_output() => out::print(serde_json::json!({ "count": count, "error": "" })),
            Ok(count) => out::print_line!("{count}"),
            Err(exit_status) => return exit_status,
        }
        return CommandStatus::Done;
    }
    // Do not limit output to a file or a pipe, where missing rows would go unnoticed. A JSON page is safe to limit,
    // since it includes the next key.
    let is_limited = !all && (out::is_json_output() || stdout().is_terminal());
    let mut rows_left = limit.unwrap_or(if is_limited { DEFAULT_ROW_LIMIT } else { u64::MAX });
    // With JSON output, print only one page unless all rows were requested. The program that reads the output expects a
    // single JSON object, which tells it where the next page starts.
    let is_one_page = out::is_json_output() && !all;
    while rows_left > 0 && !pager.is_done() {
        let read = if is_one_page {
            pager.read_next_page(client, rows_left).await
        } else {
            pager.read_next_output_page(client, rows_left).await
        };
        let (page, body) = match read {
            Ok(read) => read,
            Err(exit_status) => {
                pager.release_snapshot(client).await;
                return exit_status;
            }
        };
        rows_left = rows_left.saturating_sub(page.rows.len() as u64);
        let print = move || match out::is_json_output() {
            true => out::try_print(String::from_utf8_lossy(&body)),
            false if keys_only => out::try_print_bytes(keys_text(&page.rows).as_bytes()),
            false => {
                let ttls = parse_ttls(&body).map_err(|error| io::Error::other(format!("{error:#}")))?;
                out::try_print_bytes(rows_text(&page.rows, &ttls).as_bytes())
            }
        };
        if let Err(error) = pager.print(client, print).await {
            // Release the snapshot before exiting. A store keeps only a few, so repeated runs of `ctl scan | head`
            // would make further scans fail.
            pager.release_snapshot(client).await;
            out::exit_on_stdout_error(&error);
        }
        if is_one_page {
            break;
        }
    }
    // Keep the snapshot of an unfinished JSON scan, since the caller may use its ID to read more pages.
    if pager.is_done() || !out::is_json_output() {
        pager.release_snapshot(client).await;
    }
    if let Some(next) = pager.next_page_key {
        let next = String::from_utf8_lossy(&next);
        let position = if reverse { format!("before {next:?}") } else { format!("from {next:?} on") };
        eprintln!("matrixkv: there may be more, {position}; --all prints all");
    }
    CommandStatus::Done
}

/// A row's remaining TTL in milliseconds, and the Unix time from which it counts, if known. `None` if the row has no
/// TTL.
type RowTtl = Option<(u64, Option<u64>)>;

/// Extracts the TTL of each row from a `/scan` response.
fn parse_ttls(body: &[u8]) -> Result<Vec<RowTtl>> {
    #[derive(Deserialize)]
    struct Row {
        ttl: Option<String>,
        stamp: Option<u64>,
    }
    let mut ttls = Vec::new();
    for Row { ttl, stamp } in decode::<Scanned<Row>>(body)?.rows {
        let millis = ttl.map(|ttl| ttl.trim_end_matches("ms").parse()).transpose();
        ttls.push(millis.map_err(|_| anyhow!("the response has an invalid TTL"))?.map(|millis| (millis, stamp)));
    }
    Ok(ttls)
}

/// Formats rows as TSV. If any row has a TTL or needs escapes, all rows are escaped, and enclosed in a header and a
/// closing line that tell `ctl load` so.
fn rows_text(rows: &[(Bytes, Bytes)], ttls: &[RowTtl]) -> String {
    let plain: Option<String> = rows.iter().map(|(key, value)| plain_row(key, value)).collect();
    // In plain TSV, `ctl load` rejects a first row that has no value and is not followed by another such row, because
    // it may be a title line. Use the escaped format in that case.
    let has_title = rows.first().is_some_and(|(_, value)| value.is_empty())
        && rows.get(1).is_none_or(|(_, value)| !value.is_empty());
    if let Some(plain) = plain.filter(|_| !has_title && ttls.iter().all(Option::is_none)) {
        return plain;
    }
    let mut text = format!("{FILE_HEADER_LINE}\n");
    let mut ttl_lines = TtlLines::default();
    for (index, (key, value)) in rows.iter().enumerate() {
        if let Some(&Some((millis, stamp))) = ttls.get(index) {
            text.push_str(&ttl_lines.before_row(millis, stamp));
        }
        text.extend([&out::escape(key), "\t", &out::escape(value), "\n"]);
    }
    text + END_OF_ESCAPES + "\n"
}

/// Formats one key per line. Keys are always escaped, since this format has no header that could announce escapes.
fn keys_text(rows: &[(Bytes, Bytes)]) -> String {
    rows.iter().map(|(key, _)| out::escape(key) + "\n").collect()
}

/// Formats a row without escapes, or returns `None` if `ctl load` would not read it back exactly.
fn plain_row(key: &[u8], value: &[u8]) -> Option<String> {
    let (key, value) = out::as_plain_text(key).zip(out::as_plain_text(value))?;
    let is_plain = key.len() <= KEY_BYTES_MAX && !key.starts_with(BYTE_ORDER_MARK) && !PairReader::is_header(key);
    (is_plain && !is_ambiguous_row(key, value)).then(|| format!("{key}\t{value}\n"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{
        collection::{btree_map, vec},
        prelude::*,
        test_runner::RngSeed,
    };

    use super::*;
    use crate::rows::RowsFile;

    /// Generates arbitrary bytes, or a sequence of fragments that are special to the row parser.
    fn any_row_field(pieces_min: usize) -> impl Strategy<Value = Vec<u8>> {
        let plain = vec!["a", "é", " ", "\\", "\\n", "#", "\"", ",", ";", "key", "value", "sep=", END_OF_ESCAPES];
        let odd = [&plain[..], &["\t", "\n", "\r", "\0", "\x1b", "\u{85}", "\u{feff}", FILE_HEADER_LINE]].concat();
        let of = |pieces: Vec<&'static str>| {
            vec(prop::sample::select(pieces), pieces_min..4).prop_map(|all: Vec<&str>| all.concat().into_bytes())
        };
        prop_oneof![6 => of(plain), 2 => of(odd), 1 => vec(any::<u8>(), pieces_min..9)]
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn load_reads_back_what_scans_print(pages in vec(btree_map(any_row_field(1), any_row_field(0), 0..3), 1..4)) {
            let rows = |page: &BTreeMap<Vec<u8>, Vec<u8>>| -> Vec<(Bytes, Bytes)> {
                page.clone().into_iter().map(|(key, value)| (key.into(), value.into())).collect()
            };
            let text: String = pages.iter().map(|page| rows_text(&rows(page), &[])).collect();
            prop_assert!(!text.contains(|letter: char| letter.is_control() && !"\t\n".contains(letter)));
            let (pairs, _) = RowsFile::default().parse(text.as_bytes()).unwrap();
            let read: BTreeMap<_, _> = pairs.into_iter().map(|(key, entry)| (key, entry.value)).collect();
            prop_assert_eq!(read, pages.into_iter().flatten().collect::<BTreeMap<_, _>>());
        }
    }

    #[test]
    fn load_reads_back_each_ttl_with_its_own_timestamp() {
        let ttls =
            [Some((5, Some(70))), None, Some((6, Some(70))), Some((7, None)), Some((8, Some(90))), Some((9, None))];
        let rows = ["a", "b", "c", "d", "e", "f"].map(|key| (Bytes::from(key), Bytes::from("v")));
        let text = rows_text(&rows[..5], &ttls[..5]) + &rows_text(&rows[5..], &ttls[5..]);
        let (pairs, _) = RowsFile::default().parse(text.as_bytes()).unwrap();
        assert_eq!(Vec::from_iter(pairs.values().map(|entry| Some((entry.millis?, entry.stamp)))), ttls);
    }

    #[test]
    fn ordinary_rows_have_no_escapes() {
        assert_eq!(rows_text(&[("#a".into(), "C:\\new \"é\"".into())], &[]), "#a\tC:\\new \"é\"\n");
        assert!(rows_text(&[(vec![b'k'; KEY_BYTES_MAX + 1].into(), "v".into())], &[]).starts_with(FILE_HEADER_LINE));
    }

    #[test]
    fn a_prefix_whose_end_is_not_utf8_uses_base64() {
        let path = |prefix| ScanPager::for_prefix(prefix, "").path("limit=1");
        assert_eq!(path("a"), "/scan?start=a&end=b&limit=1&consistent=false");
        assert_eq!(path("\x7f"), "/scan?start=%7F&end-base64=gA%3D%3D&limit=1&consistent=false");
    }
}
