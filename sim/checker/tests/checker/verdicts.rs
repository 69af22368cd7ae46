//! Tests small histories, each against its expected verdict and the text that the report must contain.

use matrixkv_checker::{
    judge::{Model, Options, Status, Status::*, check_text},
    junit,
    linear::{History, write_file},
    transactions::{self, Workload},
};

/// Builds a `history.txt` from `steps`, which are separated by `|`. `0 :read nil > 3` is an operation that ends before
/// the next begins, and `0 :write 3` is one whose response repeats its value. A step with an event type is a single
/// event.
fn history(steps: &str) -> String {
    let lines = |step: &str| {
        let (process, rest) = step.split_once(' ').unwrap();
        let (asked, answer) = rest.split_once(" > ").unwrap_or((rest, rest.split_once(' ').unwrap().1));
        match rest.split_once(' ').unwrap().0 {
            ":invoke" | ":ok" | ":fail" | ":info" => format!("{step}\n"),
            f => format!("{process} :invoke {asked}\n{process} :ok {f} {answer}\n"),
        }
    };
    steps.split('|').map(str::trim).map(lines).collect()
}

#[track_caller]
fn assert_with(set: impl Fn(&mut Options), text: &str, status: Status, words: &str) {
    let mut options = Options::default();
    set(&mut options);
    let report = check_text("file", text, &options);
    assert!(
        report.status == status && report.text.contains(words),
        "not {status:?}, {words:?}: {}\n{text}",
        report.text
    );
}

#[track_caller]
fn assert_text(text: &str, status: Status, words: &str) {
    assert_with(|_| {}, text, status, words);
}

#[track_caller]
fn assert_steps(steps: &str, status: Status, words: &str) {
    assert_text(&history(steps), status, words);
}

