//! `ctl delete --prefix` and `--end`: deletes a range of keys with one request.

use anyhow::{Result, bail};
use matrixkv_client::{Client, Keys};
use matrixkv_env::Platform;
use serde_json::json;

use super::{
    CommandStatus, require_ok,
    scan::{PAGE_ROWS_MAX, ScanPager},
    usage_error,
};
use crate::out::{self, print_line};

/// The maximum number of keys that are counted before a range is deleted. Counting also stops after
/// [`KEY_COUNT_SCAN_BYTES_MAX`]. Counting costs time per key, whereas the deletion does not.
const COUNTED_KEYS_MAX: u64 = PAGE_ROWS_MAX;
/// The maximum number of bytes that are scanned to count the keys of a range before it is deleted.
const KEY_COUNT_SCAN_BYTES_MAX: usize = 16 << 20;

/// The keys to delete.
pub(super) enum KeysToDelete {
    Prefix(String),
    Between(String, String),
}

impl KeysToDelete {
    fn keys(&self) -> Result<Keys> {
        // Reject empty bounds, so that an unset shell variable cannot widen the range.
        match self {
            KeysToDelete::Prefix(prefix) if prefix.is_empty() => bail!("an empty prefix would delete all keys"),
            KeysToDelete::Prefix(prefix) => Ok(Keys::prefix(prefix)),
            KeysToDelete::Between(start, end) if start.is_empty() || end <= start => {
                bail!("KEY must not be empty, and must come before END")
            }
            KeysToDelete::Between(start, end) => Ok(Keys::range(start, end)),
        }
    }

    fn scan_pager(&self) -> ScanPager {
        match self {
            KeysToDelete::Prefix(prefix) => ScanPager::for_prefix(prefix, ""),
            KeysToDelete::Between(start, end) => ScanPager::for_key_range(start, end),
        }
    }

    fn print_deleted_count(&self, KeyCount { keys, is_complete }: KeyCount) {
        let (mut object, words) = match self {
            KeysToDelete::Prefix(prefix) => (json!({ "prefix": prefix }), format!("that begin with {prefix:?}")),
            KeysToDelete::Between(start, end) => {
                (json!({ "start": start, "end": end }), format!("from {start:?} on and before {end:?}"))
            }
        };
        object["deleted"] = keys.into();
        if !is_complete {
            object["at-least"] = true.into();
        }
        if out::is_json_output() {
            out::print(object);
        } else {
            print_line!("{}{keys} keys {words} are deleted", if is_complete { "" } else { "at least " });
            if !is_complete {
                eprintln!("matrixkv: the whole range is deleted, but only its first keys were counted");
            }
        }
    }
}

/// The number of keys in a range, which is a lower bound unless `is_complete` is set.
#[derive(Clone, Copy)]
struct KeyCount {
    keys: u64,
    is_complete: bool,
}

/// Deletes the keys in `range`, and prints how many there were. The deletion is not atomic, so rerun the command after
/// a failure.
pub(super) async fn delete(client: &Client<Platform>, range: KeysToDelete) -> CommandStatus {
    let keys = match range.keys() {
        Ok(keys) => keys,
        Err(error) => return usage_error(&error),
    };
    let deleting = async {
        let count = count_keys(client, range.scan_pager()).await?;
        let response = client.request("POST", "/delete-range", None, &keys.delete_range_body()).await;
        require_ok(response).map(|_| count).inspect_err(|exit_status| {
            if *exit_status == CommandStatus::OutcomeUnknown {
                eprintln!("matrixkv: some of the keys may be deleted; run the same command again to delete the rest");
            }
        })
    };
    deleting.await.map(|count| range.print_deleted_count(count)).err().unwrap_or(CommandStatus::Done)
}

/// Counts the keys in a range with a bounded scan. The deletion returns no count, but an administrator should notice
/// when a prefix matched nothing.
async fn count_keys(client: &Client<Platform>, mut pager: ScanPager) -> Result<KeyCount, CommandStatus> {
    let mut keys = 0;
    let mut bytes = 0;
    while !pager.is_done() && keys < COUNTED_KEYS_MAX && bytes < KEY_COUNT_SCAN_BYTES_MAX {
        let (page, body) = pager.read_next_page(client, COUNTED_KEYS_MAX - keys).await?;
        keys += page.rows.len() as u64;
        bytes += body.len();
    }
    Ok(KeyCount { keys, is_complete: pager.is_done() })
}
