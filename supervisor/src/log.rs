//! The log of a daemon, in a file, on stderr or in the [`journal`](crate::journald), with a rate limit for each log statement. An error in
//! a loop cannot fill the disk or hide earlier lines.
//!
//! Invariant: no thread waits for the log, and no error of it ends the process. Threads that log may hold locks which heartbeats need. A thread
//! of its own writes the lines; those that do not fit into its queue, or that cannot be written, are counted.

use crate::journald::Journal;
use crate::log_rate::{Admission, RateLimit};
use anyhow::{Context, ensure};
use luna_client::escape::escaped;
use luna_client::mounts;
use parking_lot::Mutex;
use std::{
    ffi::OsStr,
    fs::File,
    io::{self, Write},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::{Arc, mpsc::channel},
    time::Duration,
};
use tracing::Metadata;
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::{EnvFilter, fmt::MakeWriter, layer::SubscriberExt, util::SubscriberInitExt};

const LAST_LINES: Duration = Duration::from_millis(1500);
/// Lines that wait to be written, below 1 MiB.
const QUEUE: usize = 4096;

/// Starts the log of a daemon or a server: in `file`, else in the journal if stderr is connected to it, else on stderr. The environment
/// variable `LUNA_LOG` selects what is logged, in the syntax of [`EnvFilter`]. `about`: a field of all entries in the journal.
pub fn start(file: Option<LogFile>, about: (&str, &Path)) -> Log {
    let filter = EnvFilter::try_from_env("LUNA_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    if file.is_none()
        && let Some(journal) = Journal::of_stderr(about)
    {
        tracing_subscriber::registry().with(filter).with(journal).init();
        return Log(None);
    }
    let output: Box<dyn Write + Send> = match file {
        Some(file) => Box::new(file),
        None => Box::new(io::stderr()),
    };
    let (writer, guard) = RateLimited::new(output);
    // its errors would go to stderr, and end the process if that is the broken log
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).log_internal_errors(false).with_writer(writer).init();
    Log(Some(guard))
}

/// Opens a log file for appending.
pub fn open(path: &Path) -> anyhow::Result<File> {
    File::options().create(true).append(true).open(path).with_context(|| format!("cannot write {}", path.display()))
}

/// A log file that can be reopened after it was rotated.
#[derive(Clone)]
pub struct LogFile {
    path: PathBuf,
    /// `None`: the file is stderr.
    file: Option<Arc<Mutex<File>>>,
    /// The device number of the Luna mount that held it at first.
    volume: Option<String>,
}

impl LogFile {
    /// Appends to the file, and creates it if it is missing.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let file = Arc::new(Mutex::new(open(path)?));
        Ok(Self { path: std::path::absolute(path)?, file: Some(file), volume: volume_holding(path) })
    }

    /// The file that stderr is redirected to, if it is a regular file with a name.
    pub fn of_stderr() -> Option<Self> {
        let path = std::fs::read_link("/proc/self/fd/2").ok()?;
        let stat = rustix::fs::fstat(io::stderr()).ok()?;
        let is_named_file = rustix::fs::FileType::from_raw_mode(stat.st_mode).is_file() && stat.st_nlink > 0;
        is_named_file.then(|| Self { volume: volume_holding(&path), path, file: None })
    }

    /// Continues the log in the file that has its name now. If that fails, it stays in the old one.
    pub fn reopen(&self) {
        if let Err(error) = self.try_reopen() {
            tracing::warn!(error = format!("{error:#}"), "cannot reopen the log, so it continues in the old file");
        }
    }

    fn try_reopen(&self) -> anyhow::Result<()> {
        // A daemon with a file open on its own mount could never be unmounted.
        ensure!(volume_holding(&self.path) == self.volume, "a Luna mount now hides {}", self.path.display());
        let new = open(&self.path)?;
        if let Some(file) = &self.file {
            *file.lock() = new;
            return Ok(());
        }
        if std::fs::read_link("/proc/self/fd/1").ok() == std::fs::read_link("/proc/self/fd/2").ok() {
            nix::unistd::dup2_stdout(&new)?;
        }
        Ok(nix::unistd::dup2_stderr(&new)?)
    }
}

fn volume_holding(path: &Path) -> Option<String> {
    mounts::holding(path).ok()?.map(|mount| mount.device)
}

impl Write for LogFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.file {
            Some(file) => file.lock().write(bytes),
            None => io::stderr().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A log. When it is dropped, it writes what waits, if that takes no longer than `LAST_LINES`.
#[must_use]
pub struct Log(Option<WorkerGuard>);

impl Drop for Log {
    fn drop(&mut self) {
        let guard = self.0.take();
        let (done, ended) = channel();
        // if the log takes no lines, the guard says so on stdout, which may be the same full pipe
        let end = move || {
            drop(guard);
            let _ = done.send(());
        };
        if std::thread::Builder::new().name("log-end".into()).spawn(end).is_ok() {
            let _ = ended.recv_timeout(LAST_LINES);
        }
    }
}

/// Writes each line as a whole. If it cannot, it counts the line, and says so once it can write again.
struct Lines<W> {
    output: W,
    lost: u32,
}

impl<W: Write> Write for Lines<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let note = format!("\nlost {} lines that could not be written\n", self.lost);
        let note = if self.lost > 0 { note.as_bytes() } else { b"" };
        if self.output.write_all(note).and_then(|()| self.output.write_all(line)).is_ok() {
            self.lost = 0;
        } else {
            self.lost = self.lost.saturating_add(1);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let _ = self.output.flush();
        Ok(())
    }
}

