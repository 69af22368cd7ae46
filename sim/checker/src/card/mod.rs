//! Cards: a violation as a small SVG picture, with the sentence that explains it.

mod cycle;
mod operations;
mod sheet;

pub use cycle::{card_of_anomaly, card_of_transactions};
pub(crate) use operations::card_of_bars;
pub use operations::{card, card_of_piece};
#[doc(hidden)]
pub use sheet::wrap;
