//! Shows on a terminal that a step of the demo is at work.

use anyhow::Result;
use indicatif::{ProgressBar, ProgressStyle};
use std::time::Duration;

/// A progress bar on stderr, shown only on a terminal.
pub(super) fn bar(what: &'static str, len: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("       {msg} {bar:30} {pos}/{len}").unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(len).with_style(style).with_message(what)
}

/// Shows a spinner on stderr while `work` runs, only on a terminal.
pub(super) fn spin<T>(what: &'static str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let style = ProgressStyle::with_template("       {spinner} {msg} {elapsed}").unwrap_or_else(|_| ProgressStyle::default_spinner());
    let spinner = ProgressBar::new_spinner().with_style(style).with_message(what);
    spinner.enable_steady_tick(Duration::from_millis(100));
    let result = work();
    spinner.finish_and_clear();
    result
}
