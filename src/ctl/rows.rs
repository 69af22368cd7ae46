//! Parses the key-value files of `load` and `verify`: TSV, TSV with escapes, or CSV.
//!
//! Invariants:
//! - a file whose first row has a TAB is read literally, unless an option or the header of escaped rows says otherwise.
//!   Ambiguous input is rejected, and the error lists the options that resolve the ambiguity;
//! - the whole file is read before a key is written, so a file with a bad line writes nothing;
//! - a file with escaped rows comes from our own tools, which terminate every line. If its last line is unterminated,
//!   the file is rejected as truncated (test `a_truncated_export_never_yields_a_partial_value`).

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind, Read},
    path::{Path, PathBuf},
    sync::LazyLock,
};

use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use clap::{Args, ValueEnum};
use matrixkv_backup::{END_OF_ESCAPES, INCREMENT, PairReader, Pairs};
use matrixkv_base::text::{self, BYTE_ORDER_MARK};
use matrixkv_client::row_format::FILE_HEADER_LINE;

use super::csv::{self, CsvRecord};
use crate::memory;

/// Common names for the key column in a header row.
const KEY_COLUMN_NAMES: [&str; 4] = ["key", "keys", "id", "name"];
const VALUE_COLUMN_NAMES: [&str; 4] = ["value", "values", "val", "data"];

/// The approximate memory overhead of one row, in bytes, on top of its key and value.
const ROW_OVERHEAD_BYTES: u64 = 200;

/// The last line on which a header row is detected. A header may come below a title.
const HEADER_SEARCH_LINES_MAX: usize = 10;

const HEADER_BELOW_TITLE_ERROR: &str = "this looks like a header row below a title; remove the rows above it and give --header, or give \
                     --no-header to load them all as keys";
const TITLE_ROW_ERROR: &str =
    "this first row has no value and looks like a title; --header skips it, --no-header loads it";
const HEADER_ROW_ERROR: &str = "this looks like a header row; --header skips it, --no-header loads it";
const SWAPPED_COLUMNS_ERROR: &str = "this header row has the value before the key; swap the columns, or give --no-header to load \
                       this row and the others as they are";
const QUOTED_FIELD_ERROR: &str =
    "a field is in quotes; --format csv removes those of a spreadsheet, --format tsv keeps them";
const EXTRA_COLUMN_ERROR: &str = "the row has a further TAB; --format csv drops empty columns, --format tsv makes the TAB and \
                            all behind it part of the value";
const PADDED_KEY_ERROR: &str = "the key begins or ends with a space; remove it, or give --format tsv to keep it";
const CONTROL_CHAR_ERROR: &str =
    "the row has a CR or a zero byte within it; --format tsv makes that part of the key or the value";
const PADDED_SEPARATOR_ERROR: &str =
    "a space stands beside the separator; remove it, or give --format csv to make it part of the key or the value";

const HEADER_SKIPPED_WARNING: &str = "the header row is skipped; --no-header makes a key of it";
const MISSING_CLOSING_LINE_WARNING: &str =
    "the escaped rows that begin here have no closing line, so the file may have been cut off";

const FILE_TOO_LARGE_HINT: &str =
    "the rows may take a third of the memory of this process; use a larger machine, or smaller files";

/// The advice in the error message for a file that was truncated in the middle of a line. It follows the word "to".
const TRUNCATION_HINT: &str =
    "load or verify the whole lines, remove the last one, as in `sed '$d' FILE | matrixkv ctl load -`";

