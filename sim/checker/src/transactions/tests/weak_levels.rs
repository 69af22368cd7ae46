//! Tests read uncommitted, repeatable read, and the names of the consistency models.

use super::{judged, models, overlapping};
use crate::transactions::{Consistency, History};

fn verdict(steps: &[&str], consistency: &str) -> String {
    judged(&History::parse(&overlapping(steps)).unwrap(), consistency.parse().unwrap()).to_string()
}

#[test]
fn each_name_is_parsed_and_the_released_list_stays() {
    assert!(models().all(|model| model.name().parse() == Ok(model) && Consistency::names().contains(&model.name())));
    assert_eq!("strong-serializable".parse(), Ok(Consistency::StrictSerializable));
    assert!(Consistency::names().contains(&"strong-serializable"));
    let released: [Consistency; 7] = Consistency::ALL;
    assert!(released.iter().all(|model| Consistency::VARIANTS.contains(model)));
}

#[test]
fn repeatable_read_forbids_write_skew_and_a_read_that_changes() {
    let skew = ["ok [[:r :x nil] [:w :y 1]]", "ok [[:r :y nil] [:w :x 1]]"];
    assert!(verdict(&skew, "repeatable-read").starts_with("not repeatable read: G2-item"));
    let fuzzy = ["ok [[:w :x 1]]", "ok [[:r :x nil] [:r :x 1]]"];
    assert!(verdict(&fuzzy, "repeatable-read").starts_with("not repeatable read: internal"));
    assert!(verdict(&skew[..1], "repeatable-read").starts_with("repeatable read: 1 transaction"));
}

#[test]
fn a_dirty_write_needs_two_acknowledged_transactions() {
    for (outcome, expected) in
        [("ok", "not read uncommitted: G0"), ("info", "read uncommitted: 3"), ("fail", "read uncommitted: 3")]
    {
        let first = format!("{outcome} [[:append :x 1] [:append :y 1]]");
        let steps = [&first, "ok [[:append :x 2] [:append :y 2]]", "ok [[:r :x [1 2]] [:r :y [2 1]]]"];
        let found = verdict(&steps, "read-uncommitted");
        assert!(found.starts_with(expected), "{found}");
    }
}

#[test]
fn a_longer_read_of_appends_that_were_rolled_back_hides_no_dirty_write() {
    let steps = [
        "fail [[:append :x 7] [:append :x 8] [:append :x 9]]",
        "ok [[:r :x [7 8 9]]]",
        "ok [[:append :x 1] [:append :y 1]]",
        "ok [[:append :x 2] [:append :y 2]]",
        "ok [[:r :x [1 2]] [:r :y [2 1]]]",
    ];
    assert!(verdict(&steps, "read-uncommitted").starts_with("not read uncommitted: G0"));
}

#[test]
fn a_pass_of_read_uncommitted_names_what_it_does_not_cover() {
    let registers = verdict(&["fail [[:w :x 1]]", "ok [[:r :x 1]]"], "read-uncommitted");
    assert!(registers.starts_with("read uncommitted") && registers.contains("do not show dirty writes"), "{registers}");
    let steps = ["ok [[:append :x 1]]", "ok [[:append :x 2]]", "ok [[:r :x [1 2]]]", "ok [[:r :x [2 1]]]"];
    assert!(verdict(&steps, "read-uncommitted").ends_with("not every order was tried"));
    assert_eq!(verdict(&steps[..3], "read-uncommitted"), "read uncommitted: 3 transactions on 1 key");
}
