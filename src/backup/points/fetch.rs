//! Reads the changes between two cuts from a cluster: first their keys from the stores' histories, and then their rows
//! from the later cut.

use std::{collections::BTreeSet, fmt, io};

use futures_util::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, Stream},
};
use matrixkv_base::{
    probe::probe,
    threshold::{Threshold, threshold},
    types::KeyRange,
    wire::{ConsistentSnapshotId, RevisionSpan},
};
use matrixkv_client::{
    Client, ResponseError,
    api::export::{ChangesPage, ChangesRequest, EscapedRange, Page, RowsRequest},
    row_format::{escape, unescape},
    tool::parse_json_response,
};
use matrixkv_env::Platform;
use serde::{Serialize, de::DeserializeOwned};

use super::{file::PointWriter, position::Position};
use crate::{
    changes::all_rows,
    pairs::{DELETED, cleared_line},
};

/// Requests under way. Each may hold a page.
const IN_FLIGHT: usize = 8;
/// Bytes of the keys in one request, and one key more.
const REQUEST_BYTES: Threshold<usize> = threshold!("point-request-bytes", 16 << 10);
/// Bytes of the ranges that a point copies whole. With more, later points would fall behind the histories in turn.
const UNKNOWN_BYTES_MAX: Threshold<usize> = threshold!("point-unknown-bytes", 256 << 20);

/// The reason why no point was made.
#[derive(Debug)]
pub enum PointError {
    /// Another try may do.
    Nodes(String),
    /// The node does not accept the token, or its user may not back up.
    Denied(String),
    /// Some nodes run a build without continuous backups.
    Unsupported,
    /// The file cannot be written.
    Storage(io::Error),
}

impl fmt::Display for PointError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PointError::Nodes(why) => f.write_str(why),
            PointError::Denied(why) => write!(f, "the backup is refused: {why}"),
            PointError::Unsupported => {
                f.write_str("the cluster has no continuous backups until all its nodes run a newer build, and the upgrade is finished")
            }
            PointError::Storage(error) => error.fmt(f),
        }
    }
}

impl From<io::Error> for PointError {
    fn from(error: io::Error) -> PointError {
        PointError::Storage(error)
    }
}

fn invalid_answer() -> PointError {
    PointError::Nodes("a node has sent keys that are not valid".into())
}

/// The JSON of the answer to a request.
pub(super) async fn ask<T: DeserializeOwned>(
    client: &Client<Platform>,
    method: &str,
    path: &str,
    body: &[u8],
) -> Result<T, PointError> {
    let answer =
        client.request(method, path, None, body).await.map_err(|error| PointError::Nodes(error.to_string()))?;
    parse_json_response(&answer).map_err(|ResponseError(why)| match answer.status {
        401 | 403 => PointError::Denied(why),
        404 => PointError::Unsupported,
        _ => PointError::Nodes(why),
    })
}

pub(super) fn json(request: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(request).expect("the types of the API are JSON")
}

fn at_once<T>(futures: Vec<BoxFuture<'_, T>>) -> impl Stream<Item = T> {
    stream::iter(futures).buffered(IN_FLIGHT)
}

/// The keys that may differ between two cuts.
#[derive(Default)]
struct Changed {
    keys: BTreeSet<Vec<u8>>,
    ranges: Vec<KeyRange>,
}

/// Rows of one shard that are still to be read.
enum Part {
    Range(KeyRange),
    /// Ascending.
    Keys(Vec<Vec<u8>>),
}

/// Reads from one cut.
pub(super) struct Fetcher<'a> {
    pub client: &'a Client<Platform>,
    pub cut: ConsistentSnapshotId,
    /// The position of the cut.
    pub position: &'a Position,
    pub page_bytes: u32,
}

