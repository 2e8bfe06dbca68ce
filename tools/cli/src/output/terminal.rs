//! Shows the notices and the progress of the libraries on stderr.

use indicatif::{ProgressBar, ProgressFinish, WeakProgressBar};
use luna_client::progress::{Level, Meter, Observer};
use parking_lot::Mutex;
use std::io::Write;

/// The observer of all commands.
#[derive(Default)]
pub struct Terminal {
    /// A notice would otherwise be appended to the line of this bar.
    latest_bar: Mutex<WeakProgressBar>,
}

impl Observer for Terminal {
    fn notice(&self, level: Level, text: &str) {
        let prefix = if level == Level::Warning { "warning: " } else { "" };
        // A service goes on even if its log is closed or full.
        let print = || drop(writeln!(std::io::stderr(), "luna: {prefix}{text}"));
        let bar = self.latest_bar.lock().upgrade();
        bar.map_or_else(print, |bar| bar.suspend(print));
    }

    fn begin(&self, activity: &str, total: u64) -> Box<dyn Meter> {
        let bar = ProgressBar::new(total).with_style(bar_style(activity)).with_finish(ProgressFinish::AndClear);
        *self.latest_bar.lock() = bar.downgrade();
        Box::new(Bar(bar))
    }
}

struct Bar(ProgressBar);

impl Meter for Bar {
    fn update(&self, done: u64, total: u64) {
        if self.0.length() != Some(total) {
            self.0.set_length(total);
        }
        self.0.set_position(done);
    }
}

/// The common style of progress bars. They are drawn only on a terminal.
pub fn bar_style(what: &str) -> indicatif::ProgressStyle {
    let template = format!("{what} {{bar:30}} {{percent}} %");
    indicatif::ProgressStyle::with_template(&template).unwrap_or_else(|_| indicatif::ProgressStyle::default_bar())
}
