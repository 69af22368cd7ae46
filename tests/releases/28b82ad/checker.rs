//! A program against the crate `matrixkv-sim` of 28b82ad: it checks the histories beside it.

use std::path::Path;

use matrixkv_sim::{
    linear::{self, Budget, Format, History, Verdict},
    transactions,
};

pub fn main(folder: &Path) {
    let History { format, records, events, operations } = History::open(&folder.join("stale.jsonl")).unwrap();
    assert_eq!((format, records.len(), operations.len()), (Format::JsonLines, 4, 2));
    let budget = Budget { steps: 1000, configurations: 1000, text_bytes: 1000, until: None };
    match linear::check(&events, budget) {
        Verdict::Violation { key, kind, operations, shortest, is_minimal } => {
            assert_eq!((key.as_str(), operations, is_minimal), ("k", 2, true));
            assert!(!kind.is_empty() && !linear::explain(&shortest).sentence.is_empty());
        }
        verdict @ (Verdict::Linearizable { keys: _, operations: _ } | Verdict::Undecided { key: _, why: _ }) => {
            panic!("{verdict}")
        }
    }
    let files = linear::write_file(&folder.join("written.edn"), &records).unwrap();
    assert_eq!(History::open(&files[0]).unwrap().format, Format::Edn);

    let text = linear::read_text(&folder.join("appends.edn")).unwrap();
    assert!(transactions::is_history(&text));
    match transactions::check(&transactions::History::parse(&text).unwrap()) {
        transactions::Verdict::StrictlySerializable { transactions, keys } => assert_eq!((transactions, keys), (2, 1)),
        transactions::Verdict::Violation(violation) => panic!("{violation:?}"),
    }
}
