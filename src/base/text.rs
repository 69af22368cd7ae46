//! The shared reader for user-supplied text files: configurations, rows, tokens, plans, profiles, targets and
//! histories.
//!
//! The reader accepts UTF-8, and UTF-16 with a byte order mark. Any other encoding is rejected with a line number,
//! since guessing the encoding could silently change keys and values.

#![allow(clippy::disallowed_types, reason = "reads the files that a command line names, before there is an Env")]

use std::{
    fs::File,
    io::{self, BufRead, BufReader, ErrorKind, Read},
    path::{Path, PathBuf},
};

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The Unicode byte order mark (BOM), as a decoded character.
pub const BYTE_ORDER_MARK: char = '\u{feff}';

/// The maximum size of a hand-written file, such as a configuration.
const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;

/// The maximum length of a line. A value of 60 MiB fits, even if every byte of it is escaped.
const LINE_BYTES_MAX: usize = 256 << 20;

/// Opens the file at `path` for reading, or standard input if `path` is `-`.
pub fn open(path: &Path) -> io::Result<Box<dyn Read>> {
    Ok(if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(expand_home(path))?) })
}

/// Opens a file like [`open`], but fails if it is longer than `bytes_max`. A regular file fails immediately, and a pipe
/// fails once the limit is exceeded.
pub fn open_limited(path: &Path, bytes_max: u64) -> io::Result<impl Read + use<>> {
    if path != Path::new("-") && expand_home(path).metadata()?.len() > bytes_max {
        return Err(too_large_error(bytes_max));
    }
    Ok(SizeLimitedReader { input: open(path)?, bytes_read: 0, bytes_max })
}

/// A reader that fails once more than `bytes_max` bytes have been read.
struct SizeLimitedReader {
    input: Box<dyn Read>,
    bytes_read: u64,
    bytes_max: u64,
}

impl Read for SizeLimitedReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.bytes_read += count as u64;
        if self.bytes_read > self.bytes_max { Err(too_large_error(self.bytes_max)) } else { Ok(count) }
    }
}

fn too_large_error(bytes_max: u64) -> io::Error {
    io::Error::new(ErrorKind::FileTooLarge, format!("it is larger than the limit of {} MiB", bytes_max >> 20))
}

/// Reads and decodes a small text file, such as a configuration or a token.
pub fn read(path: &Path) -> io::Result<String> {
    read_limited(path, SMALL_FILE_BYTES_MAX)
}

/// Reads a text file of at most `bytes_max` bytes with [`open_limited`], and decodes it with [`read_normalized_text`].
pub fn read_limited(path: &Path, bytes_max: u64) -> io::Result<String> {
    read_normalized_text(open_limited(path, bytes_max)?)
}

/// Decodes the whole input, converting CR and CRLF to LF. Byte order marks are stripped from the start of every line,
/// since `cat` leaves them there when it joins files.
pub fn read_normalized_text(input: impl Read) -> io::Result<String> {
    let mut text = String::new();
    for line in lines(input) {
        text.push_str(&line?.trim_start_matches(BYTE_ORDER_MARK).replace("\r\n", "\n").replace('\r', "\n"));
    }
    Ok(text)
}

/// Returns the lines of the input, each including its LF, with only one line in memory at a time. A byte order mark at
/// the start of the input is removed. Later ones and CRs are preserved, since they may be part of a value.
pub fn lines(input: impl Read) -> impl Iterator<Item = io::Result<String>> {
    // Pass invalid UTF-8 through unchanged, so that it causes an error instead of a replacement character.
    let mut input = BufReader::new(DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input));
    let numbered = (1..).map(move |number| read_line(&mut input, number));
    numbered.take_while(|line| !line.as_ref().is_ok_and(String::is_empty))
}

fn read_line(input: &mut impl BufRead, number: usize) -> io::Result<String> {
    let mut bytes = Vec::new();
    input.take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut bytes)?;
    if bytes.len() > LINE_BYTES_MAX {
        let message = format!("line {number} is longer than the limit of {} MiB", LINE_BYTES_MAX >> 20);
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    // Reject a zero byte in the first line, as a sign of UTF-16 without a byte order mark. Such text is often valid
    // UTF-8, and would produce keys with a zero byte next to each letter.
    if number == 1 && bytes.contains(&0) {
        return Err(encoding_error(number));
    }
    String::from_utf8(bytes).map_err(|error| {
        let before = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        encoding_error(number + before.iter().filter(|byte| **byte == b'\r').count())
    })
}

fn encoding_error(line: usize) -> io::Error {
    let message = format!("line {line}: the file is neither UTF-8 nor UTF-16 with a byte order mark; save it as UTF-8");
    io::Error::new(ErrorKind::InvalidData, message)
}

/// Replaces a leading `~` in `path` with the home directory. A shell does not expand it in `--cfg=~/x` or inside files.
/// A path that exists as written is returned unchanged, so that data in a directory named `~` are not abandoned.
pub fn expand_home(path: &Path) -> PathBuf {
    let rest = path.strip_prefix("~").ok().filter(|_| !path.exists());
    let expanded = rest.and_then(|rest| Some(std::env::home_dir().filter(|home| home.is_dir())?.join(rest)));
    expanded.unwrap_or_else(|| path.to_owned())
}

