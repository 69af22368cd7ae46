//! `GET /scan`, page by page. Each page is checked against its request: its range, order and limit.

use std::{ops::RangeInclusive, time::Duration};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use matrixkv::types::{KeyRange, Order};
use serde_json::Value;

use super::{
    Client, Error, Outcome,
    http::{Request, Response, bytes_field},
    reserved::without_reserved,
};
use crate::{
    check::{Invariant, reads::Read},
    cluster::{Cluster, call::encoded},
    knobs::{pick, seeded_rng},
    world::World,
};

/// The option that starts a scan in a new consistent snapshot.
pub const CONSISTENT: &str = "&consistent=true";

/// A part of the name of each primary lock, which no response may reveal.
const PRIMARY_LOCK_MARK: &str = "!txn.";

/// Rows per page in scans that only the sequential model checks.
const MODEL_ROWS: usize = 700;

/// The request for a page.
#[derive(Clone)]
pub struct Scan {
    pub range: KeyRange,
    /// If set, it replaces the far bound of `range` in the request.
    pub prefix: Option<String>,
    pub order: Order,
    pub limit: usize,
    /// Further parameters, each with its `&`.
    pub options: String,
}

/// A valid page.
pub struct Page {
    /// The keys with their values, which are empty in a scan without values.
    pub rows: Vec<(Bytes, Bytes)>,
    /// The range that the page covers: a key in it that is not among the rows did not exist.
    pub covered: KeyRange,
    /// The request for the next page, in the same snapshot if there is one.
    pub next: Option<Scan>,
    /// The id of the consistent snapshot, if the response has one.
    pub cut: Option<String>,
    /// The result of `count-only`.
    pub count: u64,
}

impl Scan {
    pub fn new(range: KeyRange, order: Order, limit: usize) -> Scan {
        Scan { range, prefix: None, order, limit, options: String::new() }
    }

    pub fn of_prefix(prefix: &str, order: Order, limit: usize) -> Scan {
        Scan { prefix: Some(prefix.into()), ..Scan::new(KeyRange::of_prefix(prefix.as_bytes()), order, limit) }
    }

    pub fn with(self, options: impl Into<String>) -> Scan {
        Scan { options: options.into(), ..self }
    }

    pub fn request(&self) -> Request {
        let bound = |name: &str, key: &[u8]| match str::from_utf8(key) {
            Ok(text) => format!("{name}={}", encoded(text)),
            Err(_) => format!("{name}-base64={}", encoded(&BASE64_STANDARD.encode(key))),
        };
        let (start, end) = (bound("start", &self.range.start), bound("end", &self.range.end));
        let (near, far) = if self.order == Order::Ascending { (start, end) } else { (end + "&reverse=true", start) };
        let far = self.prefix.as_ref().map_or(far, |prefix| bound("prefix", prefix.as_bytes()));
        Request::get(format!("/scan?{near}&{far}&limit={}{}", self.limit, self.options))
    }

    /// Parses the page in `response`. Returns `None` if it is not a valid response to this request.
    pub fn parse(&self, response: &Response) -> Option<Page> {
        let body = (response.status == 200).then(|| response.json())?;
        let row = |row: &Value| match (bytes_field(row, "value"), self.options.contains("keys-only=true")) {
            (Some(value), false) => Some((bytes_field(row, "key")?, value)),
            (None, true) => Some((bytes_field(row, "key")?, Bytes::new())),
            _ => None,
        };
        let rows = body["rows"].as_array()?.iter().map(row).collect::<Option<_>>()?;
        let has_next = !(body["next"].is_null() && body["next-base64"].is_null());
        let mut page = self.page(rows, if has_next { Some(bytes_field(&body, "next")?) } else { None })?;
        page.cut = body["cut"].as_str().map(String::from);
        page.count = body["count"].as_u64().unwrap_or(0);
        if let (Some(next), Some(cut), CONSISTENT) = (&mut page.next, &page.cut, self.options.as_str()) {
            next.options = format!("&cut={cut}");
        }
        Some(page)
    }

