//! Checks a history of any workload in any format, as `matrixkv-sim check` does.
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
//! - A history in which nothing succeeded does not pass, nor does one with a function that never succeeded.
//! - Each verdict says how many operations were checked, and which were ignored.

mod by_key;
mod joined;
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
use report::Draft;
pub use report::{Report, Status};
#[doc(hidden)]
pub use successes::{Successes, cas_refused_in_vain};
use survey::Survey;

pub use crate::source::files::find;
use crate::{
    linear::read_text,
    source::{Source, sort_by_time},
};

/// Checks the history at `path`: a file, the directory of one run, or `-` for standard input. [`find`] lists the runs
/// in a Jepsen store directory.
pub fn check_file(path: &Path, options: &Options) -> Report {
    match read_text(path) {
        Ok(text) => check_text(&name(path), &text, options),
        Err(error) => Report::unreadable(&name(path), &error.to_string()),
    }
}

/// Checks the history in `text`. The report refers to it as `name`.
pub fn check_text(name: &str, text: &str, options: &Options) -> Report {
    judge(name, text, options).unwrap_or_else(|why| Report::unreadable(name, &why))
}

/// Detects the model of the history in `text`, or returns the reason why none fits.
pub fn model_of(text: &str) -> Result<Model, String> {
    recognise::model(&Survey::of(text.into()).map_err(|error| error.to_string())?, None)
}

/// Returns a warning if the history in `text` looks like the concatenated logs of several clients.
#[doc(hidden)]
pub fn warning_of_joined_logs(text: &str) -> Option<String> {
    Survey::of(text.into()).ok()?.joined.warning()
}

/// Returns the name that a report uses for the history at `path`.
pub fn name(path: &Path) -> String {
    if path == Path::new("-") { "standard input".into() } else { path.display().to_string() }
}

fn judge(name: &str, text: &str, options: &Options) -> Result<Report, String> {
    if options.sort_by_time {
        return judge_by_time(name, text, options);
    }
    let survey = Survey::of(text.into()).map_err(|error| error.to_string())?;
    let warning = survey.joined.warning();
    let with_warning = |why: String| match &warning {
        Some(warning) => format!("{why}. {warning}"),
        None => why,
    };
    let (model, mut draft) = draft(name, text.into(), &survey, options).map_err(with_warning)?;
    if let Some(warning) = &warning {
        draft.notes.insert(0, warning.clone());
    }
    let report = draft.finish(name, model, &survey);
    // Logs that share a process number cannot be sorted, and in file order they may hide a stale read. So do not let
    // them pass.
    if survey.joined.has_shared_number() && report.status == Status::Valid {
        sort_by_time(text)
            .map_err(|error| format!("{error}. If this is one log, and its clock was set back, remove the times"))?;
    }
    if survey.joined.has_seam() && judge_by_time(name, text, options).is_ok_and(|other| other.status != report.status) {
        return Err(with_warning("the lines and the times of the events lead to different verdicts".into()));
    }
    Ok(report)
}

fn judge_by_time(name: &str, text: &str, options: &Options) -> Result<Report, String> {
    let sorted = sort_by_time(text).map_err(|error| error.to_string())?;
    let source = Source { text, order: Some(&sorted.places) };
    let survey = Survey::of(source).map_err(|error| error.to_string())?;
    let (model, mut draft) = draft(name, source, &survey, options)?;
    if sorted.has_guessed && draft.status == Status::Violation {
        draft
            .notes
            .push("Events of several clients have equal times, so their order is a guess; use a finer clock".into());
    }
    Ok(draft.finish(name, model, &survey))
}

fn draft(name: &str, source: Source, survey: &Survey, options: &Options) -> Result<(Model, Draft), String> {
    let model = recognise::model(survey, options.model)?;
    let unused = options.unused_by(model)?;
    let draft = match model {
        Model::Register | Model::CasRegister => registers::check(name, source, survey, options),
        Model::RwRegister | Model::ListAppend => transactions::check(name, source, survey, model, options),
        _ => by_key::check(name, source, survey, model, options),
    };
    let mut draft = draft.map_err(|error| error.to_string())?;
    if draft.status == Status::Violation
        && options.model.is_none()
        && let Some(why) = recognise::doubt(survey, model, draft.notes.contains(&options::suggestion("0")))
    {
        return Err(why);
    }
    draft.notes.extend(unused);
    Ok((model, draft))
}
