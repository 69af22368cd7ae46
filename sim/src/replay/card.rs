//! The card of a run: a small picture of the operations that have no valid order, with the faults active at the time.

use matrixkv_checker::card::card_of_piece;

use crate::run::Report;

/// Maximum number of faults listed on a card. The latest ones are kept.
const FAULTS_MAX: usize = 3;

/// Draws the anomaly that clients observed in a run, or returns `None` if they observed none.
pub fn card_of_run(report: &Report) -> Option<String> {
    let (kind, shown) = report.violations.iter().find_map(|violation| Some((violation.kind?, violation)))?;
    let faults = &shown.faults[shown.faults.len().saturating_sub(FAULTS_MAX)..];
    let mut notes: Vec<_> = faults.iter().map(|fault| format!("Fault under way: {fault}.")).collect();
    let calm = if faults.is_empty() { "No fault was under way. " } else { "" };
    notes.push(format!("{calm}Seed {}.", report.knobs.seed));
    Some(card_of_piece(kind, &shown.operations, notes))
}
