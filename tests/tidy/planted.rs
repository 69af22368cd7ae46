//! A planted bug is a `planted!` statement, which a reader skips and a release does not compile.

use std::{collections::BTreeSet, fs};

use super::{ROOT, code, comment, files, words, wrong_lines};

/// Whether the line depends on planted bugs in another way than by beginning such a statement.
fn has_other_form(line: &str) -> bool {
    let rest = line.trim_start().strip_prefix("planted!(").unwrap_or(line);
    let asks = words(rest).any(|word| matches!(word, "Bug" | "is_planted" | "CAN_PLANT_BUGS"));
    comment(line).is_none() && (asks || ["planted!", "@strikes", "\"planted\""].iter().any(|mark| rest.contains(mark)))
}

#[test]
fn the_product_has_one_form_of_planted_bug() {
    let mut wrong = wrong_lines(&["src"], has_other_form);
    wrong.retain(|line| !line.starts_with("src/base/planted/"));
    assert!(wrong.is_empty(), "use a `planted!` statement on a line of its own:\n{}", wrong.join("\n"));
}

#[test]
fn each_bug_has_a_statement() {
    let sources: String = files("src", "rs").iter().map(|path| code(path)).collect();
    let heads = sources.split(" planted!(").skip(1).filter_map(|rest| rest.split_once(','));
    let acting = heads.filter(|(_, action)| !action.starts_with(" keep "));
    let placed: BTreeSet<_> = acting.flat_map(|(head, _)| words(head).take_while(|word| *word != "if")).collect();
    let list = fs::read_to_string(format!("{ROOT}/src/base/planted/bugs.rs")).unwrap();
    let declared: BTreeSet<_> = list.lines().filter_map(|line| Some(line.trim().split_once(" = \"")?.0)).collect();
    assert!((1..=100).contains(&declared.len()), "{} bugs are planted, and the limit is 100", declared.len());
    let missing: Vec<_> = declared.difference(&placed).collect();
    assert!(missing.is_empty(), "no `planted!` statement in src names {missing:?}");
}