#[test]
fn values_are_equal_as_in_clojure() {
    assert_steps(r#"0 :write 4 | 1 :read nil > "4""#, Violation, r#"client 1 read "4" before any write"#);
    assert_steps(r#"0 :write ":a" | 1 :read nil > :a"#, Violation, "which differ");
    assert_steps("0 :write 4 | 1 :read nil > 4.0", Violation, "");
    assert_steps("0 :write 0.0 | 1 :read nil > -0.0", Valid, "");
    assert_steps(r#"0 :write 4 | 0 :write "4" | 1 :read nil > "4""#, Valid, "");
    assert_steps("0 :write 4N | 1 :cas [4 5] | 1 :write (1 {:a 1 :b 2}) | 1 :read nil > [1 {:b 2, :a 1}]", Valid, "");
    assert_steps(r#"0 :write [1 4] | 0 :write ["1" 5] | 1 :read [1 nil] > [1 4]"#, Valid, "on 2 keys");
}

#[test]
fn a_first_value_is_suggested_where_it_explains_the_violation() {
    for (steps, suggested, value) in [
        ("0 :read nil > 0 | 0 :cas [0 3]", "0", "0"),
        ("0 :invoke :cas [0 3] | 1 :read nil > 3", "0", "0"),
        (r#"0 :read nil > "a b""#, "'a b'", "a b"),
        (r#"0 :read nil > "007""#, r#"'"007"'"#, r#""007""#),
        ("0 :read [1 nil] > [1 0] | 0 :read [2 nil] > [2 0]", "0", "0"),
        ("0 :read nil > 10 | 0 :add 1 | 0 :read nil > 11", "10", "10"),
        ("0 :txn [[:read :x nil] [:read :y nil]] > [[:read :x 0] [:read :y 1]]", "'{:x 0 :y 1}'", "{:x 0 :y 1}"),
        ("0 :txn [[:r :x nil]] > [[:r :x 0]]", "0", "0"),
    ] {
        assert_steps(steps, Violation, &format!("try --initial {suggested}"));
        assert_with(|options| options.initial = Some(value.into()), &history(steps), Valid, "");
    }
    let stale = history("0 :read nil > 0 | 0 :write 1 | 0 :read nil > 0");
    assert!(!check_text("file", &stale, &Options::default()).text.contains("--initial"));
    assert_with(|options| options.initial = Some("0".into()), &stale, Violation, "Client 1 stands for --initial");
}

#[test]
fn a_history_in_which_nothing_succeeded_is_no_pass() {
    for (f, value) in
        [("write", "1"), ("acquire", "nil"), ("transfer", "{}"), ("broadcast", "1"), ("txn", "[[:w 1 1]]")]
    {
        let steps =
            format!("0 :invoke :{f} {value} | 0 :fail :{f} {value} | 1 :invoke :{f} {}", value.replace('1', "2"));
        assert_steps(&steps, Undecided, "no operation succeeded");
    }
    assert_steps("0 :broadcast 1", Undecided, "no read of the set succeeded");
    assert_steps("0 :read nil > [] | 0 :add 1", Undecided, "no read came after an add");
    assert_steps("0 :transfer {:from 0 :to 1 :amount 1}", Undecided, "no read of the balances");
}

#[test]
fn the_verdict_counts_what_it_left_out() {
    let steps =
        "0 :write 1 | :nemesis :info :start nil | 1 :invoke :write 2 | 1 :fail :write 2\tno | 2 :invoke :read nil";
    let words = "Judged 1 of 3 operations as register; left out: 1 that failed, 1 read without an answer, 1 event of a \
                 nemesis, 1 line that is no event";
    assert_text(&history(steps).replace("\tno", "\tno\nleader"), Valid, words);
    let json = check_text("file", &history("0 :write 1 | 1 :invoke :read nil"), &Options::default()).json;
    assert_eq!((&json["judged"], &json["left-out"]["unanswered-reads"]), (&1.into(), &1.into()));
}

#[test]
fn a_store_with_keys_or_sums_of_its_own_is_not_accused() {
    for (steps, words) in [
        ("0 :write [:a 0 1] | 0 :write [:b 0 2] | 1 :read :a > 1", "ends on line 6 has an argument"),
        ("0 :write [:a 1] | 0 :write [:b 2] | 1 :read nil > 1", "write collections and read single values"),
        ("0 :write {:id 1 :n 1} | 0 :write {:id 2 :n 2} | 1 :read {:id 1} > {:id 1 :n 1}", "has an argument"),
        ("0 :write {:a 1} | 0 :write {:b 2} | 1 :read nil > {:a 1 :b 2}", "maps with different keys"),
        ("0 :read nil > 0 | 0 :add 1 | 0 :add 1 > 2", "add --initial 0 if this is a counter"),
    ] {
        assert_steps(steps, Unreadable, words);
        assert_with(|options| options.model = Some(Model::Register), &history(steps), Violation, "");
    }
    assert_steps("0 :write {:a 1} | 0 :write {:a 2} | 1 :read nil > {:a 1}", Violation, "stale read");
    assert_steps("0 :txn [1 [[:append 1 1]]] | 0 :txn [2 [[:r 1 nil]]]", Unreadable, "lists under independent keys");
}

#[test]
fn a_final_read_may_be_marked_on_its_answer_alone() {
    let read = |value| {
        format!("{{:process 1 :type :invoke :f :read}} {{:process 1 :type :ok :f :read :value {value} :final? true}}")
    };
    let add = "{:process 0 :type :invoke :f :add :value 1} {:process 0 :type :ok :f :add :value 1}";
    assert_text(&format!("{add} {} {}", read("#{}"), read("#{1}")), Violation, "lost element");
    assert_text(&format!("{add} {}", read("1")), Valid, "as counter");
}

#[test]
fn a_bank_may_be_opened_by_a_client_and_read_as_nil() {
    let opened = "0 :init {0 5 1 5} | 0 :transfer {:from 0 :to 1 :amount 1} | 1 :read nil > {0 4 1 6}";
    assert_steps(&format!("{opened} | 1 :read nil > {{0 4 1 6}}"), Valid, "as bank");
    assert_steps(&format!("{opened} | 1 :read nil"), Violation, "a total of 0");
}

#[test]
fn a_torn_transaction_without_an_answer_is_shown() {
    let steps = "0 :txn [[:write :x 1] [:write :y 1]] | 2 :invoke :txn [[:write :x 2] [:write :y 2]] | \
                 1 :txn [[:read :x nil] [:read :y nil]] > [[:read :x 2] [:read :y 1]]";
    assert_steps(steps, Violation, "write x = 2");
}

#[test]
fn an_unclear_workload_is_not_judged() {
    for (steps, words) in [
        ("0 :push 1 | 0 :pop nil > 1", "`push` (line 1), `pop` (line 3)"),
        ("0 :add 1 | 0 :add 2", "--model counter or --model set"),
        ("0 :add 1 | 0 :read nil > 1 | 0 :read nil > #{1}", "both collections and single values"),
        ("0 :write 1 | 0 :read nil > #{1}", "collections that no client wrote"),
        ("0 :read [1 nil] | 0 :write 3", "line 1 has the value of an independent key"),
    ] {
        assert_steps(steps, Unreadable, words);
    }
    let named = |model| move |options: &mut Options| options.model = Some(model);
    assert_with(named(Model::Counter), &history("0 :add 1 | 0 :add 2"), Valid, "No read succeeded");
    assert_with(
        named(Model::Mutex),
        &history("0 :write 1"),
        Unreadable,
        "line 1: the model mutex has no function `write`",
    );
    assert_with(named(Model::Register), &history("0 :add 1 | 0 :read nil > 1"), Unreadable, "Jepsen's counter or set");
    assert_with(
        named(Model::Counter),
        &history("0 :add 1 | 0 :read nil > #{1}"),
        Unreadable,
        "line 4: the read of a counter",
    );
    let weaker = |options: &mut Options| options.consistency = "serializable".parse().ok();
    assert_with(weaker, &history("0 :write 1"), Unreadable, "--consistency serializable is for rw-register");
    assert_with(
        |options| options.total_amount = Some(1),
        &history("0 :write 1"),
        Valid,
        "--total-amount has no effect",
    );
}

#[test]
fn an_add_of_ours_returns_the_sum_also_after_a_conversion() {
    let add = |sum| {
        let event = |kind, value| format!(r#"{{"process":0,"type":"{kind}","f":"add","key":"k","value":{value}}}"#);
        format!("{}\n{}\n", event("invoke", 1), event("ok", sum))
    };
    let file = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join("sums.edn");
    for (second, status) in [(2, Valid), (1, Violation)] {
        let text = add(1) + &add(second);
        assert_text(&text, status, "as register");
        write_file(&file, &History::parse(&text).unwrap().records).unwrap();
        assert_text(&std::fs::read_to_string(&file).unwrap(), status, "as register");
    }
    assert_text(&add(1).repeat(2).replace(r#""key":"k","#, ""), Unreadable, "its amount or the sum");
}

#[test]
fn an_add_to_a_text_is_a_violation_also_without_its_sum() {
    assert_steps(r#"0 :write "a" | 1 :add 1"#, Violation, "impossible add");
}

#[test]
fn a_counter_stays_between_its_bounds() {
    assert_steps("0 :read nil > 0 | 0 :add 1 | 0 :add 1 | 1 :read nil > 2", Valid, "as counter");
    let unanswered = "0 :add 2 | 1 :invoke :add -3 | 2 :invoke :add 4";
    assert_steps(&format!("{unanswered} | 0 :read nil > -1 | 0 :read nil > 3"), Valid, "");
    assert_steps(&format!("{unanswered} | 0 :read nil > 6 | 0 :read nil > 3"), Valid, "");
    assert_steps(&format!("{unanswered} | 0 :read nil > -1 | 0 :read nil > 6"), Violation, "make that at most 3");
    assert_steps(&format!("{unanswered} | 0 :read nil > 4"), Violation, "impossible sum");
    assert_steps(
        "0 :add 1 | 0 :add 1 | 1 :read nil > 1",
        Violation,
        "client 1 read 1, but the adds until then make at least 2",
    );
    assert_steps("0 :invoke :add 1 | 0 :fail :add 1 | 1 :read nil > 1", Violation, "make at most 0");
    assert_steps("1 :read nil > 0 | 1 :read nil > 1 | 0 :add 1", Violation, "counter too high");
}

fn linearizable(options: &mut Options) {
    options.linearizable = true;
}

#[test]
fn an_add_without_an_answer_excuses_no_loss_once_a_read_has_shown_it() {
    let shown = "1 :invoke :add 1 | 0 :read nil > 1 | 0 :add 1 | 0 :add 1";
    for (rest, words) in [("0 :read nil > 3 | 0 :read nil > 2", "had read 3 before"), ("0 :read nil > 2", "at least 3")]
    {
        assert_steps(&format!("{shown} | {rest}"), Violation, words);
        assert_with(linearizable, &history(&format!("{shown} | {rest}")), Violation, words);
    }
}

#[test]
fn a_pass_that_is_less_than_linearizability_says_so() {
    let during_read = |answer| format!("1 :invoke :read nil | 0 :add 1 | 0 :add 2 | 1 :ok :read {answer}");
    let transfer = |from, to| format!("1 :transfer {{:from {from} :to {to} :amount 6}}");
    let read = "0 :read nil > {0 5 1 5}";
    let two = "0 :enqueue 1 | 0 :enqueue 2";
    for (steps, status, words) in [
        (during_read("2"), Violation, "client 1 read 2, which no order"),
        (during_read("#{2}"), Violation, "with 2 and without 1, which client 0 had added first"),
        (format!("{read} | 0 :read nil > {{0 4 1 6}}"), Violation, "4 in account 0, but client 0 had read 5 before"),
        (format!("{read} | {} | {} | {read}", transfer(0, 1), transfer(1, 0)), Violation, "<- overdraft"),
        (format!("0 :init {{0 11 1 0}} | {} | {read} | {read}", transfer(0, 1)), Violation, "impossible read"),
        (format!("{read} | 1 :transfer 3 | {read}"), Undecided, "the transfer on line 3 has no :from"),
        (format!("{two} | 1 :dequeue nil > 1 | 1 :drain nil > [1 2]"), Violation, "duplicate delivery"),
        (format!("{two} | 1 :dequeue nil | 1 :drain nil > [1 2]"), Violation, "client 1 found the queue empty"),
        (format!("{two} | 1 :dequeue nil > 2 | 1 :drain nil > [1]"), Undecided, "no FIFO queue"),
        (format!("{two} | 1 :drain nil > [2 1]"), Undecided, "no FIFO queue"),
    ] {
        assert_steps(&steps, Valid, "; --linearizable ");
        assert_with(linearizable, &history(&steps), status, words);
    }
    let opened = format!("0 :init {{0 11 1 0}} | {} | 0 :read nil > [5 6] | 0 :read nil > [5 6]", transfer(0, 1));
    assert_with(linearizable, &history(&opened), Valid, "");
    assert_with(linearizable, &history(&format!("{two} | 1 :drain nil > #{{2 1}}")), Valid, "");
}

#[test]
fn an_order_that_is_not_proven_is_no_linearizable_pass() {
    let with = |model: Option<Model>, seconds: Option<u64>| {
        move |options: &mut Options| {
            options.linearizable = true;
            options.model = model;
            options.time_limit = seconds.map(std::time::Duration::from_secs);
        }
    };
    assert_with(with(None, Some(0)), &history("0 :add 1 | 0 :read nil > 1"), Undecided, "ran out of time");
    let sums = history("0 :add 1 > 7 | 0 :read nil > 1");
    assert_with(with(Some(Model::Counter), None), &sums, Undecided, "adds return their sums");
    let answers_alone = "{:type :ok :process 0 :value [[:append 1 1]]} {:type :ok :process 0 :value [[:r 1 []]]}";
    assert_with(linearizable, answers_alone, Undecided, "no invocations");
    let weaker = |options: &mut Options| {
        options.linearizable = true;
        options.consistency = "serializable".parse().ok();
    };
    assert_with(weaker, &history("0 :txn [[:w 1 1]]"), Unreadable, "choose one");
}

#[test]
fn the_usual_shapes_of_a_registers_values_are_read() {
    // The forms of a write, a cas, a read, and the read's response.
    for [write, cas, read, answer] in [
        ["[K V]", "[K [V W]]", "[K nil]", "[K V]"],
        ["[K V]", "[K V W]", "[K nil]", "[K V]"],
        ["[K V]", "[K {:old V :new W}]", "[K nil]", "V"],
        ["[K V]", "[K V W]", "K", "V"],
        ["[K V]", "[K V W]", "[K]", "[K V]"],
        ["{:key K :value V}", "{:key K :from V :to W}", "{:key K}", "{:key K :value V}"],
        ["{:k K :v V}", "{:k K :expected V :new W}", "{:k K :v nil}", "V"],
    ] {
        let fill = |form: &str, key, value| form.replace('K', key).replace('V', value).replace('W', "2");
        for (last, status) in [("2", Valid), ("1", Violation)] {
            let [x, y, cas] = [fill(write, ":x", "1"), fill(write, ":y", "3"), fill(cas, ":x", "1")];
            let (read, answer) = (fill(read, ":x", ""), fill(answer, ":x", last));
            let text = history(&format!("0 :write {x} | 0 :write {y} | 0 :cas {cas} | 1 :read {read} > {answer}"));
            for model in [None, Some(Model::CasRegister)] {
                assert_with(|options| options.model = model, &text, status, "as cas-register");
            }
        }
    }
    assert_steps("0 :write 1 | 0 :cas {:from 1 :to 2} | 1 :read nil > 1", Violation, "stale read");
    assert_steps("0 :write [:x 1] | 0 :write [:y 2] | 0 :delete :x | 1 :read :x > nil | 1 :read :y > 2", Valid, "");
    assert_steps(
        "0 :write {:key 1 :value 1} | 0 :write {:key 2 :value 1} | 1 :read nil > {:key 2 :value 1}",
        Valid,
        "1 key",
    );
    assert_steps("0 :write 1 | 0 :cas [1 2 3 4]", Unreadable, "line 3: a cas is invoked with [expected new], ");
    assert_steps(
        "0 :write {:key 1 :value 1} | 1 :read {:key 1} > {:key 1 :found 1}",
        Unreadable,
        "line 4: a value with",
    );
    let json = |f, asked, answer| {
        let event = |kind, value| format!(r#"{{"process":0,"type":"{kind}","f":"{f}","value":{value}}}"#);
        format!("{}\n{}\n", event("invoke", asked), event("ok", answer))
    };
    let writes = json("set", "[1,5]", "[1,5]") + &json("set", "[2,6]", "[2,6]");
    assert_text(&(writes + &json("get", "[1,null]", "[1,5]")), Valid, "on 2 keys");
}

#[test]
fn a_read_is_explained_by_the_last_write_of_its_value() {
    let rewritten = "0 :write 1 | 0 :write 2 | 0 :write 1 | 0 :write 3 | 1 :read nil > 1";
    assert_steps(rewritten, Violation, "client 1 read 1, after 3 had replaced it");
    let refused = "0 :invoke :write 1 | 0 :fail :write 1 | 1 :read nil > 1 | 0 :write 1";
    assert_steps(refused, Violation, "client 1 read 1, but every write of it until then failed");
    let lost = "0 :write 1 | 0 :write 2 | 1 :read nil > 1 | 1 :read nil > 1 | 1 :read nil > 1";
    assert_steps(lost, Violation, "<- lost write");
    assert_steps(&format!("{lost} | 0 :cas [1 3] | 1 :read nil > 2"), Violation, "<- stale read");
}

#[test]
fn only_the_final_reads_of_maelstroms_counter_must_be_fresh() {
    let log = |last: u8| {
        let logged =
            |steps: &str| history(steps).lines().map(|line| format!("INFO jepsen.util: {line}\n")).collect::<String>();
        let (early, last) =
            (logged("0 :add 1 | 2 :invoke :add 5 | 1 :read nil > 0"), logged(&format!("1 :read nil > {last}")));
        format!("INFO maelstrom.net: Starting\n{early}INFO jepsen.generator: Waiting for recovery...\n{last}")
    };
    assert_text(&log(6), Valid, "the others may be stale");
    assert_text(&log(6).replace(":read 0", ":read 7"), Violation, "make at most 6");
    assert_text(&log(6).replace(":read 0", ":read -1"), Violation, "make at least 0");
    assert_text(&log(0), Violation, "counter too low");
    assert_text(&log(3), Violation, "impossible sum");
    assert_with(|options| options.linearizable = true, &log(6), Violation, "client 1 read 0");
}

#[test]
fn a_set_keeps_its_elements_and_has_no_others() {
    for (steps, status, words) in [
        ("0 :add 7 | 0 :add 8 | 1 :read nil > #{7 8} | 0 :add 9", Valid, "as set"),
        (
            "0 :add 7 | 0 :add 8 | 1 :read nil > [8]",
            Violation,
            "client 1 read the set without 7, which client 0 had added",
        ),
        (r#"0 :add 7 | 1 :read nil > [7 "7"]"#, Violation, "unexpected element"),
        ("0 :invoke :add 7 | 0 :fail :add 7 | 1 :read nil > [7]", Violation, "read of a refused add"),
        ("1 :read nil > [7] | 0 :add 7", Violation, "read from the future"),
        ("0 :invoke :add 7 | 1 :read nil > [7] | 2 :read nil > []", Violation, "which client 1 had read"),
        ("0 :add 7 | 1 :read nil > [7 7] | 1 :read nil > [7]", Violation, "duplicate element"),
        ("0 :add [0 7] | 1 :read [0 nil] > [0 [7]]", Valid, ""),
        ("0 :add [0 7] | 1 :read [0 nil] > [7]", Violation, "each pair that was added counts as an element"),
        ("0 :invoke :add 7 | 0 :fail :add 7 | 1 :read nil > [7] | 0 :add 7", Violation, "read of a refused add"),
        ("0 :broadcast 7 | 1 :read nil > [7 7]", Valid, "as set-full"),
    ] {
        assert_steps(steps, status, words);
    }
    let stale = history("0 :add 7 | 1 :read nil > [] | 1 :read nil > [7]");
    assert_text(&stale, Valid, "1 read was stale");
    assert_with(|options| options.linearizable = true, &stale, Violation, "stale read");
    assert_with(|options| options.model = Some(Model::Set), &stale, Valid, "Judged 2 of 3");
    let slow = history("2 :invoke :read nil | 0 :add 7 | 1 :read nil > [] | 2 :ok :read []");
    assert_with(|options| options.model = Some(Model::Set), &slow, Violation, "lost element");
}

#[test]
fn a_bank_keeps_its_total() {
    let bank = |first: &str, second: &str| {
        history(&format!("0 :read nil > {first} | 1 :transfer {{:from 0 :to 1 :amount 2}} | 2 :read nil > {second}"))
    };
    assert_text(&bank("{0 5, 1 0}", "{0 3M, 1 2.0}"), Valid, "as bank");
    assert_text(&bank("[5 0]", "[5 2]"), Violation, "a total of 7, and client 0 one of 5, so two reads disagree");
    assert_text(&bank("{0 5, 1 0}", "{0 5, 1 nil}"), Violation, "no balance in account 1");
    assert_text(&bank("{0 5, 1 0}", "{0 3, 9 2}"), Violation, "unexpected account");
    assert_with(
        |options| options.total_amount = Some(6),
        &bank("[5 0]", "[3 2]"),
        Violation,
        "client 0 read a total of 5",
    );
    let overdrawn = bank("{0 1, 1 0}", "{0 -1, 1 2}");
    assert_text(&overdrawn, Violation, "add --allow-negative-balances");
    assert_with(|options| options.allow_negative_balances = true, &overdrawn, Valid, "");
}

#[test]
fn a_bank_without_a_given_total_claims_only_what_its_reads_show() {
    let transfer = "1 :transfer {:from 0 :to 1 :amount 2}";
    let once = history(&format!("{transfer} | 0 :read nil > [3 0]"));
    assert_text(&once, Undecided, "only one read succeeded");
    assert_with(|options| options.total_amount = Some(3), &once, Valid, "");
    assert_with(|options| options.total_amount = Some(5), &once, Violation, "wrong total");
    assert_steps(
        &format!("{transfer} | 0 :read nil > {{}} | 0 :read nil > {{}}"),
        Undecided,
        "no read shows an account",
    );
    let opened = format!("0 :read nil > {{0 5}} | {transfer} | 0 :read nil > {{0 3, 1 2, 2 0}}");
    assert_steps(&opened, Valid, "The total of 5 was assumed from the reads; --total-amount");
}

#[test]
fn each_final_read_of_a_set_has_all_acknowledged_elements() {
    let event = |kind, f, value| format!("{{:process 0 :type :{kind} :f :{f} :value {value} :final? true}}\n");
    let call = |f, asked, answer| event("invoke", f, asked) + &event("ok", f, answer);
    let text = [call("add", "7", "7"), call("read", "nil", "[]"), call("read", "nil", "[7]")].concat();
    for model in [None, Some(Model::Set)] {
        assert_with(|options| options.model = model, &text, Violation, "lost element");
    }
    assert_text(&text.replace(":final? true", ""), Valid, "1 read was stale");
}

#[test]
fn adds_that_no_read_saw_are_not_judged() {
    assert_steps("0 :add 1 | 0 :add 1 | 1 :invoke :read nil | 1 :fail :read nil", Undecided, "no read of the counter");
    assert_steps("0 :invoke :add 1 | 1 :read nil > #{}", Undecided, "no read came after an add");
    let words = "Judged 2 of 4 operations as set; left out: 2 adds that no read came after";
    assert_steps("0 :add 1 | 1 :read nil > #{1} | 0 :add 2 | 0 :add 3", Valid, words);
}

#[test]
fn large_integers_of_json_stay_exact() {
    let event = |kind, f, value: &str| format!(r#"{{"note":"\"1","type":"{kind}","f":"{f}","value":{value}}}"#);
    let call = |f, asked: &str, answer: &str| event("invoke", f, asked) + &event("ok", f, answer);
    for start in ["1844674407370955161", "-922337203685477581", "1000000000000000000000000000000000000000000"] {
        let (written, other) = (format!("{start}6"), format!("{start}7"));
        let text = |read: &str| call("write", &written, &written) + &call("read", "null", read);
        assert_text(&text(&written), Valid, "");
        assert_text(&text(&other), Violation, "value from nowhere");
    }
}

#[test]
fn a_history_with_two_meanings_is_refused_and_not_accused() {
    let pairs = "0 :write [1 3] | 0 :write [2 4] | 1 :read nil > [1 3]";
    let locks = r#"0 :acquire "a" | 1 :acquire "b""#;
    for (steps, words) in [
        (pairs, "reads are invoked without a key"),
        ("0 :add [1 1] | 1 :read nil > [1 #{1}]", "reads are invoked without a key"),
        (locks, r#""a" and "b" may name two locks"#),
        ("0 :add nil > 3 | 1 :read nil > #{3}", "line 1: an add to a set is invoked with its element"),
        ("0 :add 1 | 0 :add 2 | 1 :read nil > #{1 ...}", "line 6: Clojure printed `...`"),
        ("0 :txn [[:r 1 nil]] > [[:r 1 [...]]]", "line 2: Clojure printed `...`"),
        ("0 :acquire nil | :c1 :release nil | 1 :acquire nil", "process :c1 asks for release"),
    ] {
        assert_steps(steps, Unreadable, words);
    }
    assert_with(|options| options.model = Some(Model::Register), &history(pairs), Violation, "stale read");
    assert_with(|options| options.model = Some(Model::Mutex), &history(locks), Violation, "lock held twice");
    assert_steps("0 :write [1 3] | 0 :write [2 4] | 1 :read nil > [2 4]", Valid, "");
    assert_steps("0 :write [1 3] | 0 :write [1 4] | 1 :read nil > [1 3]", Violation, "stale read");
    assert_steps("0 :add [1 1] | 0 :add [1 2] | 0 :add [1 3] | 1 :read nil > [[1 1] [1 2]]", Violation, "lost element");
}

#[test]
fn a_count_of_one_is_in_the_singular() {
    assert_steps("0 :write 1", Valid, "1 operation on 1 key\n  Judged 1 of 1 operation as");
    assert_steps("0 :acquire nil", Valid, "1 operation on 1 key\n");
    assert_steps("0 :txn [[:append 1 1]]", Valid, "1 transaction on 1 key\n");
}

#[test]
fn a_lock_has_one_holder() {
    let twice = "client 1 acquired the lock, and so did client 0, with no release between the two";
    assert_steps("2 :acquire nil | 2 :release nil | 0 :acquire nil | 1 :acquire nil", Violation, twice);
    assert_steps("0 :release nil", Violation, "which no client had acquired");
    let unanswered = "0 :acquire nil | 0 :invoke :release nil | 1 :acquire nil";
    assert_steps(unanswered, Valid, "as mutex");
    assert_steps(&format!("{unanswered} | 2 :acquire nil"), Violation, "acquired 3 times, and only 1 release can");
}

#[test]
fn a_write_without_an_answer_may_act_before_another_replaces_a_part_of_it() {
    let steps = "0 :invoke :txn [[:write :x 1] [:write :y 1]] | 1 :txn [[:write :y 2]] | \
                 2 :txn [[:read :x nil] [:read :y nil]] > [[:read :x 1] [:read :y 2]]";
    assert_steps(steps, Valid, "as multi-register");
    let again = format!("{steps} | 2 :txn [[:read :y nil]] > [[:read :y 1]]");
    assert_steps(&again, Violation, "client 2 read y = 1, which no order");
}

#[test]
fn text_of_a_history_stays_text() {
    let report = check_text("file", &history(r#"0 :add "<b>\u001b[2J" | 1 :read nil > []"#), &Options::default());
    assert!(report.text.contains(r"<b>\u001b[2J") && !report.text.contains('\x1b'), "{}", report.text);
    assert!(report.page().contains("&lt;b>") && !report.page().contains("<b>"), "{}", report.page());
    let odd = r#""a]]>\u001b\u009b\uffff\n""#;
    for steps in [
        "0 :write [ODD ODD] | 1 :read [ODD nil]",
        "0 :add [ODD ODD] | 1 :read [ODD nil] > [ODD []]",
        "0 :read nil > {ODD nil}",
        "0 :txn [[:read ODD nil]] > [[:read ODD ODD]]",
        "0 :txn [[:r ODD nil]] > [[:r ODD [ODD]]]",
    ] {
        let report = check_text("file", &history(&steps.replace("ODD", odd)), &Options::default());
        assert!(!report.text.contains(['\x1b', '\u{9b}']) && !report.text.contains("\n\""), "{}", report.text);
        let case = junit::Case { name: odd.into(), seconds: 0.0, failure: Some(report.text) };
        for xml in [report.card.unwrap(), junit::xml(&[case])] {
            assert!(!xml.contains("]]>") && !xml.contains(['\x1b', '\u{9b}', '\u{ffff}']), "{xml}");
        }
    }
}

#[test]
fn each_model_has_a_name_and_the_released_list_stays() {
    assert!(Model::VARIANTS.iter().all(|model| model.name().parse() == Ok(*model)));
    assert!(["unique-ids", "queue"].iter().all(|name| Model::names().contains(name)));
    let released: [Model; 10] = Model::ALL;
    assert!(released.iter().all(|model| Model::VARIANTS.contains(model)));
}

#[test]
fn no_id_is_generated_twice() {
    let two = r#"0 :generate nil > ["n1" 1] | 1 :generate nil > ["n2" 1]"#;
    assert_steps(two, Valid, "Judged 2 of 2 operations as unique-ids");
    let again = r#"2 :generate nil > ["n1" 1]"#;
    assert_steps(&format!("{two} | {again}"), Violation, r#"client 2 got the ID ["n1" 1], which client 0 had got"#);
    assert_steps(&format!("{two} | {again} | {again}"), Violation, "; 1 more duplicate followed");
    let unanswered = r#"2 :invoke :generate nil | 2 :info :generate ["n1" 1]"#;
    assert_steps(&format!("{two} | {unanswered}"), Valid, "left out: 1 without an answer");
    assert_steps(r#"0 :generate nil > 1 | 0 :generate nil > "1""#, Valid, "");
    assert_steps("0 :generate nil > 1", Undecided, "fewer than two IDs");
    assert_steps("0 :generate nil > 1 | 0 :generate nil", Unreadable, "line 4: a generate returns its ID, and not nil");
    assert_with(|options| options.initial = Some("0".into()), &history(two), Valid, "--initial has no effect");
}

#[test]
fn a_queue_delivers_only_what_was_enqueued() {
    for (steps, words) in [
        ("0 :enqueue 1 | 1 :dequeue nil > 2", "client 1 dequeued 2, which no client enqueued"),
        ("0 :enqueue 1 | 1 :drain nil > [1 2]", "<- unexpected element"),
        ("0 :invoke :enqueue 1 | 0 :fail :enqueue 1 | 1 :dequeue nil > 1", "<- dequeue of a refused enqueue"),
        ("1 :dequeue nil > 1 | 0 :enqueue 1 | 1 :dequeue nil > 1", "<- dequeue from the future"),
    ] {
        assert_steps(steps, Violation, words);
    }
    for steps in [
        "0 :enqueue 1 | 0 :enqueue 2 | 1 :dequeue nil | 1 :dequeue nil > 2 | 1 :drain nil > #{1}",
        "1 :invoke :dequeue nil | 0 :enqueue 1 | 1 :ok :dequeue 1",
        "0 :invoke :enqueue 1 | 2 :invoke :enqueue 2 | 1 :drain nil > [1]",
        "0 :invoke :enqueue 1 | 0 :fail :enqueue 1 | 0 :enqueue 1 | 1 :drain nil > [1]",
        "0 :enqueue [1 2] | 0 :enqueue [3 4] | 1 :drain nil > [[3 4] [1 2]]",
    ] {
        assert_steps(steps, Valid, "as queue");
    }
    assert_steps("0 :enqueue nil", Unreadable, "line 1: an enqueue is invoked with its element");
    assert_steps("0 :enqueue 1 | 1 :drain nil > 1", Unreadable, "line 4: a drain returns a list or a set");
}

#[test]
fn a_queue_may_deliver_an_element_twice() {
    let twice = "0 :enqueue 1 | 1 :dequeue nil > 1 | 1 :drain nil > [1]";
    assert_steps(twice, Valid, "1 duplicate came out, which at-least-once delivery allows");
    let duplicates = |steps: &str| check_text("file", &history(steps), &Options::default()).json["duplicates"].clone();
    assert_eq!(duplicates(twice), 1);
    assert_eq!(duplicates(&format!("2 :invoke :enqueue 1 | {twice}")), 0);
    assert_steps(&format!("0 :enqueue 2 | {twice}"), Violation, "2, which client 0 had enqueued, never came out");
}

#[test]
fn an_element_is_lost_only_if_no_call_without_an_answer_can_have_taken_it() {
    let unanswered = "2 :invoke :dequeue nil | 2 :info :dequeue nil";
    for (rest, status, words) in [
        ("1 :drain nil > [2]".into(), Violation, "<- lost element"),
        ("0 :enqueue 1 | 1 :drain nil > [1 2]".into(), Violation, "1 had been enqueued 2 times and came out 1 time"),
        ("2 :invoke :dequeue nil | 2 :fail :dequeue :empty | 1 :drain nil > [2]".into(), Violation, "lost element"),
        ("1 :drain nil > [2] | 1 :invoke :drain nil | 1 :fail :drain nil".into(), Violation, "lost element"),
        ("1 :drain nil > [2] | 1 :dequeue nil > 1".into(), Valid, ""),
        (format!("{unanswered} | 1 :drain nil > [1 2]"), Valid, "1 dequeue or drain without an answer"),
        (format!("{unanswered} | 1 :drain nil > [2]"), Undecided, "may have taken as many"),
        (format!("{unanswered} | 1 :drain nil > []"), Violation, "2 elements are missing in all, and dequeues"),
        ("2 :invoke :drain nil | 1 :drain nil > []".into(), Undecided, "2 acknowledged elements never came out"),
    ] {
        assert_steps(&format!("0 :enqueue 1 | 0 :enqueue 2 | {rest}"), status, words);
    }
}

#[test]
fn a_queue_without_a_final_drain_shows_no_loss() {
    let one_left = "0 :enqueue 1 | 0 :enqueue 2 | 1 :dequeue nil > 2";
    assert_steps(one_left, Valid, "1 acknowledged element may be lost or still in the queue");
    assert_steps(one_left, Valid, "Judged 2 of 3 operations as queue; left out: 1 enqueue that no drain came after");
    assert_steps(&format!("{one_left} | 1 :invoke :drain nil"), Undecided, "the last drain did not succeed");
    let overlapping =
        "0 :enqueue 1 | 0 :invoke :enqueue 2 | 1 :invoke :drain nil | 0 :ok :enqueue 2 | 1 :ok :drain [1]";
    assert_steps(overlapping, Valid, "only a final drain shows which");
    assert_steps("0 :enqueue 1 | 1 :dequeue nil", Undecided, "no element came out");
}

#[test]
fn queues_and_generators_with_keys_or_clients_of_their_own_are_not_accused() {
    for (steps, model) in [
        ("0 :generate :a > 1 | 0 :generate :b > 1", Model::UniqueIds),
        ("0 :enqueue [:a 1] | 0 :dequeue :a > 1", Model::Queue),
    ] {
        assert_steps(steps, Unreadable, "has an argument, which may be a key");
        assert_with(|options| options.model = Some(model), &history(steps), Violation, "");
    }
    assert_steps("0 :enqueue [:a 1] | 0 :dequeue [:a nil] | 0 :drain nil", Unreadable, "line 3 has the value of an");
    assert_steps("0 :enqueue 1 | :c1 :dequeue nil > 1 | 0 :drain nil", Unreadable, "line 3: process :c1 asks for");
    assert_steps("0 :write 1 | :admin :drain nil | 0 :read nil > 1", Valid, "2 events of a nemesis");
}

/// Builds `count` calls, each from its own client. `N` stands for the number of the call.
fn repeated(count: usize, call: &str, end: &str, error: &str) -> String {
    let lines = format!("N :invoke {call}\nN {end} {call}\t{error}\n");
    (100..100 + count).map(|number| lines.replace('N', &number.to_string())).collect()
}

#[test]
fn a_function_that_never_worked_is_no_pass() {
    for (works, never) in [
        ("0 :read nil", ":write N"),
        ("0 :write 1", ":read nil"),
        ("0 :write 1 | 0 :read nil > 1", ":delete nil"),
        ("0 :write 1 | 0 :read nil > 1", ":cas [1 N]"),
        ("0 :read nil", ":cas [nil N]"),
        ("0 :read [1 nil]", ":write [1 N]"),
        ("0 :read nil > 0", ":add 1"),
        ("0 :acquire nil", ":release nil"),
        ("0 :read nil > {0 5 1 5} | 0 :read nil > {0 5 1 5}", ":transfer {:from 0 :to 1 :amount 1}"),
        ("0 :enqueue 1 | 0 :drain nil > [1]", ":dequeue nil"),
        ("0 :txn [[:r 1 nil]]", ":txn [[:r 1 nil] [:append 1 N]]"),
        ("0 :txn [[:w 1 1]]", ":txn [[:r 1 nil]]"),
        ("0 :txn [7 [[:read :x nil]]]", ":txn [7 [[:write :x N]]]"),
    ] {
        for end in [":fail", ":info"] {
            assert_text(&(history(works) + &repeated(19, never, end, "")), Valid, "");
            assert_text(&(history(works) + &repeated(20, never, end, "")), Undecided, "none of the 20 ");
        }
    }
    let writes = repeated(10, ":write N", ":fail", "") + &repeated(10, ":delete nil", ":fail", "");
    assert_text(&(history("0 :read nil") + &writes), Undecided, "none of the 20 writes worked");
    assert_text(&(history("0 :read nil > 7") + &writes), Violation, "");
}

#[test]
fn a_cas_whose_condition_was_false_has_worked() {
    for (error, status) in [
        ("", Valid),
        ("[:precondition-failed]", Valid),
        (":not-equal", Valid),
        ("22", Valid),
        (":connection-refused", Undecided),
        (":no-leader-found", Undecided),
    ] {
        assert_text(
            &(history("0 :write 1 | 0 :read nil > 1") + &repeated(20, ":cas [2 N]", ":fail", error)),
            status,
            "",
        );
    }
}

/// Builds the events of `steps` as lines of `history.edn`. `time` maps an event's number to its timestamp.
fn timed(steps: &str, time: impl Fn(usize) -> String) -> Vec<String> {
    let event = |(number, line): (usize, &str)| {
        let [process, kind, f, value] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        format!("{{:process {process}, :type {kind}, :f {f}, :value {value}, :time {}}}\n", time(number))
    };
    history(steps).lines().enumerate().map(event).collect()
}

/// Builds the `history.edn` of `steps`, with the log of client 0 before that of client 1.
fn joined(steps: &str, time: fn(usize) -> String) -> String {
    let mut events = timed(steps, time);
    events.sort_by_key(|event| event.starts_with("{:process 1"));
    events.concat()
}

fn by_time(options: &mut Options) {
    options.sort_by_time = true;
}

#[test]
fn joined_logs_are_named_and_can_be_sorted() {
    let clocks: [fn(usize) -> String; 3] =
        [|n| n.to_string(), |n| format!("1700000000.00{n}"), |n| format!("-{}", 9 - n)];
    for (steps, as_joined, as_sorted) in [
        ("1 :write 1 | 0 :read nil > 1", Unreadable, Valid),
        ("1 :write 1 | 0 :read nil", Unreadable, Violation),
        ("1 :write 1 | 0 :read nil > 2", Violation, Violation),
        ("1 :acquire nil | 0 :release nil", Unreadable, Valid),
        ("1 :add 1 | 0 :read nil > 1", Unreadable, Valid),
        ("1 :add 1 | 0 :read nil > #{1}", Unreadable, Valid),
        ("1 :generate nil > 1 | 0 :generate nil > 2", Valid, Valid),
        ("1 :read nil > {0 5} | 0 :read nil > {0 5}", Valid, Valid),
        ("1 :enqueue 1 | 1 :enqueue 2 | 1 :dequeue nil > 1 | 0 :drain nil > []", Unreadable, Violation),
        ("1 :txn [[:append 1 7]] | 0 :txn [[:r 1 nil]] > [[:r 1 [7]]]", Unreadable, Valid),
        ("1 :txn [[:w 1 7]] | 0 :txn [[:r 1 nil]] > [[:r 1 7]]", Unreadable, Valid),
        ("1 :txn [[:write 1 7]] | 0 :txn [[:read 1 nil]] > [[:read 1 7]]", Unreadable, Valid),
    ] {
        for text in clocks.map(|clock| joined(steps, clock)) {
            assert_text(&text, as_joined, "On line 3 time goes back");
            assert_with(by_time, &text, as_sorted, "");
            assert_with(by_time, &format!("[{text}]"), as_sorted, "");
        }
    }
    let without_times = history("0 :read nil > 1").repeat(10) + &history("1 :write 1").repeat(10);
    assert_text(&without_times, Violation, "if the logs of several clients were joined");
    assert_with(by_time, &without_times, Unreadable, "line 1: --sort-by-time needs a number");
}

#[test]
fn sorting_keeps_the_lines_and_the_order_of_each_client() {
    let counter = joined("1 :add 1 | 0 :read nil > 5", |n| n.to_string());
    assert_with(by_time, &counter, Violation, "begins on line 1");
    assert_with(by_time, &counter.replace(":process 1", ":process 0"), Unreadable, "line 3: time goes back within");
    let at_once = |steps| joined(steps, |_| "5".into());
    assert_with(by_time, &at_once("1 :write 1 | 1 :write 2 | 0 :read nil > 2"), Valid, "");
    assert_with(by_time, &at_once("1 :write 1 | 1 :write 2 | 0 :read nil > 2 | 0 :write 3"), Violation, "a guess");
}

#[test]
fn a_caller_may_name_the_workload_of_transactions() {
    let text = history("0 :txn [[:w 1 7]]");
    assert!(transactions::History::parse_as(&text, Workload::RwRegister).is_ok());
    assert!(transactions::History::parse_as(&text, Workload::ListAppend).is_err());
}

#[test]
fn one_false_condition_excuses_no_cas_that_always_fails() {
    let calls = repeated(20, ":cas [1 N]", ":fail", "") + &repeated(1, ":cas [2 N]", ":fail", "");
    assert_text(&(history("0 :write 1 | 0 :read nil > 1") + &calls), Undecided, "20 had a true condition");
}

#[test]
fn an_empty_queue_and_an_answer_without_steps_have_worked() {
    let empty = repeated(20, ":dequeue nil", ":fail", ":empty");
    assert_text(&(empty + &history("0 :enqueue 1 | 0 :drain nil > [1]")), Valid, "");
    let writes = history("0 :txn [[:write 1 7]] > nil").repeat(20);
    assert_text(&(writes + &history("0 :txn [[:read 1 nil]] > [[:read 1 7]]")), Valid, "");
}

#[test]
fn joined_logs_with_one_process_number_hide_no_stale_read() {
    let stale = joined("1 :write 1 | 0 :read nil", |n| n.to_string());
    assert_text(&stale.replace(":process 1", ":process 0"), Unreadable, "give each client a number of its own");
}

#[test]
fn clients_that_take_turns_are_one_log_although_its_clock_is_set_back() {
    let steps = "0 :write 1 | 1 :read nil > 1 | 0 :write 2 | 1 :read nil > 2 | 0 :write 3 | 1 :read nil > 3";
    let set_back_at =
        |steps: &str, step: usize| timed(steps, |n| if n < step { 100 + n } else { n }.to_string()).concat();
    for step in [4, 5, 6, 7, 8, 9, 11] {
        assert_text(&set_back_at(steps, step), Valid, "time goes back");
    }
    assert_text(&set_back_at(&steps.replace("> 3", "> 2"), 4), Violation, "time goes back");
    // Client 1 has finished before the timestamps of client 0 restart.
    assert_text(&set_back_at("0 :write 1 | 1 :write 2 | 0 :read nil > 2", 4), Unreadable, "remove the times");
}
