//! The log of a daemon in the systemd journal, with fields: `journalctl LUNA_MOUNT=/srv/vms LUNA_SLOT=3`.
//!
//! Each line of the log is one entry. `MESSAGE` has the same text as a line in a file. Each field of the log statement is also a journal
//! field: `slot` is `LUNA_SLOT`. Others are `LUNA_MOUNT` (of `luna serve`: `LUNA_FILE`), `PRIORITY`, `SYSLOG_IDENTIFIER=luna`, `CODE_FILE` and `CODE_LINE`.
//!
//! Invariant: a write never waits for journald. Its socket is full while the disk of `/var/log` is slow. A heartbeat thread that waits
//! there would lose the lease of this host. Entries that do not fit are dropped and counted. The crate tracing-journald waits.

use crate::log_rate::{Admission, RateLimit};
use rustix::fs::fstat;
use std::{
    fmt::{Debug, Write as _},
    io::{self, Write as _},
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::{UnixDatagram, UnixStream},
    },
    path::Path,
    sync::atomic::{AtomicU64, Ordering},
};
use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{Layer, layer::Context};

/// Receives entries with fields (systemd.io/JOURNAL_NATIVE_PROTOCOL).
const ENTRIES: &str = "/run/systemd/journal/socket";
/// Receives plain lines.
const LINES: &str = "/run/systemd/journal/stdout";
/// Names the file that is connected to the journal, as `DEVICE:INODE` (systemd.exec(5)).
const CONNECTED: &str = "JOURNAL_STREAM";

