//! Draws transactions that have no serial order. An arrow leads from each transaction to the one that must follow it.

use super::sheet::{BAR_HEIGHT, IN_BAR, MARGIN, Sheet};
use crate::transactions::{Consistency, Violation};

/// The left edge of all bars. The arrow that closes the cycle runs to the left of it.
const LEFT: f64 = MARGIN + 36.0;
/// The x coordinate of the arrows between consecutive bars.
const ARROWS: f64 = LEFT + 20.0;

/// Draws a violation of strict serializability as SVG.
pub fn card_of_transactions(violation: &Violation) -> String {
    card_of_anomaly(violation, Consistency::StrictSerializable)
}

/// Draws a violation of `consistency` as SVG.
pub fn card_of_anomaly(violation: &Violation, consistency: Consistency) -> String {
    let labels: Vec<_> =
        violation.transactions.iter().zip(1..).map(|(one, number)| format!("T{number} {one}")).collect();
    let width = labels.iter().map(|label| label.chars().count()).max().unwrap_or_default() as f64 * IN_BAR + 22.0;
    let about = format!("not {}", consistency.verdict());
    let mut sheet = Sheet::new(LEFT + width, violation.anomaly, &about, &violation.why);
    sheet.bottom += 12.0;
    let first = sheet.bottom + BAR_HEIGHT / 2.0;
    for (place, label) in labels.iter().enumerate() {
        sheet.bar("done", LEFT, sheet.bottom, width, BAR_HEIGHT);
        sheet.text("in", LEFT + 11.0, sheet.bottom + 20.0, label);
        let from = sheet.bottom + BAR_HEIGHT;
        sheet.bottom = from + 8.0;
        let Some(reason) = violation.order.get(place) else { continue };
        sheet.note(ARROWS + 16.0, reason);
        sheet.bottom += 18.0;
        let to = sheet.bottom;
        let end = if place + 1 < labels.len() {
            "m-5 -8l5 8l5 -8".into()
        } else {
            format!("H{MARGIN}V{first}H{LEFT}m-8 -5l8 5l-8 5")
        };
        sheet.write(format_args!(r#"<path class="arrow" d="M{ARROWS} {from}V{to}{end}"/>"#));
    }
    sheet.finish()
}
