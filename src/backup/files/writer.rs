//! Writes one file of a backup, in the format that [`parts`](super::parts) describes and validates.

use matrixkv_client::{
    api::export::Metadata,
    row_format::{FILE_HEADER_LINE, escape},
};
use matrixkv_etcd::rows::{RESERVED_RANGE_MARKER_VALUE, RESERVED_RANGE_START};

use super::{
    pairs::stamp_line,
    parts::{
        Backup, CLUSTER, ETCD_ROWS, INCREMENT, KEYS, LAST_LINE, METADATA, SINCE, SNAPSHOT_ID, WITHOUT_ETCD,
        is_unfinished, unfinished,
    },
};
use crate::{NewFile, Result};

/// Writes the rows of one shard into a temporary file, which gets its final name in [`Self::finish`].
pub(crate) struct Writer {
    file: Box<dyn NewFile>,
    /// The temporary name of the file.
    name: String,
    length: u64,
    sum: crc32fast::Hasher,
    /// The number of rows in the file, and of keys in its range. The two differ in an increment.
    rows: usize,
    keys: usize,
    etcd_rows: usize,
    /// Whether the writer has seen the row that reserves the range of the etcd layer.
    is_in_etcd_rows: bool,
    cluster: u64,
    snapshot_id: Option<String>,
    stamp: Option<u64>,
    /// The escaped start of the file's range.
    start: String,
    /// The escaped end of the file's range.
    pub end: String,
}

impl Writer {
    /// Starts the next file of `backup`, for the keys of `cluster` up to `end`.
    pub fn new(backup: &Backup, cluster: u64, snapshot_id: Option<&str>, end: &str) -> Result<Self> {
        Writer::in_slot(0, backup, cluster, snapshot_id, end)
    }

    /// Starts a file like [`Self::new`], under the temporary name for `slot`.
    pub fn in_slot(slot: usize, backup: &Backup, cluster: u64, snapshot_id: Option<&str>, end: &str) -> Result<Self> {
        let name = unfinished(slot);
        let file = backup.repository.create_text(&backup.dir.join(&name), &backup.next_path(backup.extension()))?;
        let sum = crc32fast::Hasher::new();
        let mut writer = Writer {
            file,
            name,
            length: 0,
            sum,
            rows: 0,
            keys: 0,
            etcd_rows: 0,
            is_in_etcd_rows: false,
            cluster,
            snapshot_id: snapshot_id.map(String::from),
            stamp: None,
            start: backup.end.clone(),
            end: end.into(),
        };
        let kind = if backup.since.is_some() { format!("{INCREMENT}\n") } else { String::new() };
        writer.write(&format!("{kind}{FILE_HEADER_LINE}\t{}\t{end}\n{CLUSTER}{cluster}\n", backup.end))?;
        if let Some(link) = &backup.since {
            writer.write(&format!("{SINCE}{}\n", serde_json::to_string(link).expect("a link is JSON")))?;
        }
        if let Some(snapshot_id) = snapshot_id {
            writer.write(&format!("{SNAPSHOT_ID}{snapshot_id}\n"))?;
        }
        Ok(writer)
    }

    fn write(&mut self, text: &str) -> Result<()> {
        self.sum.update(text.as_bytes());
        self.file.append(text.as_bytes())?;
        self.length += text.len() as u64;
        Ok(())
    }

    /// Writes the shard's stamp. The stamp must precede the rows, so that `ctl load` can read the file on its own.
    pub fn add_stamp(&mut self, stamp: u64) -> Result<()> {
        assert!(self.keys == 0 && self.stamp.is_none(), "a stamp follows rows or another stamp");
        self.stamp = Some(stamp);
        self.write(&stamp_line(self.stamp))
    }

    /// Appends the `lines` for a page that covers `keys` keys.
    pub fn add(&mut self, lines: &str, keys: usize) -> Result<()> {
        self.rows += lines.lines().filter(|line| !line.starts_with('#')).count();
        self.keys += keys;
        self.write(lines)
    }

    /// Counts the rows of the etcd layer among the `lines` of an exported page.
    pub fn count_etcd_rows(&mut self, lines: &str) {
        let first = format!("{}\t{}", escape(RESERVED_RANGE_START), escape(RESERVED_RANGE_MARKER_VALUE));
        for line in lines.split_terminator('\n') {
            self.is_in_etcd_rows |= line == first;
            self.etcd_rows += usize::from(self.is_in_etcd_rows);
        }
    }

