//! Operations that have no order, as a picture: a sentence that says why, and a bar for each operation. The bars show
//! what came before what, not how long it took.

use super::sheet::{BAR_HEIGHT, IN_BAR, MARGIN, Sheet};
use crate::{
    history::Operation,
    linear::{Verdict, duration, explain, moments},
    run::Report,
};

/// Operations that are shown, the last ones: the end is where it fails.
const ROWS_MAX: usize = 40;
/// The left end of all bars; names stand before it.
const LEFT: f64 = 200.0;
const ROW_HEIGHT: f64 = 46.0;
/// The space between two moments at least.
const GAP: f64 = 24.0;
/// Faults that are named, the last ones.
const FAULTS_MAX: usize = 3;

struct Card<'a> {
    shown: &'a [Operation],
    /// The place of each moment from left to right, and of the end.
    columns: Vec<f64>,
    sheet: Sheet,
}

/// The picture of a violation; `None` if there is none.
pub fn card(verdict: &Verdict) -> Option<String> {
    let Verdict::Violation { kind, operations, shortest, .. } = verdict else { return None };
    let note = format!("{} of {operations} operations on this key are enough to show it.", shortest.len());
    Some(draw(kind, shortest, vec![note]))
}

/// The picture of what clients saw in a run that cannot be; `None` if they saw nothing of the kind.
pub fn card_of_run(report: &Report) -> Option<String> {
    let (kind, shown) = report.violations.iter().find_map(|violation| Some((violation.kind?, violation)))?;
    let faults = &shown.faults[shown.faults.len().saturating_sub(FAULTS_MAX)..];
    let mut notes: Vec<_> = faults.iter().map(|fault| format!("Fault under way: {fault}.")).collect();
    let calm = if faults.is_empty() { "No fault was under way. " } else { "" };
    notes.push(format!("{calm}Seed {}.", report.knobs.seed));
    Some(draw(kind, &shown.operations, notes))
}

/// Draws `piece`, which is of one key and has no order. `notes` go below it.
fn draw(kind: &str, piece: &[Operation], mut notes: Vec<String>) -> String {
    let why = explain(piece);
    let hidden = piece.len().saturating_sub(ROWS_MAX);
    let shown = &piece[hidden..];
    let moments = moments(shown);
    let place = |moment: usize| moments.binary_search(&moment).expect("every moment has a place");
    let spans: Vec<_> = shown.iter().map(|one| span(one, moments.len(), place)).collect();
    let columns = columns(shown, &spans, moments.len());
    let sheet = Sheet::new(columns[moments.len()], kind, &format!("key {:?}", piece[0].key), &why.sentence);
    let mut card = Card { shown, columns, sheet };
    for (row, span) in spans.iter().enumerate() {
        card.row(row, *span, hidden + row == why.wrong);
    }
    notes.extend((hidden > 0).then(|| format!("{hidden} earlier operations are left out.")));
    card.sheet.bottom += 15.0;
    notes.iter().for_each(|note| card.sheet.note(MARGIN, note));
    card.sheet.finish()
}

/// The moments from and until which an operation lasts. Without an answer it has no end.
fn span(one: &Operation, end: usize, place: impl Fn(usize) -> usize) -> (usize, usize) {
    (place(one.invoke_index), one.return_index.map_or(end, place))
}

/// The text in the bar of an operation.
fn label(one: &Operation) -> String {
    let text = one.to_string().replacen("read -> ", "read \u{2192} ", 1);
    if one.return_index.is_some() { text } else { text + " (no answer)" }
}

/// Each bar is as wide as its text at least.
fn columns(shown: &[Operation], spans: &[(usize, usize)], end: usize) -> Vec<f64> {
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
            // The node stands below a number that leaves it no space.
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

/// How long after the end of `before` this one began.
fn later(before: &Operation, one: &Operation) -> Option<String> {
    let gap = one.invoke_time.checked_sub(before.return_time?).filter(|gap| *gap > 0)?;
    Some(format!("{} later", duration(gap)))
}
