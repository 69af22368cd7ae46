//! Scans of the transactions' keys. Each page of a plain scan must be atomic, except that with `consistent=false` each
//! key may be read at a different time. A scan in a consistent snapshot must show all keys at one instant before its
//! first response, however slowly the pages are fetched.

use std::time::Duration;

use matrixkv::types::{KeyRange, Order};

use super::worker::Worker;
use crate::{
    check::ledger::{Content, Key, PREFIX},
    client::{
        Error, Outcome,
        http::Request,
        scan::{CONSISTENT, Page, Scan},
    },
    cluster::Cluster,
};

/// The errors with which even a fault-free cluster may reject a snapshot: a store limits its pauses and its open views,
/// and gives an administrator priority.
const SNAPSHOT_LIMIT_ERRORS: [&str; 3] = ["keeps its next pause", "has just paused for another cut", "cuts already"];

/// Each key that a scan has covered, with its value.
type Found = Vec<(Key, Content)>;

impl<G: Cluster> Worker<G> {
    /// Scans without a snapshot. Returns whether all pages were read.
    pub async fn scan_plainly(&mut self) -> bool {
        let (began, options) = (self.client.now(), if self.rng.chance(0.1) { "&consistent=false" } else { "" });
        let outcome = self.read_pages(options).await;
        self.conclude("a scan", began, &outcome)
    }

    async fn read_pages(&mut self, options: &str) -> Outcome<()> {
        let is_atomic = options.is_empty() && !self.client.cluster.may_tear_scans();
        let mut next = Some(self.new_scan(options));
        while let Some(scan) = next {
            let sent = self.client.now();
            let (page, found) = self.page(scan).await?;
            for found in found.chunks(if is_atomic { Key::all().len() } else { 1 }) {
                self.record_read("a scan", [sent, self.client.now()], found.to_vec());
            }
            self.client.cluster.record().count("plain scans judged as one moment", is_atomic.into());
            next = page.next;
        }
        Ok(())
    }

    /// Scans in a snapshot, which the first page or a separate request creates. Each page comes from another node.
    pub async fn scan_snapshot(&mut self) -> bool {
        let (sent, mut found, mut created_by) = (self.client.now(), Vec::new(), None);
        let mut outcome = self.read_snapshot(&mut found, &mut created_by).await;
        if let Some(created_by) = created_by {
            self.record_read("a consistent scan", [sent, created_by], found);
        }
        if let Err(Error::Refused(why)) = &outcome {
            let model = self.client.cluster.record().observer.model();
            // A snapshot needs all its shards to have a leader at once.
            let is_moving = why.contains("a shard has no leader")
                && model.is_calm_since(sent)
                && !model.timing(self.client.clocks.clone()).is_steady_since(sent);
            if is_moving || SNAPSHOT_LIMIT_ERRORS.iter().any(|words| why.contains(words)) {
                outcome = Err(Error::Unmet);
            }
        }
        self.conclude("a consistent scan", sent, &outcome)
    }

    async fn read_snapshot(&mut self, found: &mut Found, created_by: &mut Option<Duration>) -> Outcome<()> {
        let mut cut = None;
        if self.rng.chance(0.4) {
            let response = self.client.send(self.node, &Request::new("POST", "/cuts", "")).await?;
            cut = Some(response.json()["cut"].as_str().ok_or_else(|| Error::invalid(&response))?.to_owned());
            *created_by = Some(self.client.now());
        }
        let mut scan = self.new_scan(&cut.as_ref().map_or(CONSISTENT.into(), |cut| format!("&cut={cut}")));
        loop {
            let (page, covered) = self.page(scan).await?;
            created_by.get_or_insert(self.client.now());
            found.extend(covered);
            cut = cut.or(page.cut);
            let Some(next) = page.next else { break };
            if cut.is_none() {
                return Err(Error::invalid("a page that has a successor, and names no snapshot"));
            }
            let cluster = &self.client.cluster;
            cluster.record().count("later pages of cuts", 1);
            cluster.sleep(self.rng.duration(Duration::ZERO, cluster.knobs().tick * 2)).await;
            (scan, self.node) = (next, self.client.draw_node(&mut self.rng));
        }
        let Some(cut) = cut.filter(|_| self.rng.chance(0.8)) else { return Ok(()) };
        let response = self.client.send(self.node, &Request::new("DELETE", format!("/cuts?cut={cut}"), "")).await?;
        // The snapshot may have expired.
        if response.status < 500 { response.success().map(drop) } else { Err(Error::invalid(response)) }
    }

    fn new_scan(&self, options: &str) -> Scan {
        Scan::new(KeyRange::of_prefix(PREFIX.as_bytes()), Order::reversed_if(self.node % 2 == 1), 0).with(options)
    }

    /// Reads a page with a random limit, and checks that it has only the ledger's keys.
    async fn page(&mut self, scan: Scan) -> Outcome<(Page, Found)> {
        let scan = Scan { limit: self.rng.between(2, 12) as usize, ..scan };
        let page = self.client.page(self.node, &scan).await?;
        let covered = Key::all().into_iter().filter(|key| page.covered.contains(self.name(*key).as_bytes()));
        let found: Found = covered.map(|key| (key, page.text(&self.name(key)))).collect();
        if found.iter().filter(|(_, content)| content.is_some()).count() != page.rows.len() {
            return Err(Error::Invalid(format!(
                "keys that no client has written: {:.600}",
                format!("{:?}", page.rows)
            )));
        }
        Ok((page, found))
    }
}