/// Hands lines over to the thread that writes them.
struct RateLimited {
    queue: NonBlocking,
    dropped: ErrorCounter,
    /// The part of `dropped` that is in the log.
    reported: Mutex<usize>,
    rates: RateLimit,
}

impl RateLimited {
    fn new(output: impl Write + Send + 'static) -> (Self, WorkerGuard) {
        let builder = NonBlockingBuilder::default().lossy(true).buffered_lines_limit(QUEUE).thread_name("log");
        let (queue, guard) = builder.finish(Lines { output, lost: 0 });
        let dropped = queue.error_counter();
        (Self { queue, dropped, reported: Mutex::new(0), rates: RateLimit::default() }, guard)
    }

    /// Number of lines that were dropped since the last call.
    fn dropped(&self) -> usize {
        let mut reported = self.reported.lock();
        let dropped = self.dropped.dropped_lines();
        dropped - std::mem::replace(&mut *reported, dropped)
    }
}

/// Writer of one log line; `None` discards it. The line is escaped, so that a file name in it cannot forge another line.
struct Line(Option<NonBlocking>);

impl Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(queue) = &mut self.0 {
            let line = escaped(OsStr::from_bytes(bytes.trim_suffix(b"\n"))) + "\n";
            queue.write_all(line.as_bytes())?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for RateLimited {
    type Writer = Line;

    fn make_writer(&'a self) -> Self::Writer {
        Line(Some(self.queue.clone()))
    }

    fn make_writer_for(&'a self, meta: &Metadata<'_>) -> Self::Writer {
        let Admission::Write { skipped } = self.rates.admit(meta) else { return Line(None) };
        let mut queue = self.queue.clone();
        let mut note = |text: String| drop(queue.write(text.as_bytes()));
        match self.dropped() {
            0 => {}
            n => note(format!("dropped {n} lines, because the log was too slow\n")),
        }
        if skipped > 0 {
            note(format!("skipped {skipped} lines like the next one\n"));
        }
        Line(Some(queue))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_rate::WINDOW;
    use std::sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    };
    use std::time::Instant;

    struct Tape(Arc<Mutex<Vec<u8>>>);

    impl Write for Tape {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn one_statement_is_limited_and_others_are_not() {
        let tape = Arc::<Mutex<Vec<u8>>>::default();
        let (writer, guard) = RateLimited::new(Tape(Arc::clone(&tape)));
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(writer).finish();
        let begun = Instant::now();
        tracing::subscriber::with_default(subscriber, || {
            for n in 0..14_000 {
                tracing::warn!(n, "storm");
            }
            tracing::warn!(name = %"a\nb", "another statement");
        });
        drop(guard);
        let text = String::from_utf8(tape.lock().clone()).expect("text");
        // on a slow host the loop may take several windows
        let windows = 1 + (begun.elapsed().as_secs() / WINDOW.as_secs()) as usize;
        assert!((100..=100 * windows).contains(&text.matches("storm").count()), "{text}");
        assert!(text.contains("another statement name=a\\nb\n"));
    }

    /// Output that fails, or waits, until `works` is set.
    struct Stuck {
        tape: Tape,
        works: Arc<AtomicBool>,
        waits: bool,
        tried: Arc<AtomicUsize>,
    }

    impl Write for Stuck {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.tried.fetch_add(1, Ordering::AcqRel);
            while !self.works.load(Ordering::Acquire) {
                if !self.waits {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                std::thread::yield_now();
            }
            self.tape.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Logs while the output is stuck, until `is_enough` (lines dropped, writes tried), then one more line when it works. Returns the log.
    fn log_of_stuck_output(waits: bool, is_enough: fn(usize, usize) -> bool) -> String {
        let (tape, works, tried) = <(Arc<Mutex<Vec<u8>>>, Arc<AtomicBool>, Arc<AtomicUsize>)>::default();
        let output = Stuck { tape: Tape(Arc::clone(&tape)), works: Arc::clone(&works), waits, tried: Arc::clone(&tried) };
        let (writer, guard) = RateLimited::new(output);
        while !is_enough(writer.dropped.dropped_lines(), tried.load(Ordering::Acquire)) {
            writer.make_writer().write_all(b"early\n").expect("no error");
        }
        works.store(true, Ordering::Release);
        while !tape.lock().ends_with(b"after\n") {
            writer.make_writer().write_all(b"after\n").expect("no error");
        }
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_writer(writer).finish();
        tracing::subscriber::with_default(subscriber, || tracing::warn!("works again"));
        drop(guard);
        String::from_utf8(tape.lock().clone()).expect("text")
    }

    #[test]
    fn a_full_disk_loses_lines_and_nothing_else() {
        let log = log_of_stuck_output(false, |_, tried| tried > 10);
        assert!(log.contains("lines that could not be written\n") && log.contains("works again"), "{log}");
    }

    #[test]
    fn a_log_that_is_not_read_is_not_waited_for() {
        let log = log_of_stuck_output(true, |dropped, _| dropped > 0);
        assert!(log.contains("because the log was too slow") && log.contains("works again"), "{log}");
    }
}
