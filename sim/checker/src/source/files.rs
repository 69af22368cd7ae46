//! Finds and reads history files. Handles the store directories of Jepsen and Maelstrom, gzip, and size limits.

use std::{
    fs,
    io::{self, Cursor, ErrorKind, Read},
    path::{Path, PathBuf},
};

use flate2::read::MultiGzDecoder;

use crate::text;

/// The file names that may hold a run's history, the most complete first. Each may have a `.gz` suffix.
const NAMES: [&str; 5] = ["history.edn", "history.jsonl", "history.json", "history.txt", "jepsen.log"];

/// Jepsen's binary record of a run. An aborted run may have left nothing else.
const RECORD: &str = "test.jepsen";

/// How many directory levels to search below a store: two for `store/lin-kv/20240101T120000.000Z`, and one spare.
const FOLDER_DEPTH_MAX: usize = 3;

/// The magic bytes of unsupported archive and binary formats, each with its error message.
const PACKED: [(&[u8], &str); 5] = [
    (b"PK\x03\x04", "a zip archive; unpack it first"),
    (b"\x28\xb5\x2f\xfd", "packed with zstd; unpack it first"),
    (b"\xfd7zXZ", "packed with xz; unpack it first"),
    (b"BZh", "packed with bzip2; unpack it first"),
    (b"JEPSEN", "Jepsen's binary record of a test; check the history.edn beside it"),
];

/// The offset of the magic word `ustar` in a tar archive.
const TAR_MARK: usize = 257;

/// Size limits for a history after decompression. The line limit is high because a JSON array is often a single line.
const LIMITS: Limits = Limits { line_bytes: 256 << 20, bytes: 2048 << 20, lines: 50_000_000 };

/// Lists the histories at `path`: the file itself, the history in a run's directory, or those of all runs in a store.
pub fn find(path: &Path) -> io::Result<Vec<PathBuf>> {
    let folder = text::expand_home(path);
    if path == Path::new("-") || !folder.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let found = runs(&folder, FOLDER_DEPTH_MAX)?;
    if found.is_empty() {
        return Err(invalid(format!("the folder has none of {}, and no run that has one", NAMES.join(", "))));
    }
    Ok(found)
}

/// Lists the histories of the runs at most `depth` directories below `folder`. Symlinks such as `latest` are skipped,
/// because they would list a run twice. A run without a history is listed by its [`RECORD`], so that it is reported as
/// an error instead of being silently skipped.
fn runs(folder: &Path, depth: usize) -> io::Result<Vec<PathBuf>> {
    let mut files = NAMES.iter().flat_map(|name| [folder.join(name), folder.join(format!("{name}.gz"))]);
    if let Some(file) = files.find(|file| file.is_file()) {
        return Ok(vec![file]);
    }
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if depth > 0 && entry.file_type()?.is_dir() {
            found.extend(runs(&entry.path(), depth - 1)?);
        }
    }
    if found.is_empty() && folder.join(RECORD).is_file() {
        found.push(folder.join(RECORD));
    }
    found.sort();
    Ok(found)
}

/// Reads the text of the single history at `path`, or of standard input if `path` is `-`.
pub fn read(path: &Path) -> io::Result<String> {
    match &find(path)?[..] {
        [file] if file.ends_with(RECORD) => Err(invalid(format!(
            "Jepsen's binary {RECORD} cannot be checked; the run needs one of {}",
            NAMES.join(", ")
        ))),
        [file] => decode(text::open(file)?),
        files => Err(invalid(format!("the folder has {} runs; name one of them", files.len()))),
    }
}

/// Reads `input` as text, decompressing it if it is gzipped.
pub fn decode(input: impl Read) -> io::Result<String> {
    let (start, input) = peek(input)?;
    if start.starts_with(b"\x1f\x8b") { unpacked(Gzip(MultiGzDecoder::new(input))) } else { unpacked(input) }
}

fn unpacked(input: impl Read) -> io::Result<String> {
    let (start, input) = peek(input)?;
    if let Some((_, kind)) = PACKED.iter().find(|(mark, _)| start.starts_with(mark)) {
        return Err(invalid(format!("the file is {kind}")));
    }
    if start.get(TAR_MARK..) == Some(b"ustar") && start.contains(&0) {
        return Err(invalid("the file is a tar archive; unpack it, and check the folder".into()));
    }
    text::read_normalized_text(Limited { input, limits: LIMITS, seen: Limits::default(), last: 0 })
}

/// Returns the first bytes of `input`, and a reader that still yields all of it.
fn peek(mut input: impl Read) -> io::Result<(Vec<u8>, impl Read)> {
    let mut start = Vec::new();
    input.by_ref().take(TAR_MARK as u64 + 5).read_to_end(&mut start)?;
    Ok((start.clone(), Cursor::new(start).chain(input)))
}

fn invalid(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

/// A gzip decoder with clearer error messages.
struct Gzip<R>(MultiGzDecoder<R>);

impl<R: Read> Read for Gzip<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof => invalid("the gzip file was cut off".into()),
            ErrorKind::InvalidInput | ErrorKind::InvalidData => invalid("the gzip file is damaged".into()),
            _ => error,
        })
    }
}

#[derive(Clone, Copy, Default)]
struct Limits {
    line_bytes: usize,
    bytes: usize,
    lines: usize,
}

/// A reader that fails as soon as its input exceeds a limit.
struct Limited<R> {
    input: R,
    limits: Limits,
    seen: Limits,
    /// The last nonzero byte. Zero bytes are ignored so that CRLF is also recognized in UTF-16.
    last: u8,
}

impl<R: Read> Read for Limited<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        let Self { limits, seen, last, .. } = self;
        seen.bytes += count;
        for byte in &buffer[..count] {
            seen.lines += usize::from(*byte == b'\r' || *byte == b'\n' && *last != b'\r');
            seen.line_bytes = if matches!(byte, b'\r' | b'\n') { 0 } else { seen.line_bytes + 1 };
            *last = if *byte == 0 { *last } else { *byte };
            if seen.line_bytes > limits.line_bytes {
                let (line, most) = (seen.lines + 1, limits.line_bytes >> 20);
                return Err(invalid(format!("line {line} is longer than the limit of {most} MiB")));
            }
        }
        match *limits {
            Limits { bytes, .. } if seen.bytes > bytes => {
                Err(invalid(format!("it is larger than the limit of {} MiB", bytes >> 20)))
            }
            Limits { lines, .. } if seen.lines > lines => Err(invalid(format!("it has over {lines} lines, the limit"))),
            _ => Ok(count),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_input_is_refused_at_its_limit() {
        let refusal = |input: &mut dyn Read, bytes| {
            let limits = Limits { line_bytes: 1 << 20, bytes, lines: 1000 };
            text::read_normalized_text(Limited { input, limits, seen: Limits::default(), last: 0 })
                .unwrap_err()
                .to_string()
        };
        let mut third = "a\r\nb\r".as_bytes().chain(io::repeat(b'c'));
        assert_eq!(refusal(&mut third, 2 << 20), "line 3 is longer than the limit of 1 MiB");
        assert_eq!(refusal(&mut io::repeat(b'\n'), 2 << 20), "it has over 1000 lines, the limit");
        let lines = ("a".repeat(1 << 19) + "\n").repeat(3);
        assert_eq!(refusal(&mut lines.as_bytes(), 1 << 20), "it is larger than the limit of 1 MiB");
    }
}
