//! Converts the pages of an export into the lines of a backup file: either all rows, or only those that differ from a
//! base backup. The comparison uses keys, values and TTLs, because revisions can repeat after a restore.
//!
//! A backup stores the remaining TTL of each key, which is shorter in every later backup. To avoid repeating these
//! keys, an increment records the difference once for each run of adjacent keys that have aged equally:
//!
//! ```text
//! earlier backup    a=1 (60 s)   b=2 (90 s)   c=3   d=4
//! cluster, 20 s on  a=1 (40 s)   b=2 (70 s)         d=5
//! increment         # aged 20000ms a          # deleted c     d=5
//! ```

use std::fmt::Write as _;

use matrixkv_client::{
    api::export::Page,
    row_format::{escape, unescape},
};

use super::{
    pairs::{AGED, DELETED, ttl_line},
    parts::Backup,
    rows::Rows,
};
use crate::{Error, Result};

/// Returns the rows of a page, each with its remaining TTL in milliseconds.
fn rows_of(page: &Page) -> impl Iterator<Item = (&str, Option<u64>)> {
    let mut ttls = page.ttls.iter().peekable();
    let lines = page.rows.split_terminator('\n').enumerate();
    lines.map(move |(place, line)| (line, ttls.next_if(|(row, _)| *row == place).map(|(_, millis)| *millis)))
}

pub(crate) fn add_row(text: &mut String, line: &str, millis: Option<u64>) {
    if let Some(millis) = millis {
        text.push_str(&ttl_line(millis));
    }
    text.push_str(line);
    text.push('\n');
}

/// Returns the lines that a full backup stores for `page`.
pub(crate) fn all_rows(page: &Page) -> String {
    let mut text = String::with_capacity(page.rows.len());
    rows_of(page).for_each(|(line, millis)| add_row(&mut text, line, millis));
    text
}

/// Compares exported pages with a base backup.
pub(crate) struct Changes<'a> {
    base: &'a Backup,
    rows: Rows<'a>,
    /// The escaped key at which `rows` is positioned, if the last file was completed there.
    position: Option<String>,
    /// The value of the last [`AGED`] line in the current file.
    aged: i64,
}

impl<'a> Changes<'a> {
    pub fn new(base: &'a Backup) -> Self {
        Changes { base, rows: Rows::new(base, &[]), position: Some(String::new()), aged: 0 }
    }

    /// Starts a file at the escaped key `start`. Unless the previous file ended there, the base's files that contain
    /// this key are read again from their beginning.
    pub fn begin_file(&mut self, start: &str) -> Result<()> {
        if self.position.take().as_deref() != Some(start) {
            self.rows = Rows::new(self.base, &unescaped(start)?);
        }
        self.aged = 0;
        Ok(())
    }

    /// Returns the lines that an increment stores for the next `page` of the file.
    pub fn of_page(&mut self, page: &Page) -> Result<String> {
        let mut text = String::new();
        for (line, millis) in rows_of(page) {
            let (escaped_key, value) =
                line.split_once('\t').ok_or_else(|| Error::refused("a row of the export has no TAB"))?;
            let key = unescaped(escaped_key)?;
            self.add_deletions(&mut text, &key)?;
            let earlier = self.rows.next_if(|next| next == key)?;
            let value = unescaped(value)?;
            match (earlier.filter(|(_, entry)| entry.value == value).map(|(_, entry)| entry.millis), millis) {
                (Some(None), None) => {}
                (Some(Some(before)), Some(now)) => {
                    // The difference is negative if the TTL was renewed. No TTL is large enough to overflow.
                    let aged = before as i64 - now as i64;
                    if std::mem::replace(&mut self.aged, aged) != aged {
                        writeln!(text, "{AGED}{aged}ms {escaped_key}").expect("a string takes all text");
                    }
                }
                _ => add_row(&mut text, line, millis),
            }
        }
        if page.next.is_none() {
            self.add_deletions(&mut text, &unescaped(&page.end)?)?;
            // An empty end means the end of all keys, and must not be mistaken for the empty start key.
            self.position = Some(page.end.clone()).filter(|end| !end.is_empty());
        }
        Ok(text)
    }