/// A file of rows and its layout.
#[derive(Clone, Debug, Default, Args)]
pub struct RowsFile {
    /// The file, in UTF-8, or in UTF-16 with a byte order mark; - is standard input
    file: PathBuf,
    /// The format of the file. The default is tsv if its first row has a TAB, and csv otherwise
    #[arg(long, value_enum)]
    format: Option<RowFileFormat>,
    /// Read the file as CSV, with this character between key and value; write `tab` for the tab character
    #[arg(long, value_name = "CHARACTER", value_parser = parse_separator)]
    separator: Option<char>,
    /// Skip the first row, which names the columns
    #[arg(long)]
    header: bool,
    /// The first row is a key, whatever it looks like
    #[arg(long, conflicts_with = "header")]
    no_header: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RowFileFormat {
    /// KEY TAB VALUE, taken literally, without CSV quoting
    Tsv,
    /// CSV as spreadsheets export it: fields may be quoted, and are separated by a comma, a semicolon or a TAB
    Csv,
}

fn parse_separator(text: &str) -> Result<char> {
    let letter = if matches!(text, "tab" | "\\t") { Some('\t') } else { text.parse().ok() };
    letter.filter(|letter| !"\"\r\n".contains(*letter)).context("expected one character, or `tab`")
}

/// Each warning, mapped to the number of the first line that caused it.
type FirstLineByWarning = BTreeMap<&'static str, usize>;

impl RowsFile {
    /// Reads all key-value pairs from the file, and prints any warnings. An error includes the line number.
    pub(super) fn read(&self) -> Result<Pairs> {
        let input = text::open_limited(&self.file, input_file_bytes_max())
            .map_err(|error| anyhow!(self.describe_io_error(&error)))?;
        let (pairs, warnings) = self.parse(input)?;
        for (warning, line) in warnings {
            eprintln!("matrixkv: warning: {}:{line}: {warning}", self.name());
        }
        Ok(pairs)
    }

    fn name(&self) -> String {
        if self.file == Path::new("-") { "standard input".into() } else { self.file.display().to_string() }
    }

    fn describe_io_error(&self, error: &io::Error) -> String {
        let advice =
            if error.kind() == ErrorKind::FileTooLarge { format!(": {FILE_TOO_LARGE_HINT}") } else { String::new() };
        format!("{}: {error}{advice}", self.name())
    }

    pub(super) fn parse(&self, input: impl Read) -> Result<(Pairs, FirstLineByWarning)> {
        if self.format == Some(RowFileFormat::Tsv) && self.separator.is_some() {
            bail!("--separator is for CSV, and --format tsv has TABs");
        }
        let unreadable = |error| self.describe_io_error(&error);
        let mut rows = RowParser::new(self);
        let mut bytes = 0;
        let memory_max = input_file_bytes_max();
        for (index, chunk) in text::lines(input).enumerate() {
            // Invalid UTF-8 may mean that the file was truncated in the middle of a character.
            let chunk =
                chunk.map_err(|error| match rows.has_seen_escaped_block && error.kind() == ErrorKind::InvalidData {
                    true => anyhow!("{}. Or it was cut off in that line: to {TRUNCATION_HINT}", unreadable(error)),
                    false => anyhow!(unreadable(error)),
                })?;
            rows.parse_chunk(&chunk, index == 0).with_context(|| format!("{}:{}", self.name(), rows.row_start_line))?;
            bytes += chunk.len() as u64;
            let memory = bytes + ROW_OVERHEAD_BYTES * rows.reader.pairs.len() as u64;
            ensure!(
                memory <= memory_max,
                "{}:{}: too many rows: {FILE_TOO_LARGE_HINT}",
                self.name(),
                rows.row_start_line
            );
        }
        ensure!(!rows.record.has_open_quote(), "{}:{}: a quote is never closed", self.name(), rows.row_start_line);
        if let Some(line) = rows.escaped_block_start_line {
            rows.warnings.insert(MISSING_CLOSING_LINE_WARNING, line);
        }
        Ok((rows.reader.pairs, rows.warnings))
    }
}

/// Returns the limit, in bytes, for both the size of an input file and the memory of its parsed rows. It is a third of
/// the usable memory, because all rows are held at once, and loading them into the cluster needs more memory still.
fn input_file_bytes_max() -> u64 {
    static INPUT_FILE_BYTES_MAX: LazyLock<u64> =
        LazyLock::new(|| memory::usable_memory_bytes().map_or(u64::MAX, |bytes| bytes / 3));
    *INPUT_FILE_BYTES_MAX
}

#[derive(Clone, Copy)]
enum DelimitedFormat {
    Tsv,
    Csv(char),
}

/// The state of parsing one file.
struct RowParser<'a> {
    file_options: &'a RowsFile,
    /// The file's layout, detected from the first non-blank line.
    detected_format: Option<DelimitedFormat>,
    reader: PairReader,
    record: CsvRecord,
    warnings: FirstLineByWarning,
    /// The number of lines parsed so far.
    line: usize,
    /// The number of the line on which the current row starts.
    row_start_line: usize,
    has_rows: bool,
    /// The line number of the first row, if that row has no value and is the only row so far. Such a row may be a
    /// title.
    possible_title_line_number: Option<usize>,
    /// Whether the file has had a block of rows with backslash escapes, which shows that a MatrixKV tool wrote it. This
    /// stays set after the block ends, since `ctl scan` may print later pages of the same file without escapes.
    has_seen_escaped_block: bool,
    /// The line number of the header with which `ctl scan` opened a block of escaped rows, until the line that closes
    /// the block is seen.
    escaped_block_start_line: Option<usize>,
}

