//! Tests reading the kinds of files and directories that users have in practice.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
};

use flate2::{Compression, write::GzEncoder};
use matrixkv_checker::judge::{Model, Options, Report, Status, check_file, check_text, find};

use crate::{
    formats::{FORMATS, Format, write},
    store::{Plan, history},
};

fn stale(format: Format) -> String {
    write(
        &history(Plan { model: Model::Register, operations: 4, clients: 2, unknown_percent: 0, has_anomaly: true }, 1),
        format,
    )
}

fn folder(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    _ = fs::remove_dir_all(&folder);
    fs::create_dir_all(&folder).unwrap();
    folder
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packer = GzEncoder::new(Vec::new(), Compression::fast());
    packer.write_all(bytes).unwrap();
    packer.finish().unwrap()
}

fn check(text: &str) -> Report {
    check_text("file", text, &Options::default())
}

#[track_caller]
fn assert_refused(report: &Report, words: &str) {
    assert!(report.status == Status::Unreadable && report.text.contains(words), "not {words:?}: {}", report.text);
}

#[test]
fn each_encoding_and_gzip_give_the_same_verdict() {
    let file = folder("encodings").join("history");
    for format in FORMATS {
        let text = stale(format);
        let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let (start, end) = text.as_bytes().split_at(text.len() / 2);
        for bytes in [format!("\u{feff}{text}").into_bytes(), gzip(&utf16), utf16, [gzip(start), gzip(end)].concat()] {
            fs::write(&file, bytes).unwrap();
            let report = check_file(&file, &Options::default());
            assert_eq!((report.status, &report.json["why"]), (Status::Violation, &check(&text).json["why"]));
        }
    }
}

#[test]
fn a_file_that_is_no_text_is_refused_with_the_cause() {
    let file = folder("packed").join("history");
    let packed = gzip(stale(Format::Edn).as_bytes());
    let mut damaged = packed.clone();
    damaged[packed.len() - 6] ^= 1;
    let tar = [&[0; 257][..], b"ustar"].concat();
    for (bytes, words) in [
        (&packed[..packed.len() / 2], "the gzip file was cut off"),
        (&damaged, "the gzip file is damaged"),
        (&gzip(&tar), "a tar archive"),
        (b"PK\x03\x04", "a zip archive"),
        (b"a,b\n1,2\n", "unknown format"),
    ] {
        fs::write(&file, bytes).unwrap();
        assert_refused(&check_file(&file, &Options::default()), words);
    }
}

#[test]
fn a_store_has_runs_and_a_run_has_one_history() {
    let store = folder("store");
    let files = [
        "lin-kv/1/history.edn.gz",
        "lin-kv/2/jepsen.log",
        "lin-kv/1/history.txt",
        "lin-kv/1/independent/0/history.edn",
    ];
    for file in files.map(|file| store.join(file)) {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, gzip(stale(Format::Log).as_bytes())).unwrap();
    }
    std::os::unix::fs::symlink("lin-kv/2", store.join("latest")).unwrap();
    assert_eq!(find(&store).unwrap(), [store.join(files[0]), store.join(files[1])]);
    assert_eq!(check_file(&store.join("latest"), &Options::default()).status, Status::Violation);
    assert_refused(&check_file(&store, &Options::default()), "the folder has 2 runs");
    assert_refused(&check_file(&folder("no-store"), &Options::default()), "the folder has none of history.edn");
}

#[test]
fn a_run_without_a_history_is_named() {
    let store = folder("broken-off");
    let files = ["kv/1/history.txt", "kv/2/test.jepsen", "kv/1/test.jepsen"].map(|file| store.join(file));
    for file in &files {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "").unwrap();
    }
    assert_eq!(find(&store).unwrap(), files[..2]);
    assert_refused(&check_file(&files[1], &Options::default()), "test.jepsen cannot be checked");
}

#[test]
fn a_last_line_that_is_cut_off_is_reported_with_its_number() {
    for format in FORMATS {
        let text = stale(format);
        let text = text.trim_end();
        let (number, start) = (text.lines().count(), text.rfind('\n').map_or(1, |end| end + 1));
        for end in (start + 2..text.len()).filter(|end| text.is_char_boundary(*end)) {
            let report = check(&text[..end]);
            let is_named = report.text.to_lowercase().contains(&format!("line {number}"));
            assert!(is_named && report.text.contains("cut off"), "{}\n{}", report.text, &text[start..end]);
        }
    }
}

#[test]
fn no_event_is_skipped_in_silence() {
    let lines = stale(Format::JsonLines);
    for (process, status) in [("\"0\"", Status::Violation), ("0.0", Status::Violation), ("\"c0\"", Status::Unreadable)]
    {
        let report = check(&lines.replace("\"process\":0", &format!("\"process\":{process}")));
        assert_eq!(report.status, status, "{}", report.text);
    }
    let log = stale(Format::OldLog);
    assert_refused(&check(&log.replacen('\n', " ", 1)), "line 1: ");
    assert_refused(&check(&(log.clone() + "INFO other.logger - 1 :ok :read 3\n")), "not an event");
    assert_refused(&check(&stale(Format::Log).repeat(2)), "a second test begins here");
    assert_refused(&check(&stale(Format::Text).replacen('\n', "\nsome words\n", 1)), "line 2: not an event");
    assert_refused(&check(&(stale(Format::EdnVector) + "7")), "not an event: 7");
    assert_refused(&check(&lines.replacen("}\n", "\n", 1)), "line 1: not JSON: the event cannot go on with");
}

#[test]
fn deep_nesting_is_refused_in_each_syntax() {
    let deep = "[".repeat(100_000);
    for start in ["{:type :invoke, :value ", r#"{"type":"invoke","value":"#, "0 :invoke :write "] {
        assert_refused(&check(&format!("\n{start}{deep}\n")), "line 2: values are nested deeper than the limit of 100");
    }
}
