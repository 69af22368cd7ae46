//! Plants a violation of a random kind in a long history, and checks that the picture alone names it.

use std::{fs, process::Command};

use serde_json::json;

use crate::folder;

/// Each kind of violation with its operations: `w` is a write, `r` a read, `x` a rejected write, and `c` a
/// compare-and-swap from `a`. `-` means no value.
const KINDS: [(&str, &str); 7] = [
    ("stale read", "wa wb ra rb rb"),
    ("lost write", "wa wb ra ra ra"),
    ("write that came back", "wa w- r- ra ra ra"),
    ("read from the future", "wa rb wb"),
    ("read of a refused write", "wa xb rb"),
    ("value from nowhere", "wa rb"),
    ("lost update", "wa cb cc"),
];

/// Returns a history of 200 valid operations on three nodes, with `planted` inserted at a random position.
fn history(planted: &str, rng: &mut fastrand::Rng) -> String {
    let mut steps: Vec<_> = (0..100).map(|number| format!("w{number} r{number}")).collect();
    steps.insert(rng.usize(..100), planted.into());
    let mut lines = String::new();
    for (number, step) in steps.join(" ").split(' ').enumerate() {
        let (letter, text) = step.split_at(1);
        let (f, value) = match (letter, text) {
            ("r", "-") => ("get", json!(null)),
            ("r", _) => ("get", json!(text)),
            ("c", _) => ("cas", json!(["a", text])),
            (_, "-") => ("delete", json!(null)),
            _ => ("set", json!(text)),
        };
        let process = rng.u8(..5);
        for event in ["invoke", if letter == "x" { "fail" } else { "ok" }] {
            let line =
                json!({ "process": process, "type": event, "f": f, "key": "k", "value": value, "node": number % 3 });
            lines += &format!("{line}\n");
        }
    }
    lines
}

/// Returns the picture that `check` draws for a history with a violation.
fn card(name: &str, history: &str) -> String {
    let folder = folder(name);
    fs::write(folder.join("history"), history).unwrap();
    let mut check = Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
    let output =
        check.args(["check", "history", "--svg", "card", "--junit", "xml"]).current_dir(&folder).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let [card, xml] = ["card", "xml"].map(|file| fs::read_to_string(folder.join(file)).unwrap());
    assert!(xml.contains("failures=\"1\""), "{xml}");
    fs::remove_dir_all(folder).unwrap();
    card
}

#[test]
fn the_picture_names_what_was_planted() {
    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..50 {
        let (kind, planted) = KINDS[rng.usize(..KINDS.len())];
        let card = card("planted", &history(planted, &mut rng));
        assert!(card.contains(&format!(">{kind}<")), "{kind}: {card}");
        assert!(card.matches("class=\"lane\"").count() <= 5, "{card}");
    }
}

#[test]
fn a_cycle_of_transactions_is_drawn() {
    let write_skew = "{:process 0 :type :invoke :f :txn :value [[:r 1 nil] [:append 2 1]]}
        {:process 1 :type :invoke :f :txn :value [[:r 2 nil] [:append 1 1]]}
        {:process 0 :type :ok :f :txn :value [[:r 1 []] [:append 2 1]]}
        {:process 1 :type :ok :f :txn :value [[:r 2 []] [:append 1 1]]}";
    let card = card("cycle", write_skew);
    assert!(card.contains(">G2") && card.matches("class=\"arrow\"").count() == 2, "{card}");
}
