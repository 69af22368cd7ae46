//! Tests that each form of EDN is parsed to the right value.

use std::assert_matches;

use super::*;

#[test]
fn each_form_is_read_and_written_in_one_spelling() {
    for (text, spelling) in [
        ("(nil true false)", "[nil true false]"),
        ("[12N +7 -0 0x1f -9223372036854775808]", "[12 7 0 31 -9223372036854775808]"),
        (
            "[9223372036854775808 -123456789012345678901234567890123456789012N]",
            "[9223372036854775808N -123456789012345678901234567890123456789012N]",
        ),
        ("[0.50M 10M 1e3 1.50 -1/3 1e999]", "[0.5M 10M 1000.0 1.5 -1/3 ##Inf]"),
        ("[##Inf ##-Inf ##NaN]", "[##Inf ##-Inf ##NaN]"),
        (r#""caf\u00e9 \ud83e\udd80 \b\f\0\101 \"\\\n""#, r#""café 🦀 \u0008\u000c\u0000A \"\\\n""#),
        (r"[\a \newline \u00e9 \(\) \o101]", r"[\a \u000a \é \( \) \A]"),
        ("{:b 2, :a/b #{3 1}} ", "{:a/b #{1 3} :b 2}"),
        ("[1 #_ 2 #_#_ 3 4 ; 5\r 6 #_7]", "[1 6]"),
        ("[a.b$c - -x <init> ^:meta d]", "[a.b$c - -x <init> d]"),
        (r#"#inst "2020-01-01""#, r#"#inst "2020-01-01""#),
        (r#"#object[a.B 0x10 "x"]"#, r#"#object [a.B 16 "x"]"#),
        (r#"[#:db{:id 1} #"\d" #<A <b>> #'a/b]"#, r#"[#:db {:id 1} #regex "\\d" #object "<A <b>>" #var "'a/b"]"#),
    ] {
        let value = read_all(text).unwrap_or_else(|| panic!("{text}: {:?}", read(text)));
        assert_eq!(value.to_string(), spelling);
        assert_eq!(read_all(spelling), Some(value));
    }
    assert_eq!(BTreeSet::from(["4", "4.0", "4M", "\"4\"", ":4", "\\4"].map(read_all)).len(), 6);
}

#[test]
fn a_value_that_ends_early_is_cut_off() {
    let text = r#"{:a [1.5e3 "é\u00e9" \newline ##Inf #{2}] :b #tag (x)}"#;
    for (end, _) in text.char_indices() {
        assert_eq!(read(&text[..end]), Err(ParseError::CutOff), "{}", &text[..end]);
    }
}

#[test]
fn wrong_text_is_refused_with_the_reason() {
    for (text, reason) in [
        ("[1 2}", "a } stands where it closes nothing"),
        ("{:a}", "a map has no value for :a"),
        ("{:a 1 :a 2}", "a map has the key :a twice"),
        ("#{1 1N}", "a set has an element twice"),
        ("[7x]", "7x is no number or keyword"),
        (r#""\q""#, "a string has an unknown escape"),
    ] {
        assert_matches!(read(text), Err(ParseError::Wrong(why, _)) if why == reason, "{:?}", read(text));
    }
}

#[test]
fn nesting_has_a_limit() {
    assert!(read_all(&format!("{}1{}", "[".repeat(DEPTH_MAX), "]".repeat(DEPTH_MAX))).is_some());
    for open in ["[", "(", "{", "#{", "#a ", "#_", "^"] {
        assert_eq!(read(&open.repeat(100_000)), Err(ParseError::TooDeep), "{open}");
    }
}