impl Fetcher<'_> {
    /// Writes all changes since the cut that had the position `earlier`, or all rows if that is not known. False if
    /// these are too many for a point.
    pub async fn copy_changes(&self, earlier: Option<&Position>, writer: &mut PointWriter) -> Result<bool, PointError> {
        let Changed { keys, ranges } = self.changed_since(earlier).await?;
        let ranges = KeyRange::union(ranges);
        writer.write(&ranges.iter().map(cleared_line).collect::<String>())?;
        let first_pages = self.parts(keys, &ranges).into_iter().map(|part| self.with_page(part).boxed());
        let mut first_pages = at_once(first_pages.collect());
        let mut unknown_bytes = 0;
        while let Some(first) = first_pages.next().await {
            let mut next = Some(first?);
            while let Some((part, page)) = next.take() {
                if matches!(part, Part::Range(_)) {
                    probe!(Backups, !page.rows.is_empty(), "a point copies a whole range");
                    unknown_bytes += page.rows.len();
                }
                if unknown_bytes > UNKNOWN_BYTES_MAX.get() {
                    return Ok(false);
                }
                let (lines, rest) = part.lines(&page).ok_or_else(invalid_answer)?;
                writer.write(&lines)?;
                if let Some(rest) = rest {
                    next = Some(self.with_page(rest).await?);
                }
            }
        }
        Ok(true)
    }

    async fn changed_since(&self, earlier: Option<&Position>) -> Result<Changed, PointError> {
        let Some((earlier, spans)) =
            earlier.and_then(|earlier| Some((earlier, self.position.advanced_since(earlier)?)))
        else {
            probe!(Backups, "a point cannot compare its revisions with those of the last one");
            return Ok(Changed { keys: BTreeSet::new(), ranges: vec![KeyRange::all()] });
        };
        // A commit changes a locked key without a revision of that key's shard. A recovery that loses the primary lock
        // changes it back, and then the key may be free again by now.
        let mut all = Changed { keys: &self.position.locked | &earlier.locked, ranges: Vec::new() };
        probe!(Backups, !all.keys.is_empty(), "a point reads a locked key");
        let mut answers = at_once(spans.into_iter().map(|span| self.changed_in(span).boxed()).collect());
        while let Some(changed) = answers.next().await {
            let Changed { keys, ranges } = changed?;
            all.keys.extend(keys);
            all.ranges.extend(ranges);
        }
        Ok(all)
    }

    async fn changed_in(&self, span: RevisionSpan) -> Result<Changed, PointError> {
        let mut changed = Changed::default();
        let mut next = Some(span.revision);
        while let Some(after) = next {
            let request = ChangesRequest { cut: self.cut.to_string(), range: (&span.range).into(), after };
            let page: ChangesPage = ask(self.client, "POST", "/export/changes", &json(&request)).await?;
            for key in page.keys {
                changed.keys.insert(unescape(&key).ok_or_else(invalid_answer)?);
            }
            for range in page.ranges {
                changed.ranges.push(range.unescaped().ok_or_else(invalid_answer)?);
            }
            next = page.next;
        }
        Ok(changed)
    }

    /// Divides ascending `ranges`, and the `keys` outside them, among the shards.
    fn parts(&self, keys: BTreeSet<Vec<u8>>, ranges: &[KeyRange]) -> Vec<Part> {
        let starts = Vec::from_iter(self.position.spans.iter().map(|span| span.range.start.clone()));
        let inner_starts = |range: &KeyRange| {
            let rest = &starts[starts.partition_point(|start| *start <= range.start)..];
            &rest[..rest.partition_point(|start| range.contains(start))]
        };
        let mut parts =
            Vec::from_iter(ranges.iter().flat_map(|range| range.split_at_keys(inner_starts(range))).map(Part::Range));
        let is_in_range = |key: &Vec<u8>| {
            ranges[..ranges.partition_point(|range| range.start <= *key)]
                .last()
                .is_some_and(|range| range.contains(key))
        };
        let mut last_shard = 0;
        let mut bytes = 0;
        for key in keys.into_iter().filter(|key| !is_in_range(key)) {
            let shard = starts.partition_point(|start| *start <= key);
            let key_bytes = key.len();
            match parts.last_mut() {
                Some(Part::Keys(keys)) if shard == last_shard && bytes < REQUEST_BYTES.get() => keys.push(key),
                _ => {
                    parts.push(Part::Keys(vec![key]));
                    bytes = 0;
                }
            }
            last_shard = shard;
            bytes += key_bytes;
        }
        parts
    }

    /// `part` with its first page.
    async fn with_page(&self, part: Part) -> Result<(Part, Page), PointError> {
        let (keys, range) = match &part {
            Part::Range(range) => (Vec::new(), Some(EscapedRange::from(range))),
            Part::Keys(keys) => (keys.iter().map(|key| escape(key)).collect(), None),
        };
        let request = RowsRequest { cut: self.cut.to_string(), keys, range, bytes: Some(self.page_bytes) };
        Ok((part, ask(self.client, "POST", "/export/rows", &json(&request)).await?))
    }
}

impl Part {
    /// The lines of a point for its first `page`, and the rest of the part. `None` if the page is not valid.
    fn lines(self, page: &Page) -> Option<(String, Option<Part>)> {
        let mut lines = all_rows(page);
        let next = match &page.next {
            Some(next) => Some(unescape(&next.from)?),
            None => None,
        };
        let mut keys = match self {
            Part::Range(range) => {
                let rest = next.filter(|next| range.contains(next)).map(|start| KeyRange { start, ..range });
                return Some((lines, rest.map(Part::Range)));
            }
            Part::Keys(keys) => keys,
        };
        let rest = next.map(|next| keys.split_off(keys.partition_point(|key| *key < next)));
        let found = page.rows.split_terminator('\n').map(|line| unescape(line.split_once('\t')?.0));
        let found: BTreeSet<_> = found.collect::<Option<_>>()?;
        for key in keys.iter().filter(|key| !found.contains(*key)) {
            lines.extend([DELETED, &escape(key), "\n"]);
        }
        Some((lines, rest.filter(|rest| !rest.is_empty()).map(Part::Keys)))
    }
}
