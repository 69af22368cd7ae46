//! The files of a backup. Each has the rows of one shard, as [`crate::http::rows`] writes them. Its first line names
//! the range of its keys; its last line has the number of rows and a checksum.
//!
//! A file gets its name when it is complete, and begins where the one before it ends. So the files of a folder are
//! always the beginning of a backup, and all of it if the last one ends at the end of all keys.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
};

use crate::http::rows::FIRST_LINE;

/// The last line begins with this.
const LAST_LINE: &str = "# end";

/// A complete file. Its keys are escaped.
pub(super) struct Part {
    pub path: PathBuf,
    /// The end of its keys, where the next file begins; empty at the end of all keys.
    pub end: String,
    pub rows: usize,
}

fn path(folder: &Path, number: usize) -> PathBuf {
    folder.join(format!("{number:06}.rows"))
}

/// Creates the folder if it is missing, and locks it until the file is dropped. Two backups at once would write into
/// one file.
pub(super) fn lock(folder: &Path) -> Result<File, String> {
    let locked = fs::create_dir_all(folder).and_then(|()| {
        let lock = File::create(folder.join("lock"))?;
        lock.try_lock()?;
        Ok(lock)
    });
    locked.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => format!("another backup into {} is under way", folder.display()),
        _ => format!("{}: {error}", folder.display()),
    })
}

/// The complete files in `folder`, in order. An error names a damaged one.
pub(super) fn read_all(folder: &Path) -> Result<Vec<Part>, String> {
    let mut parts: Vec<Part> = Vec::new();
    loop {
        let path = path(folder, parts.len() + 1);
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(parts),
            Err(error) => return Err(format!("{}: {error}", path.display())),
        };
        let from = parts.last().map_or("", |part| part.end.as_str());
        let (end, rows) = check(&text, from).ok_or_else(|| {
            format!("{} is damaged, or does not follow the file before it; remove it and all after it", path.display())
        })?;
        parts.push(Part { path, end, rows });
    }
}

/// The end of the keys and the number of rows of a file that begins at `from`, if it is sound.
fn check(text: &[u8], from: &str) -> Option<(String, usize)> {
    let text = std::str::from_utf8(text).ok()?;
    let (before, last) = text.split_at(text.trim_end().rfind('\n')? + 1);
    let (rows, sum) = last.trim_end().strip_prefix(LAST_LINE)?.trim_start().split_once(' ')?;
    let begins = format!("{FIRST_LINE}\t{from}\t");
    let (end, _) = before.strip_prefix(&begins)?.split_once('\n')?;
    let counted = before.lines().count() - 1;
    let is_sound = sum == format!("{:08x}", crc32fast::hash(before.as_bytes())) && rows == counted.to_string();
    is_sound.then(|| (end.to_owned(), counted))
}

/// Writes a file of the rows of one shard. It gets its name in the end.
pub(super) struct Writer {
    file: File,
    unfinished: PathBuf,
    sum: crc32fast::Hasher,
    pub rows: usize,
}

impl Writer {
    /// Begins the file for the keys from `from` to `end`.
    pub fn new(folder: &Path, from: &str, end: &str) -> io::Result<Writer> {
        let unfinished = folder.join("unfinished");
        let file = File::create(&unfinished)?;
        let mut writer = Writer { file, unfinished, sum: crc32fast::Hasher::new(), rows: 0 };
        writer.write(&format!("{FIRST_LINE}\t{from}\t{end}\n"))?;
        Ok(writer)
    }

    fn write(&mut self, text: &str) -> io::Result<()> {
        self.sum.update(text.as_bytes());
        self.file.write_all(text.as_bytes())
    }

    /// Adds lines of rows.
    pub fn add(&mut self, rows: &str) -> io::Result<()> {
        self.rows += rows.lines().count();
        self.write(rows)
    }

    /// The file is complete: it is durable, and has the name of this number.
    pub fn finish(mut self, folder: &Path, number: usize) -> io::Result<()> {
        let sum = self.sum.finalize();
        self.file.write_all(format!("{LAST_LINE} {} {sum:08x}\n", self.rows).as_bytes())?;
        self.file.sync_all()?;
        fs::rename(&self.unfinished, path(folder, number))?;
        File::open(folder)?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_is_reported() {
        let folder = std::env::temp_dir().join(format!("matrixkv-parts-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        for (number, (from, end)) in [("", "g\\n"), ("g\\n", "")].into_iter().enumerate() {
            let mut writer = Writer::new(&folder, from, end).unwrap();
            writer.add("h\t1\ni\t# end\n").unwrap();
            writer.add("").unwrap();
            assert_eq!(read_all(&folder).unwrap().len(), number, "it is not complete yet");
            writer.finish(&folder, number + 1).unwrap();
        }
        let parts = read_all(&folder).unwrap();
        assert_eq!(parts.iter().map(|part| (part.end.as_str(), part.rows)).collect::<Vec<_>>(), [("g\\n", 2), ("", 2)]);
        let sound = fs::read(&parts[1].path).unwrap();
        for place in [3, 20, sound.len() / 2, sound.len() - 3] {
            let mut damaged = sound.clone();
            damaged[place] ^= 1;
            fs::write(&parts[1].path, damaged).unwrap();
            assert!(read_all(&folder).is_err_and(|why| why.contains("000002.rows")), "a change of byte {place}");
        }
        // The second file would follow itself, but does not begin where the keys do.
        fs::write(&parts[0].path, sound).unwrap();
        assert!(read_all(&folder).is_err_and(|why| why.contains("000001.rows")));
        fs::remove_dir_all(&folder).unwrap();
    }
}