    /// Records the base's remaining keys before `end` as deleted. An empty `end` means the end of all keys.
    fn add_deletions(&mut self, text: &mut String, end: &[u8]) -> Result<()> {
        while let Some((key, _)) = self.rows.next_if(|key| end.is_empty() || key < end)? {
            writeln!(text, "{DELETED}{}", escape(&key)).expect("a string takes all text");
        }
        Ok(())
    }
}

fn unescaped(text: &str) -> Result<Vec<u8>> {
    unescape(text).ok_or_else(|| Error::refused("the export has an unknown escape"))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, path::Path};

    use matrixkv_client::api::export::Next;
    use proptest::{collection, option, prelude::*, test_runner::RngSeed};

    use super::*;
    use crate::{
        Entry, Formats, Pairs, Repository,
        files::{parts::lock, writer::Writer},
        storage::temporary_repository,
    };

    /// Saves `pairs` in shards with the given `boundaries`. Two of every three shards are copied twice, as happens
    /// after a lost response, or after an export that fails before its last page.
    fn save(repository: &Repository, dir: &Path, base: Option<&Backup>, pairs: &Pairs, boundaries: &BTreeSet<Vec<u8>>) {
        let _lock = lock(repository, dir).unwrap();
        let mut backup = Backup::begun(repository, dir).unwrap();
        backup.since = base.map(|base| base.link().unwrap());
        let mut changes = base.map(Changes::new);
        for (number, end) in boundaries.iter().cloned().chain([Vec::new()]).enumerate() {
            let start = unescape(&backup.end).unwrap();
            let rows: Vec<_> = pairs.range(start..).filter(|(key, _)| end.is_empty() || **key < end).collect();
            let page_before = |next| Page {
                rows: rows.iter().map(|(key, entry)| format!("{}\t{}\n", escape(key), escape(&entry.value))).collect(),
                end: escape(&end),
                next,
                ttls: rows.iter().enumerate().filter_map(|(at, (_, entry))| Some((at, entry.millis?))).collect(),
                stamp: None,
                cluster_id: 7,
                error: String::new(),
            };
            let page = page_before(None);
            let broken = page_before(Some(Next { from: escape(&end), view: "1".into() }));
            let failed_attempt = [None, Some(&broken), Some(&page)][number % 3];
            let mut lines = all_rows(&page);
            for page in failed_attempt.into_iter().chain([&page]) {
                let Some(changes) = &mut changes else { break };
                changes.begin_file(&backup.end).unwrap();
                lines = changes.of_page(page).unwrap();
            }
            let mut writer = Writer::new(&backup, 7, None, &page.end).unwrap();
            writer.add(&lines, rows.len()).unwrap();
            writer.finish(&mut backup, None).unwrap();
        }
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        collection::vec(prop::sample::select(&b"#a \xff"[..]), 1..3)
    }

    fn state() -> impl Strategy<Value = (Pairs, BTreeSet<Vec<u8>>)> {
        let entry = (0..2_usize, option::of(1..4_u64)).prop_map(|(bytes, millis)| Entry {
            value: vec![b'\r'; bytes],
            millis,
            stamp: None,
        });
        (collection::btree_map(key(), entry, 0..16), collection::btree_set(key(), 0..4))
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_chain_gives_each_state_exactly(states in collection::vec(state(), 2..5), from in key()) {
            let (all, repository) = temporary_repository(Formats::default());
            let mut base = None;
            for (number, (pairs, boundaries)) in states.iter().enumerate() {
                let dir = all.path().join(number.to_string());
                save(&repository, &dir, base.as_ref(), pairs, boundaries);
                let backup = Backup::open(&repository, &dir).unwrap();
                prop_assert_eq!(backup.verify(), Ok(()));
                prop_assert_eq!(&Rows::new(&backup, &[]).batch(&[]).unwrap(), pairs);
                let later = Rows::new(&backup, &from).batch(&[]).unwrap();
                prop_assert_eq!(later, pairs.clone().split_off(&from));
                base = Some(backup);
            }
        }
    }
}
