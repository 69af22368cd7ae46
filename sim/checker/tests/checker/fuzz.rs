//! Fuzzes the checker with corrupted files. For any input it must give a verdict or one of its own error messages, and
//! never panic.

use std::time::{Duration, Instant};

use fastrand::Rng;
use matrixkv_checker::judge::{Model, Options, Status, check_text};

use crate::{
    formats::{Format, on_two_keys, write},
    store::{Plan, history},
};

const EDN: &[Format] = &[Format::Edn, Format::EdnVector];
const JSON: &[Format] = &[Format::JsonLines, Format::JsonArray];
const LINES: &[Format] = &[Format::Text, Format::Log, Format::OldLog];

/// Fragments of each syntax, separated by `|`.
const TOKENS: &str = "[|]|(|)|{|}|#{|#_|#|##Inf|##|#a |#:a|#<|#\"|#'|^|\"|\\|\\u|\\ud83e|\\u00e9|\\7|\\é|;|:|,|\t|\n|\r| |é|🦀|\
    \u{feff}|\u{1b}|\0|nil|null|true|-1|0|1e999|0.5M|12N|1/0|0x|9223372036854775807|-9223372036854775808|\
    18446744073709551615|\"3\"|:ok|:info|:fail|:invoke|:nemesis|:read|:add|:cas|:txn|:append|:key 1 |:final? true |\
    :sum 1 |:node 2 |\"key\":1,|{\"edn\":\"#{1}\"}|[1 2]|[:r 1]|jepsen.util - |jepsen.core: Running test";

/// Phrases from the error messages of parser libraries, which must not reach the user.
const RAW: [&str; 5] = [" at line ", "expected value", "unknown variant", "missing field", "invalid type"];

fn mutate(text: &mut String, rng: &mut Rng) {
    let at = text.floor_char_boundary(rng.usize(..=text.len()));
    let reach = rng.choice([1, 4, 80]).unwrap();
    let end = text.floor_char_boundary(at + rng.usize(..=reach));
    let token = rng.choice(TOKENS.split('|').collect::<Vec<_>>()).unwrap();
    let is_in_word = |letter: char| letter.is_alphanumeric() || letter == ':';
    match rng.u8(..10) {
        0 => text.truncate(at),
        1 => text.replace_range(at..end, ""),
        2 => text.replace_range(at..end, token),
        3 => text.insert_str(at, &token.repeat(rng.usize(..200))),
        4 => {
            let piece = text[at..end].to_owned();
            text.insert_str(text.floor_char_boundary(rng.usize(..=text.len())), &piece);
        }
        // These two mutations leave most files parseable, so that the checkers also see unusual values.
        5..=7 => {
            let start = text[..at].trim_end_matches(is_in_word).len();
            text.replace_range(start..text.len() - text[at..].trim_start_matches(is_in_word).len(), token);
        }
        _ => *text = text.replace(rng.choice(["1", "2", "nil", "null", ":ok", ":write", "read"]).unwrap(), token),
    }
}

/// Corrupts the history of `seed` in several ways, checks each result, and counts the results by status.
fn fuzz(formats: &[Format], seed: u64, counts: &mut [usize; 4]) {
    let mut rng = Rng::with_seed(seed);
    let model = *rng.choice(Model::VARIANTS).unwrap();
    let events = history(Plan { model, operations: 3, clients: 2, unknown_percent: 20, has_anomaly: rng.bool() }, seed);
    let events = if rng.u8(..4) == 0 { on_two_keys(&events, &events) } else { events };
    let whole = write(&events, *rng.choice(formats).unwrap());
    for _ in 0..10 {
        let mut text = whole.clone();
        (0..rng.usize(1..=3)).for_each(|_| mutate(&mut text, &mut rng));
        let mut options = Options::default();
        options.model = rng.choice(Model::VARIANTS).copied().filter(|_| rng.u8(..4) == 0);
        options.initial = rng.choice(["0", "{1 2}", "a b"]).filter(|_| rng.u8(..8) == 0).map(String::from);
        options.linearizable = rng.bool();
        let report = std::panic::catch_unwind(|| check_text("file", &text, &options));
        let report = report.unwrap_or_else(|_| panic!("seed {seed}, {options:?}: {text:?}"));
        // A history may pass with nothing checked in one case only: as in Jepsen, a counter that no client tried to
        // read. The report must then say so.
        let shows_nothing = report.text.contains("nothing shows the value of the counter");
        let is_clean = !report.text.contains(|letter: char| letter.is_control() && letter != '\n')
            && !RAW.iter().any(|raw| report.text.contains(raw))
            && (report.status != Status::Unreadable || report.text.len() < 3000)
            && (report.status != Status::Valid || report.json["judged"] != 0 || shows_nothing)
            && (report.status == Status::Violation) == report.card.is_some();
        assert!(is_clean, "seed {seed}, {options:?}: {}\n{text:?}", report.text);
        counts[report.status as usize] += 1;
    }
}

/// Fuzzes for ten minutes, or for `FUZZ_SECONDS`, from a fresh seed or from `FUZZ_SEED`.
fn fuzz_long(formats: &[Format]) {
    let number = |name| std::env::var(name).ok().map(|number| number.parse::<u64>().unwrap());
    let until = Instant::now() + Duration::from_secs(number("FUZZ_SECONDS").unwrap_or(600));
    let first = number("FUZZ_SEED").unwrap_or_else(|| fastrand::u32(..).into());
    let mut counts = [0; 4];
    (first..).take_while(|_| Instant::now() < until).for_each(|seed| fuzz(formats, seed, &mut counts));
    println!("{formats:?} from seed {first}: valid, violation, unreadable, undecided: {counts:?}");
}

#[test]
fn damaged_files_get_a_verdict_or_a_clear_refusal() {
    for formats in [EDN, JSON, LINES] {
        let mut counts = [0; 4];
        (0..150).for_each(|seed| fuzz(formats, seed, &mut counts));
        assert!(counts[..3].iter().all(|count| *count > 20), "{formats:?} reach too little: {counts:?}");
    }
}

#[test]
#[ignore = "ten minutes; run by `just soak`"]
fn edn_for_ten_minutes() {
    fuzz_long(EDN);
}

#[test]
#[ignore = "ten minutes; run by `just soak`"]
fn json_for_ten_minutes() {
    fuzz_long(JSON);
}

#[test]
#[ignore = "ten minutes; run by `just soak`"]
fn lines_for_ten_minutes() {
    fuzz_long(LINES);
}
