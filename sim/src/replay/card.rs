//! The card of a run: the operations that have no order, and the faults that were under way.

use matrixkv_checker::card::card_of_piece;

use crate::run::Report;

/// Faults that are named, the last ones.
const FAULTS_MAX: usize = 3;

/// The picture of what clients saw in a run that cannot be; `None` if they saw nothing of the kind.
pub fn card_of_run(report: &Report) -> Option<String> {
    let (kind, shown) = report.violations.iter().find_map(|violation| Some((violation.kind?, violation)))?;
    let faults = &shown.faults[shown.faults.len().saturating_sub(FAULTS_MAX)..];
    let mut notes: Vec<_> = faults.iter().map(|fault| format!("Fault under way: {fault}.")).collect();
    let calm = if faults.is_empty() { "No fault was under way. " } else { "" };
    notes.push(format!("{calm}Seed {}.", report.knobs.seed));
    Some(card_of_piece(kind, &shown.operations, notes))
}
