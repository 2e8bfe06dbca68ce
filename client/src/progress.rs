//! How a library reports on work that is still running: notices, warnings and progress. Results are returned, not reported here.
//!
//! As with a logger, the application installs one [`Observer`] for the process. It is called on the thread that does the work. Without an
//! observer, notices go to the `tracing` log, and progress is dropped.

use crate::escape::escaped;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

static OBSERVER: OnceLock<Box<dyn Observer>> = OnceLock::new();
static SHORTFALLS: AtomicU64 = AtomicU64::new(0);
static STEPS: AtomicU64 = AtomicU64::new(0);

/// How much attention a notice needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Explains a wait or a decision.
    Info,
    /// The work continues, but its result may not be what the user expects.
    Warning,
}

/// Presents notices and progress, for example on a terminal.
pub trait Observer: Send + Sync {
    /// Shows one line of text, which is already escaped.
    fn notice(&self, level: Level, text: &str);
    /// Begins to show an activity such as "Importing". It ends when the result is dropped.
    fn begin(&self, activity: &str, total: u64) -> Box<dyn Meter>;
}

/// The display of one activity.
pub trait Meter: Send + Sync {
    /// Shows that `done` of `total` units are finished.
    fn update(&self, done: u64, total: u64);
}

/// Installs the observer of this process. Only the first call has an effect.
pub fn set_observer(observer: impl Observer + 'static) {
    let _ = OBSERVER.set(Box::new(observer));
}

/// Tells the user about a wait or a decision. The text may contain any file name.
pub fn notice(text: impl AsRef<OsStr>) {
    report(Level::Info, &escaped(text));
}

/// Tells the user about a problem that does not stop the work. The text may contain any file name.
pub fn warn(text: impl AsRef<OsStr>) {
    report(Level::Warning, &escaped(text));
}

/// Tells the user of a part of the request that was not carried out. The rest of the work continues, but the command must not succeed.
pub fn fall_short(text: impl AsRef<OsStr>) {
    SHORTFALLS.fetch_add(1, Relaxed);
    warn(text);
}

/// Whether this process has called [`fall_short`].
pub fn has_fallen_short() -> bool {
    SHORTFALLS.load(Relaxed) > 0
}

fn report(level: Level, text: &str) {
    match (OBSERVER.get(), level) {
        (Some(observer), _) => observer.notice(level, text),
        (None, Level::Info) => tracing::info!("{text}"),
        (None, Level::Warning) => tracing::warn!("{text}"),
    }
}

/// Counts a finished operation that belongs to no [`Progress`].
pub fn note_step() {
    STEPS.fetch_add(1, Relaxed);
}

/// Grows for as long as this process gets work done.
pub fn steps() -> u64 {
    STEPS.load(Relaxed)
}

/// A running activity, which several threads may advance. Dropping it removes its display.
pub struct Progress {
    meter: Option<Box<dyn Meter>>,
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    /// Begins an activity of `total` units, usually bytes.
    pub fn begin(activity: &str, total: u64) -> Self {
        Self { meter: OBSERVER.get().map(|observer| observer.begin(activity, total)), done: 0.into(), total: total.into() }
    }

    /// Corrects the amount of work, once it is known.
    pub fn set_total(&self, total: u64) {
        self.total.store(total, Relaxed);
        self.show();
    }

    /// Sets the units that are finished so far.
    pub fn set_position(&self, done: u64) {
        self.done.store(done, Relaxed);
        self.show();
    }

    /// Adds to the units that are finished.
    pub fn advance(&self, units: u64) {
        self.done.fetch_add(units, Relaxed);
        self.show();
    }

    /// A reader that advances this activity by each byte that it reads.
    pub fn wrap_read<R: Read>(&self, input: R) -> impl Read {
        CountingReader { input, progress: self }
    }

    fn show(&self) {
        note_step();
        if let Some(meter) = &self.meter {
            meter.update(self.done.load(Relaxed), self.total.load(Relaxed));
        }
    }
}

struct CountingReader<'a, R> {
    input: R,
    progress: &'a Progress,
}

impl<R: Read> Read for CountingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.input.read(buffer).inspect(|bytes| self.progress.advance(*bytes as u64))
    }
}
