//! Progress bars and error output for the commands that process files.

/// Returns a callback that advances `bar` by one.
pub(super) fn progress_callback(bar: &indicatif::ProgressBar) -> impl Fn() + Clone + Send + use<> {
    let bar = bar.clone();
    move || bar.inc(1)
}

/// Creates a progress bar, which is only drawn on a terminal.
pub(super) fn new_progress_bar(length: usize, label: &'static str) -> indicatif::ProgressBar {
    let style = indicatif::ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len} ({per_sec}, {eta} left)");
    let bar = indicatif::ProgressBar::new(length as u64).with_style(style.expect("the progress bar template is valid"));
    bar.set_message(label);
    bar
}

/// Creates a spinner for work of unknown length, which is only drawn on a terminal.
pub(super) fn spinner(label: &'static str) -> indicatif::ProgressBar {
    indicatif::ProgressBar::new_spinner().with_message(label)
}

/// Prints why the command failed. The message is escaped, since it may contain a directory name that was read from a
/// file.
pub(super) fn failed(error: &(impl std::fmt::Display + ?Sized)) -> super::CommandStatus {
    eprintln!("matrixkv: {}", matrixkv_base::text::printable(&format!("{error:#}")));
    super::CommandStatus::Failed
}