impl<'a> RowParser<'a> {
    fn new(options: &'a RowsFile) -> Self {
        let (reader, record, warnings) = Default::default();
        RowParser {
            file_options: options,
            detected_format: None,
            reader,
            record,
            warnings,
            line: 0,
            row_start_line: 0,
            has_rows: false,
            possible_title_line_number: None,
            has_seen_escaped_block: false,
            escaped_block_start_line: None,
        }
    }

    /// Parses the input up to and including the next LF. A CR terminates a line in CSV and in a file without any LF.
    /// Elsewhere it is data.
    fn parse_chunk(&mut self, chunk: &str, is_first: bool) -> Result<()> {
        let has_cr_ends = is_first && !chunk.ends_with('\n');
        let mut rest = chunk;
        while !rest.is_empty() {
            let first_line = &rest[..first_line_length(rest)];
            if self.detected_format.is_none() && !first_line.trim().is_empty() {
                self.detected_format = Some(self.detect_layout(first_line, rest)?);
            }
            // If the file has only a single row, a carriage return in it may be part of the value rather than a line
            // ending.
            let is_one_row = rest.len() == chunk.len() && !rest[first_line.len()..].contains(['\t', '\r']);
            let is_data = matches!(self.detected_format, Some(DelimitedFormat::Tsv)) && (!has_cr_ends || is_one_row);
            let (line, others) = rest.split_at(if is_data { rest.len() } else { first_line.len() });
            self.parse_line(line)?;
            rest = others;
        }
        Ok(())
    }

    /// Detects the file's layout from `line`, which is the first line of `chunk`.
    fn detect_layout(&mut self, line: &str, chunk: &str) -> Result<DelimitedFormat> {
        self.row_start_line = self.line + 1;
        let RowsFile { format, separator, .. } = *self.file_options;
        let has_tab = if chunk.ends_with('\n') { chunk } else { line }.contains('\t');
        ensure!(
            line.trim_end() != INCREMENT,
            "this file has only the changes of an incremental backup; `ctl restore` takes its folder"
        );
        if PairReader::is_header(line) || format == Some(RowFileFormat::Tsv) {
            return Ok(DelimitedFormat::Tsv);
        }
        if let Some(separator) = separator.or_else(|| parse_separator_directive(line)) {
            return Ok(DelimitedFormat::Csv(separator));
        }
        match (format, &csv::unquoted_separators(line, &['\t', ',', ';'])[..]) {
            (None, _) if has_tab => Ok(DelimitedFormat::Tsv),
            (_, [separator] | [separator @ '\t', ..]) => Ok(DelimitedFormat::Csv(*separator)),
            (_, []) => bail!("no TAB between key and value, and no comma or semicolon either"),
            _ => bail!("a comma or a semicolon may be between key and value; give --separator"),
        }
    }

