//! Draws operations that are not linearizable: an explanatory sentence, and a bar for each operation. The bars show the
//! order of events, and are not to scale.

use super::sheet::{BAR_HEIGHT, IN_BAR, MARGIN, Sheet};
use crate::{
    history::Operation,
    linear::{Verdict, duration, explain_as},
    timeline::{Bar, ROWS_MAX, moments},
};

/// The left edge of all bars. Client and node names are drawn to the left of it.
const LEFT: f64 = 200.0;
const ROW_HEIGHT: f64 = 46.0;
/// The minimum horizontal space between two events.
const GAP: f64 = 24.0;

struct Card<'a> {
    shown: &'a [Bar],
    /// The x coordinate of each event from left to right, followed by that of the right edge.
    columns: Vec<f64>,
    sheet: Sheet,
}

/// Draws the violation in `verdict` as SVG. Returns `None` for any other verdict.
pub fn card(verdict: &Verdict) -> Option<String> {
    let Verdict::Violation { kind, operations, shortest, .. } = verdict else { return None };
    let note = format!("{} of {operations} operations on this key are enough to show it.", shortest.len());
    Some(card_of_piece(kind, shortest, vec![note]))
}

/// Draws `piece`, a non-linearizable fragment of one key's history, with `notes` below it.
pub fn card_of_piece(kind: &str, piece: &[Operation], notes: Vec<String>) -> String {
    let why = explain_as(kind, piece);
    let bars: Vec<Bar> = piece.iter().map(Bar::from).collect();
    card_of_bars(kind, &format!("key {:?}", piece[0].key), &why.sentence, &bars, why.wrong, notes)
}

/// Draws the operations of any model, and highlights the offending one at index `wrong`.
pub(crate) fn card_of_bars(
    kind: &str,
    about: &str,
    sentence: &str,
    piece: &[Bar],
    wrong: usize,
    mut notes: Vec<String>,
) -> String {
    let hidden = piece.len().saturating_sub(ROWS_MAX);
    let shown = &piece[hidden..];
    let moments = moments(shown);
    let place = |moment: usize| moments.binary_search(&moment).expect("every moment has a place");
    let spans: Vec<_> = shown.iter().map(|one| span(one, moments.len(), place)).collect();
    let columns = columns(shown, &spans, moments.len());
    let sheet = Sheet::new(columns[moments.len()], kind, about, sentence);
    let mut card = Card { shown, columns, sheet };
    for (row, span) in spans.iter().enumerate() {
        card.row(row, *span, hidden + row == wrong);
    }
    notes.extend((hidden > 0).then(|| format!("{hidden} earlier operations are left out.")));
    card.sheet.bottom += 15.0;
    notes.iter().for_each(|note| card.sheet.note(MARGIN, note));
    card.sheet.finish()
}

/// Returns the first and last column of an operation's bar. An operation without a response extends to `end`.
fn span(one: &Bar, end: usize, place: impl Fn(usize) -> usize) -> (usize, usize) {
    (place(one.invoke_index), one.return_index.map_or(end, place))
}

/// Returns the text shown inside an operation's bar.
fn label(one: &Bar) -> String {
    let text = one.label.replacen("read -> ", "read \u{2192} ", 1);
    if one.return_index.is_some() { text } else { text + " (no answer)" }
}

/// Computes the x coordinate of each column, so that every bar is at least as wide as its label.
fn columns(shown: &[Bar], spans: &[(usize, usize)], end: usize) -> Vec<f64> {
    let mut columns = vec![LEFT];
    for moment in 1..=end {
        let ending = spans.iter().zip(shown).filter(|((_, until), _)| *until == moment);
        let ends = ending.map(|((from, _), one)| columns[*from] + label(one).chars().count() as f64 * IN_BAR + GAP);
        columns.push(ends.fold(columns[moment - 1] + GAP, f64::max));
    }
    columns
}

impl Card<'_> {
    fn row(&mut self, row: usize, (from, until): (usize, usize), is_wrong: bool) {
        let Sheet { width, bottom: top, .. } = self.sheet;
        self.sheet.bottom += ROW_HEIGHT;
        let (one, left, right) = (&self.shown[row], self.columns[from], self.columns[until]);
        let (y, middle) = (top + ROW_HEIGHT - BAR_HEIGHT, top + ROW_HEIGHT - BAR_HEIGHT / 2.0);
        self.sheet.write(format_args!(
            r#"<line class="lane" x1="{LEFT}" x2="{:.1}" y1="{middle:.1}" y2="{middle:.1}"/>"#,
            width - MARGIN
        ));
        self.sheet.text("", MARGIN, middle + 5.0, &format!("client {}", one.process));
        if let Some(node) = one.node {
            // A long client number leaves no room beside it, so draw the node's name below it.
            let (right, down) = if one.process < 100_000 { (104.0, 5.0) } else { (0.0, 22.0) };
            self.sheet.text("small", MARGIN + right, middle + down, &format!("node{node}"));
        }
        let class = match one.return_index {
            _ if is_wrong => "wrong",
            Some(_) => "done",
            None => "open",
        };
        self.sheet.bar(class, left, y, right - left, BAR_HEIGHT);
        self.sheet.text("in", left + 11.0, middle + 5.0, &label(one));
        if let Some(later) = row.checked_sub(1).and_then(|before| later(&self.shown[before], one)) {
            self.sheet.text("small", left, y - 4.0, &later);
        }
    }
}

/// Formats the delay between the end of `before` and the start of `one`, if there is any.
fn later(before: &Bar, one: &Bar) -> Option<String> {
    let gap = one.invoke_time.checked_sub(before.return_time?).filter(|gap| *gap > 0)?;
    Some(format!("{} later", duration(gap)))
}
