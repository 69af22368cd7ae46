//! Scans of the keys of the transactions. Each response of a plain one shows one moment, and with `consistent=false`
//! each key has a moment of its own. One in a cut reads them all at one moment, which comes before its first answer
//! however slowly the pages are fetched.

use std::time::Duration;

use matrixkv::types::Order;
use serde_json::Value;

use super::teller::{End, Teller};
use crate::{
    check::ledger::{Content, Key, PREFIX},
    cluster::{Cluster, call::encoded},
};

/// The first key behind those of the transactions.
const END: &str = "txn0";

/// A part of the name of each primary lock.
const PRIMARY_LOCK_MARK: &str = "!txn.";

/// The reasons for which a calm cluster may refuse a cut: a store limits its pauses and its views, and lets an
/// administrator go first.
const OTHER_CUTS: [&str; 3] = ["keeps its next pause", "has just paused for another cut", "cuts already"];

/// A page of a scan.
struct Page {
    /// Each key between its position and `next`.
    found: Vec<(Key, Content)>,
    next: Option<String>,
    cut: Option<String>,
}

impl<G: Cluster> Teller<G> {
    /// Whether all pages were read.
    pub async fn scan_plainly(&mut self) -> bool {
        let began = self.now();
        let (order, mut start) = self.begin_scan();
        let mut end = End::Done(Vec::new());
        let more = if self.rng.chance(0.1) { "&consistent=false" } else { "" };
        let is_atomic = more.is_empty() && !self.client.cluster.may_tear_scans();
        while let Some(from) = start.take() {
            let asked = self.now();
            match self.page(&from, order, more).await {
                Ok(page) => {
                    let record = self.client.cluster.record();
                    let how = format!("a scan through node{}", self.node);
                    let keys_at_once = if is_atomic { Key::all().len() } else { 1 };
                    for found in page.found.chunks(keys_at_once) {
                        record.ledger.read(self.client.number, how.clone(), [asked, self.now()], found.to_vec());
                    }
                    record.count("plain scans judged as one moment", is_atomic.into());
                    start = page.next;
                }
                Err(failure) => end = failure,
            }
        }
        self.judge_end("a scan", self.node, began, end)
    }

    /// Scans in a cut, which the first page makes or a request of its own. Each page comes from another node.
    pub async fn scan_one_moment(&mut self) -> bool {
        let (asked, how) = (self.now(), format!("a scan of one moment through node{}", self.node));
        let (mut found, mut moment_by) = (Vec::new(), None);
        let end = self.read_cut(&mut found, &mut moment_by).await.err().unwrap_or(End::Done(Vec::new()));
        if let Some(moment_by) = moment_by {
            self.client.cluster.record().ledger.read(self.client.number, how, [asked, moment_by], found);
        }
        let is_crowded = matches!(&end, End::Refused(why) if OTHER_CUTS.iter().any(|words| why.contains(words)));
        // A cut needs all its shards to have a leader at once.
        let is_moving = matches!(&end, End::Refused(why) if why.contains("a shard has no leader"))
            && !self.client.timing().is_steady_since(asked)
            && self.client.cluster.record().observer.model().is_calm_since(asked);
        let may_refuse = is_crowded || is_moving;
        self.judge_end("a scan of one moment", self.node, asked, if may_refuse { End::Unmet } else { end })
    }

    async fn read_cut(&mut self, found: &mut Vec<(Key, Content)>, moment_by: &mut Option<Duration>) -> Result<(), End> {
        let mut cut = None;
        let (order, mut start) = self.begin_scan();
        if self.rng.chance(0.4) {
            cut = self.json("POST", "/cuts").await?["cut"].as_str().map(String::from);
            *moment_by = Some(self.now());
        }
        while let Some(from) = start.take() {
            if moment_by.is_some() && cut.is_none() {
                return Err(End::Wrong("it has more pages, and names no cut".into()));
            }
            let page = self
                .page(&from, order, &cut.as_ref().map_or("&consistent=true".into(), |cut| format!("&cut={cut}")))
                .await?;
            moment_by.get_or_insert(self.now());
            found.extend(page.found);
            (cut, start) = (cut.or(page.cut), page.next);
            if start.is_some() {
                self.client.cluster.record().count("later pages of cuts", 1);
                self.client
                    .cluster
                    .sleep(self.rng.duration(Duration::ZERO, self.client.cluster.knobs().tick * 2))
                    .await;
                self.node = self.rng.below(self.client.cluster.knobs().nodes as u64) as usize;
            }
        }
        match cut.filter(|_| self.rng.chance(0.8)) {
            Some(cut) => self.json("DELETE", &format!("/cuts?cut={cut}")).await.map(drop),
            None => Ok(()),
        }
    }

    /// The order of a new scan, and its first position.
    fn begin_scan(&self) -> (Order, Option<String>) {
        if self.node % 2 == 1 {
            (Order::Descending, Some(END.to_owned()))
        } else {
            (Order::Ascending, Some(PREFIX.to_owned()))
        }
    }

    async fn page(&mut self, position: &str, order: Order, more: &str) -> Result<Page, End> {
        let (start, end, reverse) = match order {
            Order::Ascending => (position, END, ""),
            Order::Descending => (PREFIX, position, "&reverse=true"),
        };
        let limit = self.rng.between(2, 12);
        let body = self
            .json("GET", &format!("/scan?start={}&end={}&limit={limit}{reverse}{more}", encoded(start), encoded(end)))
            .await?;
        let text = |value: &Value| value.as_str().map(String::from);
        let next = text(&body["next"]);
        let rows = body["rows"].as_array().map_or(&[][..], Vec::as_slice);
        let is_covered = |name: &str| match order {
            Order::Ascending => start <= name && name < next.as_deref().unwrap_or(end),
            Order::Descending => next.as_deref().unwrap_or(start) <= name && name < end,
        };
        let covered = Key::all().into_iter().filter(|key| is_covered(&self.name(*key)));
        let content = |key| rows.iter().find(|row| row["key"] == self.name(key)).and_then(|row| text(&row["value"]));
        let found: Vec<_> = covered.map(|key| (key, content(key))).collect();
        let has_strangers = found.iter().filter(|(_, content)| content.is_some()).count() != rows.len();
        let is_bad_next = |next: &str| next <= start || next >= end || next.contains(PRIMARY_LOCK_MARK);
        if has_strangers || rows.len() as u64 > limit || next.as_deref().is_some_and(is_bad_next) {
            return Err(End::Wrong(format!("{:.600} from {position:.40} with the limit {limit}", body.to_string())));
        }
        Ok(Page { found, next, cut: text(&body["cut"]) })
    }

    /// The body of an answer with status 200. A cut may be over at any time.
    async fn json(&mut self, method: &str, path: &str) -> Result<Value, End> {
        let answer = self.ask(self.node, method, path, None, "").await?;
        let words = || format!("{} {:.300}", answer.status, String::from_utf8_lossy(&answer.body));
        match answer.status {
            200 => serde_json::from_slice(&answer.body).map_err(|_| End::Wrong(words())),
            400..500 if path.contains("cut=") => Err(End::Refused(words())),
            _ => Err(End::Wrong(words())),
        }
    }
}