    fn parse_line(&mut self, line: &str) -> Result<()> {
        self.line += 1;
        if self.record.has_open_quote() {
            return self.parse_csv_line(line);
        }
        self.row_start_line = self.line;
        // Strip byte order marks on any line, since `cat` keeps those of the files that it joins.
        let line = if self.reader.is_escaped { line } else { line.trim_start_matches(BYTE_ORDER_MARK) };
        if matches!(self.detected_format, Some(DelimitedFormat::Csv(_))) {
            self.parse_csv_line(line)
        } else {
            self.parse_tsv_line(line)
        }
    }

    fn parse_tsv_line(&mut self, line: &str) -> Result<()> {
        let has_end = line.ends_with(['\n', '\r']);
        let line = line.strip_suffix('\n').unwrap_or(line);
        let line = line.strip_suffix('\r').unwrap_or(line);
        let row = self.reader.row(line);
        self.has_seen_escaped_block |= self.reader.is_escaped;
        // Track whether a block of rows still lacks its closing line, which would mean that the file is truncated. Only
        // `ctl scan` writes this exact header, and it always ends the block with a closing line. Other tools write a
        // longer header and no closing line.
        if line == FILE_HEADER_LINE {
            self.escaped_block_start_line.get_or_insert(self.row_start_line);
        } else if !self.reader.is_escaped {
            self.escaped_block_start_line = None;
        }
        // If the file is truncated, report that instead of the last line's parse error, which the truncation may have
        // caused. The `END_OF_ESCAPES` line may lack its newline: a shell's `$(...)` strips the final newline, and all
        // rows before that line are complete.
        if self.has_seen_escaped_block && !has_end && line != END_OF_ESCAPES {
            bail!(
                "the last line has no line end, so the file seems to be cut off. To {TRUNCATION_HINT}. If that line is whole, \
                 add its line end"
            );
        }
        let Some((key, value)) = row.map_err(Error::msg)? else { return Ok(()) };
        if self.should_skip_row(key, value, false)? {
            return Ok(());
        }
        if self.file_options.format.is_none() && !self.reader.is_escaped {
            reject_if_ambiguous(is_quoted(key) || is_quoted(value), QUOTED_FIELD_ERROR)?;
            reject_if_ambiguous(line.contains(['\r', '\0']), CONTROL_CHAR_ERROR)?;
            reject_if_ambiguous(value.contains('\t'), EXTRA_COLUMN_ERROR)?;
            reject_if_ambiguous(has_surrounding_spaces(key), PADDED_KEY_ERROR)?;
        }
        self.reader.insert(key, value).map_err(Error::msg)
    }

    fn parse_csv_line(&mut self, line: &str) -> Result<()> {
        let Some(DelimitedFormat::Csv(separator)) = self.detected_format else { unreachable!("only CSV has records") };
        let is_announcement = !self.has_rows && parse_separator_directive(line).is_some();
        let Some(fields) = self.record.push(line, separator)? else { return Ok(()) };
        match &fields[..] {
            _ if is_announcement => Ok(()),
            [first, others @ ..] if others.is_empty() && first.trim().is_empty() => Ok(()),
            _ if fields.iter().all(String::is_empty) => Ok(()),
            [key, value, others @ ..] if others.iter().all(String::is_empty) => {
                if self.should_skip_row(key, value, true)? {
                    return Ok(());
                }
                let has_spaces = key.ends_with(' ') || value.starts_with(' ');
                reject_if_ambiguous(has_spaces && self.file_options.format.is_none(), PADDED_SEPARATOR_ERROR)?;
                self.reader.insert(key, value).map_err(Error::msg)
            }
            _ => bail!(
                "expected a key and a value with {separator:?} between them, and found {} field(s); a field with a \
                 {separator:?} needs quotes",
                fields.len()
            ),
        }
    }

