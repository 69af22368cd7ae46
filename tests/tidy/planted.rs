//! A planted bug is a whole statement that can be deleted, in one of two forms:
//!
//! ```text
//! if planted(Bug::X) { ... }
//! let v = if planted(Bug::X) { ... } else { v };
//! ```
//!
//! `v` is a name or a tuple of names. The rules go by tokens and resolve no names, so a function that only planted
//! bugs call goes unnoticed if the product calls another function of that name.

use std::{collections::BTreeSet, fs, ops::Range};

use super::{ROOT, files};

/// The file that declares the bugs and the switch.
const SWITCH: &str = "src/base/planted.rs";

/// The items of that file which have no effect on a rule, and so may stand anywhere.
const HARMLESS: [&str; 2] = ["plant_from_environment", "CAN_PLANT"];

fn is_letter(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

fn is_name(token: &str) -> bool {
    token.chars().all(is_letter)
}

/// The length of the comment, literal, word or sign at the start of `text`.
fn token_length(text: &str) -> usize {
    let through = |from: usize, end: &str| text[from..].find(end).map_or(text.len(), |at| from + at + end.len());
    let word = text.find(|letter| !is_letter(letter)).unwrap_or(text.len());
    let hashes = text[word..].bytes().take_while(|byte| *byte == b'#').count();
    if matches!(&text[..word], "r" | "br" | "cr") && text[word + hashes..].starts_with('"') {
        return through(word + hashes + 1, &format!("\"{}", "#".repeat(hashes)));
    }
    match text.as_bytes() {
        [b'/', b'/', ..] => through(2, "\n"),
        [b'/', b'*', ..] => through(2, "*/"),
        [b':', b':', ..] => 2,
        [b'\'', b'\\', ..] => through(3, "'"),
        // Without a closing quote it is a lifetime.
        [b'\'', ..] if text.chars().nth(2) == Some('\'') => through(1, "'"),
        bytes @ [b'"', ..] => {
            let mut at = 1;
            while bytes[at] != b'"' {
                at += if bytes[at] == b'\\' { 2 } else { 1 };
            }
            at + 1
        }
        _ => word.max(text.chars().next().unwrap().len_utf8()),
    }
}

/// The tokens of a file without its comments, and the line of each.
fn tokenize(mut text: &str) -> (Vec<&str>, Vec<usize>) {
    let (mut tokens, mut lines, mut line) = (Vec::new(), Vec::new(), 1);
    while !text.is_empty() {
        let blank = text.len() - text.trim_start().len();
        let (token, rest) = text.split_at(if blank > 0 { blank } else { token_length(text) });
        if blank == 0 && !token.starts_with("//") && !token.starts_with("/*") {
            tokens.push(token);
            lines.push(line);
        }
        line += token.matches('\n').count();
        text = rest;
    }
    (tokens, lines)
}

/// The position after the brace that closes the one at `open`.
fn block_end(tokens: &[&str], open: usize) -> usize {
    let mut depth = 0;
    let closes = |token: &&str| {
        depth += i32::from(*token == "{") - i32::from(*token == "}");
        depth == 0
    };
    open + tokens[open..].iter().position(closes).expect("braces are balanced") + 1
}

/// The bug and the block of the `planted` at `at`, if its statement has one of the two forms.
fn statement<'a>(tokens: &[&'a str], at: usize) -> Option<(&'a str, Range<usize>)> {
    let ["planted", "(", "Bug", "::", bug, ")", "{", ..] = tokens[at..] else { return None };
    let block = at + 6..block_end(tokens, at + 6);
    let start = tokens[..at].iter().rposition(|token| matches!(*token, ";" | "{" | "}"))? + 1;
    let mut before = &tokens[start..at];
    while let ["#", "[", ..] = before {
        before = &before[before.iter().position(|token| *token == "]")? + 1..];
    }
    let after = &tokens[block.end..];
    let is_allowed = match before {
        ["if"] => !matches!(after, ["else" | "." | "?", ..]),
        ["let", pattern @ .., "=", "if"] => {
            let names: Vec<_> = pattern.iter().copied().filter(|token| *token != "mut").collect();
            let are_names = match &names[..] {
                [name] => is_name(name),
                ["(", names @ .., ")"] => names.iter().all(|token| is_name(token) || *token == ","),
                _ => false,
            };
            are_names && after.starts_with(&[&["else", "{"], &names[..], &["}", ";"]].concat())
        }
        _ => false,
    };
    is_allowed.then_some((bug, block))
}