    /// Makes the file durable under its final name, and adds it to `backup`. The caller passes `metadata` for the last
    /// file.
    pub fn finish(mut self, backup: &mut Backup, metadata: Option<Metadata>) -> Result<()> {
        assert!(self.start == backup.end, "a file does not begin where the backup ends");
        if backup.etcd_rows > 0 {
            // An earlier file has the row that reserves the etcd range, so all keys of this file belong to that range.
            self.etcd_rows = self.keys;
        }
        let json = metadata.as_ref().map(|metadata| serde_json::to_string(metadata).expect("the metadata are JSON"));
        let comments = [
            backup.since.is_some().then(|| format!("{KEYS}{}\n", self.keys)),
            (self.etcd_rows > 0).then(|| format!("{ETCD_ROWS}{}\n", self.etcd_rows)),
            backup.lacks_etcd_rows.then(|| format!("{WITHOUT_ETCD}\n")),
            json.map(|json| format!("{METADATA}{json}\n")),
        ];
        self.write(&comments.into_iter().flatten().collect::<String>())?;
        self.write(&format!("{LAST_LINE} {} {:08x}\n", self.rows, self.sum.clone().finalize()))?;
        if self.end.is_empty() {
            // Remove unused temporary files before the last file gets its name, because no command resumes a complete
            // backup.
            for name in backup.repository.names(&backup.dir)? {
                if is_unfinished(&name) && name != self.name {
                    backup.repository.remove(&backup.dir.join(name))?;
                }
            }
        }
        let path = backup.next_path(backup.extension());
        self.file.finish(&path)?;
        backup.metadata = metadata;
        backup.add_snapshot_id(self.snapshot_id.as_deref());
        backup.stamp = backup.stamp.max(self.stamp);
        backup.files.push(path);
        backup.rows += self.keys;
        backup.etcd_rows += self.etcd_rows;
        backup.bytes += self.length;
        backup.cluster = Some(self.cluster);
        backup.starts.push(std::mem::replace(&mut backup.end, self.end));
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test corrupts real files")]
mod tests {
    use std::fs;

    use super::*;
    use crate::{
        Formats,
        files::parts::{PROTECTED, lock},
        storage::temporary_repository,
    };

    #[test]
    fn a_damaged_file_is_reported() {
        let (dir, repository) = temporary_repository(Formats::default());
        let dir = dir.path();
        let mut backup = Backup::empty(&repository, dir);
        let _lock = lock(&repository, dir).unwrap();
        for (number, end) in ["g\\n", ""].into_iter().enumerate() {
            let mut writer = Writer::new(&backup, 7, Some("1.2"), end).unwrap();
            writer.add("h\t1\n# ttl 70ms\ni\t# end\n", 2).unwrap();
            assert_eq!(Backup::begun(&repository, dir).unwrap().shards(), number, "it is not complete yet");
            if end.is_empty() {
                writer.add(&format!("{PROTECTED}\n"), 0).unwrap();
            }
            writer.finish(&mut backup, None).unwrap();
        }
        let found = Backup::open_alone(&repository, dir).unwrap();
        assert_eq!((found.rows, found.cluster, found.lacks_users, found.gaps().len()), (4, Some(7), true, 1));
        let is_refused = |name: &str| {
            Backup::open_alone(&repository, dir)
                .is_err_and(|error| error.proves_loss() && error.to_string().contains(name))
        };
        let intact = fs::read(&found.files[1]).unwrap();
        for byte in 0..intact.len() - 1 {
            let mut corrupted = intact.clone();
            corrupted[byte] ^= 1;
            fs::write(&found.files[1], corrupted).unwrap();
            assert!(is_refused("000002.rows"), "a change of byte {byte}");
        }
        let mut first = backup.continued_to("g\\n".into());
        first.files = found.files[..1].to_vec();
        Writer::new(&first, 8, None, "").unwrap().finish(&mut first, None).unwrap();
        assert!(is_refused("000002.rows"), "it is of another cluster");
        fs::remove_file(&found.files[0]).unwrap();
        assert!(is_refused("000002.rows"), "the file before it is missing");
        // Under the first name, the second file has a valid checksum, but its range does not begin at the first key.
        fs::write(&found.files[0], intact).unwrap();
        assert!(is_refused("000001.rows"));
    }
}