/// Returns an error hint about the first non-ASCII character in `line` that looks like an ASCII one. Word processors
/// and web pages leave such characters in copied text, and a parser error then points at something that looks correct.
pub fn lookalike_hint(line: &str) -> Option<String> {
    line.chars().filter(|letter| !letter.is_ascii()).find_map(|letter| {
        let (name, remedy) = match letter {
            '\u{a0}' | '\u{202f}' | '\u{2007}' => ("a no-break space", "type a plain space instead"),
            '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{ad}' | BYTE_ORDER_MARK => {
                ("an invisible character", "remove it")
            }
            '\u{2018}'..='\u{201f}' | '\u{ab}' | '\u{bb}' => ("a typographic quote", "type \" instead"),
            '\u{2010}'..='\u{2015}' | '\u{2212}' => ("a typographic dash", "type - instead"),
            '\u{ff01}'..='\u{ff5e}' => ("a full-width character", "type the plain one instead"),
            _ if letter.is_whitespace() => ("an unusual space", "type a plain space instead"),
            _ => return None,
        };
        Some(format!("it has {name} (U+{:04X}); {remedy}", u32::from(letter)))
    })
}

/// Escapes all control characters in `text`, so that a terminal displays them instead of interpreting them.
pub fn printable(text: &str) -> String {
    let text = replace_controls(text, |control| control.escape_debug().to_string());
    // Bidirectional control characters can reverse the display order of the rest of the line.
    let is_direction = |letter: char| matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let escape = |letter: char| if is_direction(letter) { letter.escape_unicode().to_string() } else { letter.into() };
    if text.contains(is_direction) { text.chars().map(escape).collect() } else { text }
}

/// Escapes a multi-line message like [`printable`], but preserves its newlines and tabs.
pub fn printable_lines(text: &str) -> String {
    let line = |line: &str| Vec::from_iter(line.split('\t').map(printable)).join("\t");
    Vec::from_iter(text.split('\n').map(line)).join("\n")
}

/// Replaces each control character in `text` with the result of `escape`.
pub fn replace_controls(text: &str, escape: impl Fn(char) -> String) -> String {
    let mut replaced = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() { replaced.push_str(&escape(letter)) } else { replaced.push(letter) }
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(order).collect()
    }

    #[test]
    fn terminal_control_sequences_are_escaped() {
        assert_eq!(printable("ä\x1b\u{202e}b"), r"ä\u{1b}\u{202e}b");
        assert_eq!(printable_lines("a\t\x1b\r\n\nb\n"), "a\t\\u{1b}\\r\n\nb\n");
    }

    #[test]
    fn each_encoding_and_line_end_gives_the_same_text() {
        // In UTF-16, U+4E0A and U+0A15 contain the byte of a line feed.
        for text in ["ключ\tзначение\n", "a = 1\n\nb = \"上ਕ🦀\"\nc", &"a long file\n".repeat(1000)] {
            for (mark, end) in ["", "\u{feff}"].into_iter().flat_map(|mark| ["\n", "\r\n", "\r"].map(|end| (mark, end)))
            {
                let saved = format!("{mark}{}", text.replace('\n', end));
                let wide = [utf16(&saved, u16::to_le_bytes), utf16(&saved, u16::to_be_bytes)];
                for bytes in wide.into_iter().filter(|_| !mark.is_empty()).chain([saved.into_bytes()]) {
                    assert_eq!(read_normalized_text(&bytes[..]).unwrap(), text, "{mark:?} {end:?}");
                }
            }
        }
        assert_eq!(read_normalized_text("\u{feff}a\n\u{feff}b\n".as_bytes()).unwrap(), "a\nb\n");
    }

    #[test]
    fn other_encodings_are_refused_with_the_line() {
        for (bytes, line) in [
            (&b"a\r\nb\r\nK\xf6ln\r\n"[..], 3),
            (b"a\r\xc4\xe3\xba\xc3\r", 2),
            (b"\xff\xfe\0\0a\0\0\0", 1),
            (b"\xef\xbb\xbfa\nK\xf6ln", 2),
            (b"a\0\t\0b\0\n\0", 1),
            (b"\0a\0\t\0b\0\n", 1),
        ] {
            let error = read_normalized_text(bytes).unwrap_err().to_string();
            assert!(error.starts_with(&format!("line {line}: ")) && error.ends_with("save it as UTF-8"), "{error}");
        }
    }

    #[test]
    fn lines_are_read_lazily() {
        let endless = "first\r\n".as_bytes().chain(io::repeat(b'\n'));
        assert_eq!(lines(endless).take(2).map(Result::unwrap).collect::<Vec<_>>(), ["first\r\n", "\n"]);
    }

    #[test]
    fn control_characters_become_escapes() {
        assert_eq!(printable("é\x1b[2J\u{9b}\r\n\\"), "é\\u{1b}[2J\\u{9b}\\r\\n\\");
    }
}
