//! The second half of a rewind of plain keys: finds the selected keys that the cluster has and the backup lacks, and
//! deletes them.

use std::sync::Mutex;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::future::join_all;
use matrixkv_base::{
    mutex::lock,
    types::{KeyRange, abbreviate_key},
};
use matrixkv_client::{
    Step, Txn, failure_from_response, key_path, parse_page,
    tool::{Request, ToolClient},
};
use matrixkv_etcd::rows::RESERVED_RANGE_START;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{Backup, Error, Result, files::rows::Rows};

/// The number of keys in one page of the scan.
const PAGE_KEYS: usize = 1000;

/// A cursor over the keys in a range that the cluster has, and that a restore of the backup has not written.
pub(super) struct ExtraKeys<'a> {
    tool: &'a ToolClient,
    saved: Rows<'a>,
    /// The part of the range that is not scanned yet.
    rest: Option<KeyRange>,
    ended_until: Option<u64>,
}

impl<'a> ExtraKeys<'a> {
    /// Returns a cursor over `range`. `ended_until` is the latest [expiry](crate::Entry::expiry) among the keys that
    /// the restore has skipped. Reading the cluster's clock again would be wrong: an earlier reading would spare a key
    /// that was not restored.
    pub fn new(tool: &'a ToolClient, backup: &'a Backup, range: &KeyRange, ended_until: Option<u64>) -> Self {
        let plain = KeyRange { start: Vec::new(), end: RESERVED_RANGE_START.into() };
        ExtraKeys { tool, saved: Rows::new(backup, &range.start), rest: range.intersection(&plain), ended_until }
    }

    /// Returns the extra keys of the next page, which may be none, or `None` after the last page.
    async fn next_page(&mut self) -> Result<Option<Vec<Bytes>>> {
        let Some(KeyRange { start, end }) = self.rest.take() else { return Ok(None) };
        let encode = |key: &[u8]| utf8_percent_encode(&BASE64_STANDARD.encode(key), NON_ALPHANUMERIC).to_string();
        let range = format!("start-base64={}&end-base64={}", encode(&start), encode(&end));
        let path = format!("/scan?keys-only=true&consistent=false&limit={PAGE_KEYS}&{range}");
        let response = self.tool.send_read_with_retries(Request::get(&path)).await?;
        if response.status != 200 {
            return Err(Error::from(failure_from_response(&response)).context("listing the keys to delete"));
        }
        let page =
            parse_page(&response.body).ok_or_else(|| Error::refused("this build cannot read the node's scan"))?;
        self.rest = page.next.filter(|next| **next < *end).map(|next| KeyRange { start: next.into(), end });
        let mut extra = Vec::new();
        for (key, _) in page.rows {
            while self.saved.next_if(|saved| *saved < *key)?.is_some() {}
            let saved = self.saved.next_if(|saved| *saved == *key)?;
            if saved.is_none_or(|(_, entry)| entry.expiry().is_some_and(|expiry| Some(expiry) <= self.ended_until)) {
                extra.push(key);
            }
        }
        Ok(Some(extra))
    }

    pub async fn count(mut self) -> Result<u64> {
        let mut count = 0;
        while let Some(keys) = self.next_page().await? {
            count += keys.len() as u64;
        }
        Ok(count)
    }

    /// Deletes the keys, each in a client session, and returns their number.
    pub async fn delete(mut self, in_flight: usize) -> Result<u64> {
        let tool = self.tool;
        let mut count = 0;
        while let Some(keys) = self.next_page().await? {
            count += keys.len() as u64;
            let workers = in_flight.min(keys.len());
            let keys = Mutex::new(keys.into_iter());
            let take = || lock(&keys).next();
            let worker = async |_| -> Result<()> {
                while let Some(key) = take() {
                    delete(tool, &key).await?;
                }
                Ok(())
            };
            // Wait for all workers even after a failure, so that no deletion is abandoned halfway.
            join_all((0..workers).map(worker)).await.into_iter().collect::<Result<()>>()?;
        }
        Ok(count)
    }
}

/// Fails unless the user may read all of `range`. A scan hides the other keys, so a rewind would leave them behind.
pub(super) async fn require_readable(tool: &ToolClient, range: &KeyRange) -> Result<()> {
    // Permissions are given for prefixes, so whoever may read a key may read all keys that begin with it.
    let covers = |prefix: &&[u8]| KeyRange::of_prefix(prefix).covers(range);
    let mut prefixes = (1..=range.start.len()).rev().map(|length| &range.start[..length]);
    let key = prefixes.find(covers).unwrap_or(b"\0");
    let response = tool.send_read_with_retries(Request { key: Some(key), ..Request::get(&key_path(key)) }).await?;
    if response.status == 403 {
        let reason = failure_from_response(&response);
        return Err(Error::refused(format_args!("a rewind needs the permissions for all selected keys: {reason}")));
    }
    Ok(())
}

/// Deletes `key` with a transaction, whose body takes a key of any length.
async fn delete(tool: &ToolClient, key: &[u8]) -> Result<()> {
    let body = Txn::new().then(Step::delete(key)).body();
    let request = Request { method: "POST", path: "/txn", headers: &[], body: &body, key: Some(key) };
    let failure = match tool.write(request).await {
        Ok(response) if response.status == 200 => return Ok(()),
        Ok(response) => failure_from_response(&response),
        Err(failure) => failure,
    };
    let key = abbreviate_key(key);
    Err(Error::from(failure).context(format_args!("the keys of the backup are written, but deleting {key} has failed")))
}