/// Whether the name between these tokens is called, or may be passed as a function.
fn is_call(before: &[&str], after: &[&str]) -> bool {
    matches!(
        (before, after),
        (_, ["(", ..] | ["::", "<", ..]) | ([.., "::"], [")" | "," | ";", ..]) | ([.., "(" | ","], [")" | ",", ..])
    )
}

/// The findings in the files that were read so far.
#[derive(Default)]
struct Survey<'a> {
    malformed: Vec<String>,
    planted: BTreeSet<&'a str>,
    functions: BTreeSet<&'a str>,
    called_by_bugs: BTreeSet<&'a str>,
    called_by_product: BTreeSet<&'a str>,
}

impl<'a> Survey<'a> {
    fn read(&mut self, file: &str, text: &'a str) {
        let (tokens, lines) = tokenize(text);
        let (mut bug_block, mut next) = (0..0, 0);
        while next < tokens.len() {
            let at = next;
            next += 1;
            let is_in_bug = bug_block.contains(&at);
            let mut refuse = |why: &str| self.malformed.push(format!("{file}:{}: {why}", lines[at]));
            match tokens[at..] {
                // A function that only bugs and tests call is no part of the product either.
                ["#", "[", "cfg", "(", "test", ")", "]", "mod", _, "{", ..] => next = block_end(&tokens, at + 9),
                ["use", first, ..] if first != "<" => {
                    next += tokens[at..].iter().position(|token| *token == ";").unwrap();
                    if tokens[at..next].windows(2).any(|pair| matches!(pair, ["planted" | "Bug", "as"])) {
                        refuse("an import renames `planted` or `Bug`");
                    }
                }
                ["mod", "planted", ..] => next += 1,
                ["planted", "::", item, ..] if is_in_bug || HARMLESS.contains(&item) => {}
                ["planted", ..] => match statement(&tokens, at) {
                    Some((bug, block)) => {
                        self.planted.insert(bug);
                        if !is_in_bug {
                            bug_block = block;
                        }
                    }
                    None => refuse("`planted` is not in a statement that can be deleted"),
                },
                ["fn", name, ..] if !is_in_bug => {
                    self.functions.insert(name);
                    next += 1;
                }
                [name, ..] if is_name(name) && is_call(&tokens[..at], &tokens[next..]) => {
                    let called = if is_in_bug { &mut self.called_by_bugs } else { &mut self.called_by_product };
                    called.insert(name);
                }
                _ => {}
            }
        }
    }

    fn violations(self, bugs: &[&str]) -> Vec<String> {
        let mut violations = self.malformed;
        for bug in bugs.iter().filter(|bug| !self.planted.contains(**bug)) {
            violations.push(format!("Bug::{bug} is planted nowhere"));
        }
        for name in self.called_by_bugs.difference(&self.called_by_product) {
            if self.functions.contains(name) {
                violations.push(format!("only planted bugs call `{name}`"));
            }
        }
        violations
    }
}

