//! The progress and the failures of commands that work through files.

/// Each call of the result moves `bar` on by one.
pub(super) fn counter(bar: &indicatif::ProgressBar) -> impl Fn() + Clone + Send + use<> {
    let bar = bar.clone();
    move || bar.inc(1)
}

/// A progress bar, if the output is a terminal.
pub(super) fn bar(length: usize, what: &'static str) -> indicatif::ProgressBar {
    let style = indicatif::ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len} ({per_sec}, {eta} left)");
    let bar = indicatif::ProgressBar::new(length as u64).with_style(style.expect("the template is sound"));
    bar.set_message(what);
    bar
}

/// Shows that a command of unknown length goes on, if the output is a terminal.
pub(super) fn spinner(what: &'static str) -> indicatif::ProgressBar {
    indicatif::ProgressBar::new_spinner().with_message(what)
}

/// Prints why the command has failed. The reason may have the name of a folder from a file.
pub(super) fn failed(why: &str) -> super::End {
    eprintln!("matrixkv: {}", crate::text::printable(why));
    super::End::NotDone
}