    /// Builds a page from `rows` and the `position` at which the scan continues. Returns `None` if it is not a valid
    /// response to this request.
    pub fn page(&self, rows: Vec<(Bytes, Bytes)>, position: Option<Bytes>) -> Option<Page> {
        let (mut covered, mut next) = (self.range.clone(), None);
        if let Some(position) = position {
            // At the near bound the scan would not advance, and at the far one nothing would be left.
            let is_inside = self.range.contains(&position) && position != self.range.start;
            if !is_inside || String::from_utf8_lossy(&position).contains(PRIMARY_LOCK_MARK) {
                return None;
            }
            let below = KeyRange { end: position.to_vec(), ..self.range.clone() };
            let above = KeyRange { start: position.into(), ..self.range.clone() };
            let (read, range) = if self.order == Order::Ascending { (below, above) } else { (above, below) };
            (covered, next) = (read, Some(Scan { range, ..self.clone() }));
        }
        let is_valid = rows.len() <= self.limit
            && rows.iter().all(|(key, _)| covered.contains(key))
            && rows.is_sorted_by(|before, after| self.order.compare(&before.0, &after.0).is_lt());
        is_valid.then_some(Page { rows, covered, next, cut: None, count: 0 })
    }
}

impl Page {
    pub fn value(&self, key: &[u8]) -> Option<Bytes> {
        self.rows.iter().find(|(name, _)| name == key).map(|(_, value)| value.clone())
    }

    pub fn text(&self, key: &str) -> Option<String> {
        self.value(key.as_bytes()).map(|value| String::from_utf8_lossy(&value).into_owned())
    }

    /// Converts this page into a read for the sequential model.
    fn as_read(&self, node: usize, during: RangeInclusive<Duration>) -> Read {
        let mut read = Read::new(format!("a scan through node{node}"), during, without_reserved(self.covered.clone()));
        self.rows.iter().for_each(|(key, value)| read.found(key, value));
        read
    }
}

impl<G: Cluster> Client<G> {
    /// Reads one page. A consistent snapshot may expire at any time, which counts as a refusal.
    pub async fn page(&mut self, node: usize, scan: &Scan) -> Outcome<Page> {
        let request = scan.request();
        let response = self.send(node, &request).await.map_err(Error::without_effect)?;
        if scan.options.contains("cut=") && (400..500).contains(&response.status) {
            return Err(Error::Refused(response.to_string()));
        }
        scan.parse(&response).ok_or_else(|| Error::Invalid(format!("{response} for {request}")))
    }

    /// Reads all pages.
    pub async fn pages(&mut self, node: usize, scan: Scan) -> Outcome<Vec<Page>> {
        let (mut pages, mut next) = (Vec::new(), Some(scan));
        while let Some(scan) = next {
            let page = self.page(node, &scan).await?;
            next = page.next.clone();
            pages.push(page);
        }
        Ok(pages)
    }

    /// Scans the keys with `prefix` through `node` of a healed cluster, and has the sequential model check them.
    pub async fn read_prefix(&mut self, node: usize, prefix: &str) {
        let until = self.now() + G::SETTLES_WITHIN;
        let mut next = Some(Scan::new(KeyRange::of_prefix(prefix.as_bytes()), Order::Ascending, MODEL_ROWS));
        while let Some(scan) = &next {
            let sent = self.now();
            match self.page(node, scan).await {
                Ok(page) => {
                    self.cluster.record().observer.requests().note_read(page.as_read(node, sent..=self.now()));
                    next = page.next;
                }
                Err(error) => {
                    if let Err(error) = self.back_off(error, until).await {
                        let message = format!("all faults are healed, and node{node} does not scan {prefix}: {error}");
                        return self.cluster.record().violation(Invariant::Converged, self.now(), message);
                    }
                }
            }
        }
    }
}

/// Runs [`Client::read_prefix`] through any node, on the watcher's machine.
pub async fn audit_prefix(world: &World, prefix: &'static str) {
    let (mut client, node) =
        (Client::of_watcher(world), pick(&mut seeded_rng(world.knobs().seed, prefix), &world.nodes_up()));
    world.watcher().spawn(async move { client.read_prefix(node, prefix).await }).await.expect("clients do not die");
}