    /// Returns whether this row is a header that must be skipped. A CSV row `key,value` counts as one even without
    /// `--header`. Any other row that looks like a header or a title is an error, unless an option says how to treat
    /// it.
    fn should_skip_row(&mut self, key: &str, value: &str, is_csv: bool) -> Result<bool> {
        let is_first = !std::mem::replace(&mut self.has_rows, true);
        let is_skipped = is_first && self.file_options.header;
        let is_far_down = !is_first && self.row_start_line > HEADER_SEARCH_LINES_MAX;
        if self.file_options.no_header || self.reader.is_escaped || is_far_down {
            return Ok(is_skipped);
        }
        let names = [key, value].map(column_name);
        reject_if_ambiguous(
            is_first && VALUE_COLUMN_NAMES.contains(&&*names[0]) && KEY_COLUMN_NAMES.contains(&&*names[1]),
            SWAPPED_COLUMNS_ERROR,
        )?;
        let is_header = is_header(key, value);
        // Detect a title row: a first row without a value, followed by a row with one. That is how a spreadsheet saves
        // a title. In a list of keys without values, by contrast, the next row has no value either.
        let title = self.possible_title_line_number.take();
        if is_first && value.trim_matches('\t').is_empty() {
            self.possible_title_line_number = Some(self.row_start_line);
        }
        if self.file_options.header {
            reject_if_ambiguous(is_header && title.is_some(), HEADER_BELOW_TITLE_ERROR)?;
            return Ok(is_skipped);
        }
        if is_first && is_csv && names == ["key", "value"] {
            self.warnings.insert(HEADER_SKIPPED_WARNING, self.row_start_line);
            return Ok(true);
        }
        reject_if_ambiguous(is_header, if is_first { HEADER_ROW_ERROR } else { HEADER_BELOW_TITLE_ERROR })?;
        if let Some(line) = title.filter(|_| !value.is_empty()) {
            self.row_start_line = line;
            bail!(TITLE_ROW_ERROR);
        }
        Ok(false)
    }
}

fn reject_if_ambiguous(is_ambiguous: bool, message: &'static str) -> Result<()> {
    ensure!(!is_ambiguous, message);
    Ok(())
}

fn has_surrounding_spaces(key: &str) -> bool {
    key.starts_with(' ') || key.ends_with(' ')
}

fn column_name(field: &str) -> String {
    field.trim().trim_matches('"').to_lowercase()
}

fn is_header(key: &str, value: &str) -> bool {
    let is_name = |name: String| KEY_COLUMN_NAMES.contains(&&*name) || VALUE_COLUMN_NAMES.contains(&&*name);
    is_name(column_name(key)) && is_name(column_name(value))
}

/// Returns whether `load` might reject this row as ambiguous if it were written without escapes: it looks like a header
/// line, a field looks quoted, or the key has surrounding spaces.
pub(super) fn is_ambiguous_row(key: &str, value: &str) -> bool {
    is_quoted(key) || is_quoted(value) || has_surrounding_spaces(key) || is_header(key, value)
}

/// Returns the length in bytes of the first line, including its terminator: LF, CR or CRLF.
fn first_line_length(text: &str) -> usize {
    text.find(['\r', '\n']).map_or(text.len(), |end| end + if text[end..].starts_with("\r\n") { 2 } else { 1 })
}

/// Parses the separator from an Excel-style first line such as `sep=;`.
fn parse_separator_directive(line: &str) -> Option<char> {
    line.trim_end_matches(['\r', '\n']).strip_prefix("sep=")?.parse().ok().filter(|separator| *separator != '\t')
}

