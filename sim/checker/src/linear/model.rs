//! Models one key as a register whose values, called contents, are interned as small numbers.
//!
//! Invariants:
//! - Two contents have the same number only if they are equal, or are [`UNSEEN`].
//! - [`UNSEEN`] stands for all values that no operation can have observed. They can share a number because only another
//!   write can follow them. With appends, these are the values that are not a prefix of any observed value. With adds
//!   there are none.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::rc::Rc;

use super::list::Span;
use super::observe::{Made, Sightings, Text, grows, made, seen};
use crate::history::{Operation, Outcome};

/// An interned value of the register.
pub(super) type Content = u32;

/// The content of a missing key. Every key is initially missing.
pub(super) const MISSING: Content = 0;

/// Any value that no operation can have seen.
pub(super) const UNSEEN: Content = 1;

/// The effect of an operation on the content; a delete writes [`MISSING`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Call {
    /// Observes the given content.
    Read(Content),
    /// Stores the given content.
    Write(Content),
    /// Expects the first content, and stores the second.
    Cas(Content, Content),
    /// Appends the given content.
    Append(Content),
    /// Adds the first content, which is a number. The second is the resulting sum, if known.
    Add(Content, Option<Content>),
}

/// An operation as the search sees it.
pub(super) struct Step {
    pub(super) call: Call,
    pub(super) span: Span,
}

impl Step {
    /// Returns whether the operation is known to have taken effect.
    pub(super) fn is_known(&self) -> bool {
        self.span.1.is_some()
    }
}

/// All operations on one key.
pub(super) struct Model {
    pub(super) steps: Vec<Step>,
    pub(super) contents: Contents,
    /// Whether there are appends or adds, so that the content may depend on more than the last write.
    pub(super) grows: bool,
}

impl Model {
    /// Builds the model of `operations`. They must all be on one key, and must include no failed operations and no
    /// reads without a response.
    pub(super) fn new(operations: &[&Operation]) -> Self {
        let sightings = Sightings::new(operations);
        let grows = grows(operations);
        let mut contents = Contents::new();
        if grows && operations.iter().all(|operation| operation.addition().is_none()) {
            contents.seen = Some(operations.iter().filter_map(|operation| seen(operation)?).map(Box::from).collect());
        }
        let mut steps = Vec::with_capacity(operations.len());
        for operation in operations {
            assert!(operation.outcome != Outcome::Failed, "a failed operation did not happen");
            let visible = made(operation).is_none_or(|made| grows || sightings.include(made, operation.invoke_index));
            let call = contents.call(operation, visible);
            steps.push(Step { call, span: (operation.invoke_index, operation.return_index) });
        }
        Self { steps, contents, grows }
    }

    /// Returns the result of applying `call` to `content`, or `None` if that contradicts what the call observed.
    pub(super) fn next(&mut self, content: Content, call: Call) -> Option<Content> {
        match call {
            Call::Read(found) => (found == content).then_some(content),
            Call::Write(new) => Some(new),
            Call::Cas(expected, new) => (expected == content).then_some(new),
            Call::Append(tail) => Some(self.contents.append(content, tail)),
            Call::Add(number, sum) => {
                self.contents.add(content, number).filter(|found| sum.is_none_or(|sum| sum == *found))
            }
        }
    }
}

/// Returns `content` plus `number`, or `None` if either is not an integer or the sum overflows.
pub(super) fn plus(content: Text<'_>, number: &str) -> Option<String> {
    let content = content.map_or(Some(0), |content| content.parse::<i64>().ok())?;
    Some(content.checked_add(number.parse().ok()?)?.to_string())
}

/// The table of interned contents.
#[derive(Default)]
pub(super) struct Contents {
    numbers: BTreeMap<Rc<str>, Content>,
    texts: Vec<Rc<str>>,
    appended: BTreeMap<(Content, Content), Content>,
    /// Cached results of adds. `None` if the add is impossible, as when the content is not a number.
    added: BTreeMap<(Content, Content), Option<Content>>,
    /// All observed values. Set only if the history has appends and no adds.
    seen: Option<BTreeSet<Box<str>>>,
    /// Bytes of text held.
    pub(super) bytes: usize,
}

impl Contents {
    fn new() -> Self {
        // Reserve the numbers `MISSING` and `UNSEEN`.
        Self { texts: vec![Rc::from(""); 2], ..Self::default() }
    }

    /// Returns the number of interned contents.
    pub(super) fn count(&self) -> usize {
        self.texts.len()
    }

    /// Whether `whole` can be reached from `part` by appending.
    pub(super) fn extends(&self, whole: Content, part: Content) -> bool {
        match (whole, part) {
            (_, MISSING) => true,
            (MISSING, _) | (_, UNSEEN) => false,
            _ => self.texts[whole as usize].starts_with(&*self.texts[part as usize]),
        }
    }

    fn call(&mut self, operation: &Operation, visible: bool) -> Call {
        if let Some((number, sum)) = operation.addition() {
            return Call::Add(self.number(Some(number)), sum.map(|sum| self.number(Some(sum))));
        }
        let found = seen(operation).map(|text| self.number(text));
        let left = match made(operation) {
            None => None,
            Some(Made::Tail(tail)) => return Call::Append(self.intern(tail)),
            Some(Made::Sum) => unreachable!("adds are handled earlier"),
            Some(Made::Value(_)) if !visible => Some(UNSEEN),
            Some(Made::Value(value)) => Some(self.number(value)),
        };
        match (found, left) {
            (Some(found), None) => Call::Read(found),
            (None, Some(left)) => Call::Write(left),
            // Treat a cas that stores the value it expected as a read. Otherwise it would count as a source of that
            // content.
            (Some(found), Some(left)) if found == left => Call::Read(found),
            (Some(found), Some(left)) => Call::Cas(found, left),
            (None, None) => unreachable!("every operation reads or writes"),
        }
    }

    fn number(&mut self, text: Text<'_>) -> Content {
        let Some(text) = text else { return MISSING };
        let begins_one = |seen: &BTreeSet<Box<str>>| {
            seen.range::<str, _>((Bound::Included(text), Bound::Unbounded))
                .next()
                .is_some_and(|next| next.starts_with(text))
        };
        if self.seen.as_ref().is_none_or(begins_one) { self.intern(text) } else { UNSEEN }
    }

    fn intern(&mut self, text: &str) -> Content {
        if let Some(known) = self.numbers.get(text) {
            return *known;
        }
        let number = Content::try_from(self.texts.len()).expect("fewer contents than the budget allows bytes");
        let text: Rc<str> = text.into();
        self.bytes += text.len();
        self.texts.push(text.clone());
        self.numbers.insert(text, number);
        number
    }

    /// Returns `content` plus `number`, or `None` if `content` is not a number or the sum overflows.
    fn add(&mut self, content: Content, number: Content) -> Option<Content> {
        assert!(content != UNSEEN, "with adds every value may be seen");
        if let Some(known) = self.added.get(&(content, number)) {
            return *known;
        }
        let found = (content != MISSING).then(|| &*self.texts[content as usize]);
        let sum = plus(found, &self.texts[number as usize]).map(|sum| self.number(Some(&sum)));
        self.added.insert((content, number), sum);
        sum
    }

    fn append(&mut self, content: Content, tail: Content) -> Content {
        if content == UNSEEN {
            return UNSEEN;
        }
        if let Some(known) = self.appended.get(&(content, tail)) {
            return *known;
        }
        let text = format!("{}{}", self.texts[content as usize], self.texts[tail as usize]);
        let number = self.number(Some(&text));
        self.appended.insert((content, tail), number);
        number
    }
}
