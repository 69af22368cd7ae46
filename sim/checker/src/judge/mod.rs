//! Judges a history of any workload in any format, as `matrixkv-sim check` does.
//!
//! ```
//! use matrixkv_checker::judge::{self, Options, Status};
//!
//! let history = "0 :invoke :acquire nil \n 0 :ok :acquire nil \n 1 :invoke :acquire nil \n 1 :ok :acquire nil \n";
//! let report = judge::check_text("locks", history, &Options::default());
//! assert_eq!(report.status, Status::Violation, "{}", report.text);
//! assert_eq!(report.json["kind"], "lock held twice");
//! ```
//!
//! `survey` reads the history once and counts, `recognise` finds its model, and the model's checker reads it again.
//!
//! Invariants:
//! - A history whose workload is unclear gets no verdict.
//! - A history in which nothing succeeded does not pass, and neither does one with a function that never worked.
//! - Each verdict says how many operations it judged, and what it left out.

mod by_key;
mod model;
mod options;
mod recognise;
mod registers;
mod report;
mod successes;
mod survey;
mod transactions;

use std::path::Path;

pub use model::Model;
pub use options::Options;
pub use report::{Report, Status};
#[doc(hidden)]
pub use successes::Successes;
use survey::Survey;

use crate::linear::read_text;
pub use crate::source::files::find;

/// Judges the history at `path`: a file, the folder of one run, or `-` for standard input. [`find`] lists the runs of a
/// whole store.
pub fn check_file(path: &Path, options: &Options) -> Report {
    match read_text(path) {
        Ok(text) => check_text(&name(path), &text, options),
        Err(error) => Report::unreadable(&name(path), &error.to_string()),
    }
}

/// Judges the history in `text`, which the report calls `name`.
pub fn check_text(name: &str, text: &str, options: &Options) -> Report {
    judge(name, text, options).unwrap_or_else(|why| Report::unreadable(name, &why))
}

/// The model of the history in `text`, or why it has none.
pub fn model_of(text: &str) -> Result<Model, String> {
    recognise::model(&Survey::of(text).map_err(|error| error.to_string())?, None)
}

/// The name of a history in a report.
pub fn name(path: &Path) -> String {
    if path == Path::new("-") { "standard input".into() } else { path.display().to_string() }
}

fn judge(name: &str, text: &str, options: &Options) -> Result<Report, String> {
    let survey = Survey::of(text).map_err(|error| error.to_string())?;
    let model = recognise::model(&survey, options.model)?;
    let unused = options.unused_by(model)?;
    let draft = match model {
        Model::Register | Model::CasRegister => registers::check(name, text, &survey, options),
        Model::RwRegister | Model::ListAppend => transactions::check(name, text, model, options),
        _ => by_key::check(name, text, &survey, model, options),
    };
    let mut draft = draft.map_err(|error| error.to_string())?;
    if draft.status == Status::Violation
        && options.model.is_none()
        && let Some(why) = recognise::doubt(&survey, model, draft.notes.contains(&options::suggestion("0")))
    {
        return Err(why);
    }
    draft.notes.extend(unused);
    Ok(draft.finish(name, model, &survey))
}