/// Returns whether `field` looks as if a spreadsheet had quoted it.
fn is_quoted(field: &str) -> bool {
    let inner = field.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    inner.is_some_and(|inner| !inner.replace("\"\"", "").contains('"'))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestArgs {
        #[command(flatten)]
        file: RowsFile,
    }

    /// Parses `text`, and returns the rows as `key=value` joined by `|`, together with the warnings.
    fn parse(options: &str, text: &str) -> Result<(String, Vec<&'static str>)> {
        let file = TestArgs::parse_from(["load", "rows"].into_iter().chain(options.split_whitespace())).file;
        let (pairs, warnings) = file.parse(text.as_bytes())?;
        let rows: Vec<_> = pairs.into_iter().map(|(key, entry)| [key, entry.value].join(&b'=')).collect();
        Ok((String::from_utf8(rows.join(&b'|')).unwrap(), warnings.into_keys().collect()))
    }

    /// Returns the message with which `text` is rejected.
    fn parse_error(options: &str, text: &str) -> String {
        format!("{:#}", parse(options, text).unwrap_err())
    }

    #[test]
    fn every_layout_parses_to_the_same_rows() {
        for (options, text) in [
            ("", "a\t1\nb\t2"),
            ("", "\u{feff}a\t1\r\n\u{feff}b\t2\r\n"),
            ("", "a\t1\rb\t2\r"),
            ("", "\ra\t1\r\rb\t2"),
            ("", "\n  \na\t1\n\t\n\r\nb\t2\n\n"),
            ("", "a,1\nb,2\n"),
            ("", "a;1;;\r;;\r\"b\";\"2\"\r"),
            ("", "sep=|\r\na|1\r\n\r\nb|2\r\n"),
            ("", "\u{feff}# matrixkv rows\t\t\r\n# a comment\r\n\r\n\\x61\t1\r\nb\t2\r\n"),
            ("--header", "\nfirst\tsecond\na\t1\nb\t2\n"),
            ("--header", "first;second\na;1\nb;2\n"),
            ("--format csv", "\"a\"\t1\nb\t\"2\"\n"),
            ("--separator :", "a:1\nb:2\n"),
        ] {
            assert_eq!(parse(options, text).unwrap(), ("a=1|b=2".into(), vec![]), "{options} {text:?}");
        }
    }

    #[test]
    fn quoted_csv_fields_may_contain_separators_quotes_and_newlines() {
        let rows = parse("", "\"a;,\",\"x\"\"y\r\n\n\u{feff}z\"\nb,5\" disk\nc,\n").unwrap().0;
        assert_eq!(rows, "a;,=x\"y\r\n\n\u{feff}z|b=5\" disk|c=");
        assert_eq!(parse("--separator ;", "a;1,5\n").unwrap().0, "a=1,5");
        assert_eq!(parse("--format csv", "a\t\"[\"\"x\"\"]\"\n").unwrap().0, "a=[\"x\"]");
    }

    #[test]
    fn tsv_rows_are_read_literally() {
        for (text, rows) in [("#a\tC:\\new,1;2\n", "#a=C:\\new,1;2"), ("a\t\nb\t\n", "a=|b=")] {
            assert_eq!(parse("", text).unwrap(), (rows.into(), vec![]), "{text:?}");
        }
    }

    #[test]
    fn ambiguous_file_is_rejected_unless_an_option_resolves_the_ambiguity() {
        for (text, line, message, options, rows) in [
            ("key\tvalue\na\t1\n", 1, HEADER_ROW_ERROR, "--header", "a=1"),
            ("key\tvalue\na\t1\n", 1, HEADER_ROW_ERROR, "--no-header", "a=1|key=value"),
            ("id, name\nname,data\n", 1, HEADER_ROW_ERROR, "--header", "name=data"),
            ("value,key\n1,a\n", 1, SWAPPED_COLUMNS_ERROR, "--no-header", "1=a|value=key"),
            ("title,\nkey,value\n", 2, HEADER_BELOW_TITLE_ERROR, "--no-header", "key=value|title="),
            ("Report\t\n\t\na\t1\n", 1, TITLE_ROW_ERROR, "--header", "a=1"),
            ("\"a\"\t\"1\"\n", 1, QUOTED_FIELD_ERROR, "--format csv", "a=1"),
            ("a\t\"[\"\"x\"\"]\"\n", 1, QUOTED_FIELD_ERROR, "--format tsv", "a=\"[\"\"x\"\"]\""),
            ("a\t1\t2\n", 1, EXTRA_COLUMN_ERROR, "--format tsv", "a=1\t2"),
            ("a\r1\t2\nb\t3\r4\n", 1, CONTROL_CHAR_ERROR, "--format tsv", "a\r1=2|b=3\r4"),
            ("a\t1\r2", 1, CONTROL_CHAR_ERROR, "--format tsv", "a=1\r2"),
            ("a\t1\nb\t\0\n", 2, CONTROL_CHAR_ERROR, "--format tsv", "a=1|b=\0"),
            ("a\t1\t\n", 1, EXTRA_COLUMN_ERROR, "--format csv", "a=1"),
            ("a\t1\n \t \n", 2, PADDED_KEY_ERROR, "--format tsv", " = |a=1"),
            ("a,1\nb, 2\n", 2, PADDED_SEPARATOR_ERROR, "--format csv", "a=1|b= 2"),
        ] {
            assert_eq!(parse_error("", text), format!("rows:{line}: {message}"), "{text:?}");
            assert_eq!(parse(options, text).unwrap(), (rows.into(), vec![]), "{options} {text:?}");
        }
        assert_eq!(parse_error("--header", "value,key\n1,a\n"), format!("rows:1: {SWAPPED_COLUMNS_ERROR}"));
        assert_eq!(parse_error("--header", "title,\nkey,value\n"), format!("rows:2: {HEADER_BELOW_TITLE_ERROR}"));
    }

    #[test]
    fn the_usual_header_of_csv_is_skipped_with_a_warning() {
        assert_eq!(parse("", "Key;Value\na;1,5\n").unwrap(), ("a=1,5".into(), vec![HEADER_SKIPPED_WARNING]));
        assert_eq!(parse("--no-header", "key,value\n").unwrap(), ("key=value".into(), vec![]));
    }

    #[test]
    fn a_truncated_export_never_yields_a_partial_value() {
        let scan = "# matrixkv rows\na\t25\\né\nb\t\\x41\n# end of escaped rows\nc\t300\n";
        let backup = "# matrixkv rows\t\t\n# ttl 50ms\na\t25\n# end 1 0a1b2c3d\n";
        for text in [scan, backup, "# matrixkv rows of data\na\t25\n"] {
            let read = |length: usize| RowsFile::default().parse(&text.as_bytes()[..length]).map(|(pairs, _)| pairs);
            let whole = read(text.len()).unwrap();
            for length in FILE_HEADER_LINE.len()..text.len() {
                let kept = &text.as_bytes()[..length];
                if kept.ends_with(b"\n") || kept.ends_with(END_OF_ESCAPES.as_bytes()) {
                    assert!(read(length).unwrap().iter().all(|(key, entry)| whole[key] == *entry));
                } else {
                    let error = format!("{:#}", read(length).unwrap_err());
                    assert!(error.contains(TRUNCATION_HINT), "{length} bytes of {text:?}");
                }
            }
        }
        assert_eq!(parse("", "# matrixkv rows\na\t1\n").unwrap(), ("a=1".into(), vec![MISSING_CLOSING_LINE_WARNING]));
        assert_eq!(parse("", "# matrixkv rows of data\na\t1\n").unwrap(), ("a=1".into(), vec![]));
        assert_eq!(parse("", "# matrixkv rows\ra\t1\r# end of escaped rows").unwrap(), ("a=1".into(), vec![]));
    }

    #[test]
    fn malformed_row_is_rejected_with_its_line_number() {
        for (text, error) in [
            ("\ntitle\na\t1\n", "rows:2: no TAB between key and value"),
            ("a\t1\rb\r", "rows:2: no TAB between key and value"),
            ("a\t1\n\t2\n", "rows:2: a key of 0 bytes"),
            ("a,1\nb,\"2\nc,3\n", "rows:2: a quote is never closed"),
            ("a,\"1\n2\"\nb,2,3\n", "rows:3: expected a key and a value"),
            ("a,\"1\"2\n", "rows:1: text follows a closing quote"),
            ("a;1,5\n", "rows:1: a comma or a semicolon may be"),
        ] {
            let found = parse_error("", text);
            assert!(found.starts_with(error), "{text:?}: {found}");
        }
    }
}