#[test]
fn each_bug_is_a_statement_that_can_be_deleted() {
    let switch = fs::read_to_string(format!("{ROOT}/{SWITCH}")).unwrap();
    let (tokens, _) = tokenize(&switch);
    let open = tokens.windows(3).position(|tokens| tokens == ["bugs", "!", "{"]).unwrap() + 2;
    let list = &tokens[open..block_end(&tokens, open)];
    let bugs: Vec<_> = list.windows(2).filter(|pair| pair[1] == "=").map(|pair| pair[0]).collect();
    assert!(bugs.len() > 100, "the list of bugs in {SWITCH} is not understood");

    let mut sources = Vec::new();
    for path in files("src", "rs") {
        let name = path.strip_prefix(ROOT).unwrap();
        if !name.ends_with(SWITCH) && !name.iter().any(|part| part == "tests.rs" || part == "tests") {
            sources.push((name.display().to_string(), fs::read_to_string(&path).unwrap()));
        }
    }
    let mut survey = Survey::default();
    for (name, text) in &sources {
        survey.read(name, text);
    }
    let violations = survey.violations(&bugs);
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// The violations of a function with this body, in a product that has these bugs.
fn check(body: &str, bugs: &[&str]) -> Vec<String> {
    let text = format!("fn rule() {{\n{body}\n}}");
    let mut survey = Survey::default();
    survey.read("rule.rs", &text);
    survey.violations(bugs)
}

#[test]
fn both_forms_pass() {
    for good in [
        "if planted(Bug::X) { return; }",
        "if a { b(); } if planted(Bug::X) { if c { d() } else { e() } } *f = 1;",
        "#[allow(clippy::collapsible_if)] if planted(Bug::X) { if c { return; } }",
        "let v = if planted(Bug::X) { V { a: 0 } } else { v };",
        "let (a, mut b) =\n if planted(Bug::X) { (b, a) } else { (a, b) };",
        "use crate::planted::{self, Bug, planted}; if planted(Bug::X) { v += planted::leak(); }",
        r##"/* planted */ if planted(Bug::X) { f::<'a>('}', '\'', '"', "\"} planted", r#""}"#); } // planted"##,
    ] {
        assert_eq!(check(good, &["X"]), [""; 0], "{good}");
    }
}

#[test]
fn other_forms_fail() {
    for bad in [
        "if !planted(Bug::X) { a(); }",
        "if planted(Bug::X) && a { b(); }",
        "if a || planted(Bug::X) { b(); }",
        "if planted(Bug::X) { a(); } else { b(); }",
        "if planted(Bug::X) { a(); } // why\n else if b { c(); }",
        "if a { b(); } else if planted(Bug::X) { c(); }",
        "if planted(bug) { a(); }",
        "while planted(Bug::X) { a(); }",
        "f(if planted(Bug::X) { a(); });",
        "f(|| if planted(Bug::X) { a(); });",
        "match a { A if planted(Bug::X) => {} }",
        "match a { A => if planted(Bug::X) { b(); } }",
        "let v = planted(Bug::X);",
        "let v = if planted(Bug::X) { 0 } else { w };",
        "let v = if planted(Bug::X) { 0 } else { v + 1 };",
        "let v = if planted(Bug::X) { 0 } else { v }.max(1);",
        "let (a, b) = if planted(Bug::X) { (0, 0) } else { (b, a) };",
        "v = if planted(Bug::X) { 0 } else { v };",
        "let v = v + planted::leak();",
        "bugs.any(planted);",
        "use crate::planted::planted as is_on;",
    ] {
        let violations = check(bad, &[]);
        assert!(matches!(&violations[..], [one] if one.starts_with("rule.rs:2: ")), "{bad}: {violations:?}");
    }
}

#[test]
fn a_bug_that_is_planted_nowhere_fails() {
    let body = "if planted(Bug::X) { return; } // if planted(Bug::Y) { return; }";
    assert_eq!(check(body, &["X", "Y"]), ["Bug::Y is planted nowhere"]);
}

#[test]
fn a_function_that_only_bugs_call_fails() {
    for bug in ["if planted(Bug::X) { self.skip(); }", "let v = if planted(Bug::X) { v.map(skip) } else { v };"] {
        let with = |other: &str| check(&format!("fn skip() {{}} {bug} {other}"), &["X"]);
        for no_call in ["", "use a::skip;", "// skip()", "a.skip = 1;", "#[cfg(test)] mod tests { fn t() { skip() } }"]
        {
            assert_eq!(with(no_call), ["only planted bugs call `skip`"], "{no_call}");
        }
        for call in ["skip();", "a.map(Self::skip);", "a.map(skip);"] {
            assert_eq!(with(call), [""; 0], "{call}");
        }
    }
}