/// A file for the standard error of a process whose log goes to the journal, and the environment variable that tells the process so.
/// `None`: no journald runs here.
pub fn stderr() -> Option<(OwnedFd, [(&'static str, String); 1])> {
    let mut stream = UnixStream::connect(LINES).ok()?;
    // identifier, unit, priority, whether lines have a priority; not forwarded to syslog, the kernel or the console
    stream.write_all(b"luna\n\n4\n0\n0\n0\n0\n").ok()?;
    let fd = OwnedFd::from(stream);
    let variable = identity(&fd).ok()?;
    Some((fd, [(CONNECTED, variable)]))
}

fn identity(file: impl AsFd) -> io::Result<String> {
    let stat = fstat(file)?;
    Ok(format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// Sends log lines to the journal.
pub struct Journal {
    socket: UnixDatagram,
    address: &'static Path,
    /// Fields of all entries.
    common: Vec<u8>,
    rates: RateLimit,
    dropped: AtomicU64,
}

impl Journal {
    /// The journal, if the standard error of this process is connected to it. `about`: a field of all entries.
    pub fn of_stderr(about: (&str, &Path)) -> Option<Self> {
        let is_connected = std::env::var(CONNECTED).ok()? == identity(io::stderr()).ok()?;
        is_connected.then(|| Self::new(Path::new(ENTRIES), about).ok())?
    }

    fn new(address: &'static Path, (key, path): (&str, &Path)) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        // an empty entry is ignored; this fails if journald does not run
        socket.send_to(b"", address)?;
        let mut common = Vec::new();
        append(&mut common, "SYSLOG_IDENTIFIER", "luna");
        append(&mut common, key, &path.display().to_string());
        Ok(Self { socket, address, common, rates: RateLimit::default(), dropped: AtomicU64::new(0) })
    }

    /// Sends an entry. Without space in the socket, the entry is dropped.
    fn send(&self, priority: &str, message: &str, fields: &[u8]) {
        let mut entry = self.common.clone();
        append(&mut entry, "PRIORITY", priority);
        append(&mut entry, "MESSAGE", &luna_client::escape::escaped(message));
        entry.extend_from_slice(fields);
        if self.socket.send_to(&entry, self.address).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Appends a field. A value with several lines has its length in front.
fn append(entry: &mut Vec<u8>, key: &str, value: &str) {
    entry.extend_from_slice(key.as_bytes());
    if value.contains('\n') {
        entry.push(b'\n');
        entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        entry.push(b'=');
    }
    entry.extend_from_slice(value.as_bytes());
    entry.push(b'\n');
}

/// The text and the fields of one log statement.
#[derive(Default)]
struct Statement {
    message: String,
    /// The fields as text, as in a log file.
    shown: String,
    fields: Vec<u8>,
}

impl Statement {
    fn add(&mut self, field: &Field, value: &str) {
        let name: String = field.name().chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }).collect();
        append(&mut self.fields, &format!("LUNA_{name}"), value);
    }
}

impl Visit for Statement {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
            return;
        }
        let value = format!("{value:?}");
        let _ = write!(self.shown, " {}={value}", field.name());
        self.add(field, &value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let _ = write!(self.shown, " {}={value:?}", field.name());
        self.add(field, value);
    }
}

impl<S: Subscriber> Layer<S> for Journal {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let meta = event.metadata();
        let Admission::Write { skipped } = self.rates.admit(meta) else { return };
        let mut statement = Statement::default();
        event.record(&mut statement);
        if let Some(file) = meta.file() {
            append(&mut statement.fields, "CODE_FILE", file);
            append(&mut statement.fields, "CODE_LINE", &meta.line().unwrap_or(0).to_string());
        }
        // the levels of syslog(3)
        let priority = match *meta.level() {
            Level::ERROR => "3",
            Level::WARN => "4",
            Level::INFO => "6",
            _ => "7",
        };
        if skipped > 0 {
            self.send("4", &format!("skipped {skipped} lines like the next one"), b"");
        }
        let dropped = self.dropped.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            self.send("4", &format!("dropped {dropped} lines, because the journal was too slow"), b"");
        }
        self.send(priority, &format!("{}{}", statement.message, statement.shown), &statement.fields);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_subscriber::layer::SubscriberExt;

    fn journald(dir: &tempfile::TempDir) -> (UnixDatagram, &'static Path) {
        let path = dir.path().join("socket");
        let socket = UnixDatagram::bind(&path).expect("a socket");
        (socket, Box::leak(path.into_boxed_path()))
    }

    fn receive(socket: &UnixDatagram) -> Vec<u8> {
        let mut entry = vec![0; 65536];
        let length = socket.recv(&mut entry).expect("an entry");
        entry.truncate(length);
        entry
    }

    #[test]
    fn entries_have_fields() {
        let dir = tempfile::tempdir().expect("a directory");
        let (socket, path) = journald(&dir);
        let journal = Journal::new(path, ("LUNA_MOUNT", Path::new("/srv/vms"))).expect("a journal");
        assert!(receive(&socket).is_empty());
        tracing::subscriber::with_default(tracing_subscriber::registry().with(journal), || {
            tracing::warn!(slot = 3, name = "kvm1", why = %"two\nlines", "host failed");
        });
        let entry = receive(&socket);
        let text = String::from_utf8_lossy(&entry);
        for field in ["SYSLOG_IDENTIFIER=luna", "LUNA_MOUNT=/srv/vms", "PRIORITY=4", "LUNA_SLOT=3", "LUNA_NAME=kvm1", "CODE_FILE="] {
            assert!(text.lines().any(|l| l.starts_with(field)), "no {field} in {text}");
        }
        let long = |key: &str, value: &str| [key.as_bytes(), b"\n", &(value.len() as u64).to_le_bytes(), value.as_bytes(), b"\n"].concat();
        for field in [long("LUNA_WHY", "two\nlines"), b"MESSAGE=host failed slot=3 name=\"kvm1\" why=two\\nlines\n".to_vec()] {
            assert!(entry.windows(field.len()).any(|w| w == field), "no {} in {text}", String::from_utf8_lossy(&field));
        }
    }

    #[test]
    fn a_journal_that_does_not_read_is_not_waited_for() {
        let dir = tempfile::tempdir().expect("a directory");
        let (socket, path) = journald(&dir);
        let journal = Journal::new(path, ("LUNA_MOUNT", Path::new("/"))).expect("a journal");
        while journal.dropped.load(Ordering::Relaxed) == 0 {
            journal.send("6", "fills the socket", b"");
        }
        socket.set_nonblocking(true).expect("a socket");
        while socket.recv(&mut [0; 1024]).is_ok() {}
        tracing::subscriber::with_default(tracing_subscriber::registry().with(journal), || tracing::info!("works again"));
        assert!(String::from_utf8_lossy(&receive(&socket)).contains("dropped 1 lines"));
        assert!(String::from_utf8_lossy(&receive(&socket)).contains("works again"));
    }
}
