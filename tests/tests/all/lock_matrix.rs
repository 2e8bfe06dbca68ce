//! File locks: every held lock combined with every requested one, by processes on one host and on two. Tests all types, modes and
//! relations of two ranges, the result of F_GETLK, and every way in which a wait can end. A local file system defines the expected
//! results.
//!
//! `flock` and `fcntl` locks conflict here (`docs/reference/semantics.md`), so rows with both types are known deviations.

use anyhow::{Context, ensure};
use luna_tests::{
    Cluster, Result, Setup,
    deviations::{Suite, excuse},
    io, wait_until,
};
use std::{
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    thread::sleep,
    time::Duration,
};

const HAMMER: &str = env!("CARGO_BIN_EXE_luna-hammer");
const KINDS: [&str; 3] = ["process", "file", "flock"];
const MODES: [&str; 2] = ["shared", "exclusive"];
/// The held range.
const HELD: (i64, i64) = (100, 50);
/// The requested range, and its relation to the held one.
const RANGES: &[(&str, (i64, i64))] = &[
    ("the same", (100, 50)),
    ("before", (10, 50)),
    ("up to it", (50, 50)),
    ("from its end", (150, 10)),
    ("over its begin", (90, 20)),
    ("over its end", (140, 20)),
    ("its last byte", (149, 1)),
    ("inside", (110, 10)),
    ("around", (50, 200)),
    ("to the end of the file", (120, 0)),
    ("behind, to the end", (150, 0)),
    ("everything", (0, 0)),
];

/// A process that executes lock commands.
struct Locker {
    child: Child,
    words: ChildStdin,
    said: BufReader<ChildStdout>,
}

impl Locker {
    fn start(file: &Path) -> Result<Self> {
        let mut child = Command::new(HAMMER).arg("locks").arg(file).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let words = child.stdin.take().context("stdin")?;
        let said = BufReader::new(child.stdout.take().context("stdout")?);
        Ok(Self { child, words, said })
    }

    fn send(&mut self, words: &str) -> Result {
        Ok(writeln!(self.words, "{words}")?)
    }

    fn receive(&mut self) -> Result<String> {
        let mut line = String::new();
        self.said.read_line(&mut line)?;
        ensure!(!line.is_empty(), "a locker has ended");
        Ok(line.trim().to_owned())
    }

    fn ask(&mut self, words: &str) -> Result<String> {
        self.send(words)?;
        self.receive()
    }

    /// Whether the process is asleep in fcntl(2) or flock(2).
    fn is_blocked(&self) -> bool {
        let syscall = std::fs::read_to_string(format!("/proc/{}/syscall", self.child.id())).unwrap_or_default();
        let number = syscall.split(' ').next().and_then(|word| word.parse().ok());
        matches!(number, Some(libc::SYS_fcntl | libc::SYS_flock))
    }
}

impl Drop for Locker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The process that holds a lock, and the one that requests another.
struct Two {
    holder: Locker,
    asker: Locker,
}

impl Two {
    fn start(one: &Path, other: &Path) -> Result<Self> {
        drop(io::buffered(one)?);
        Ok(Self { holder: Locker::start(one)?, asker: Locker::start(other)? })
    }

    /// Runs a row. Returns whether the lock was granted, and the conflicting lock.
    fn play(&mut self, row: &Row) -> Result<String> {
        let held = self.holder.ask(&format!("try {} {} {} {}", row.held.0, row.held.1, HELD.0, HELD.1))?;
        ensure!(held == "true", "{}: the first lock: {held}", row.name);
        let (start, len) = row.range;
        let asked = self.asker.ask(&format!("try {} {} {start} {len}", row.asked.0, row.asked.1))?;
        let way = if row.asked.0 == "flock" {
            String::new()
        } else {
            self.asker.ask(&format!("get {} {} {start} {len}", row.asked.0, row.asked.1))?
        };
        self.holder.ask(&format!("try {} unlock 0 0", row.held.0))?;
        self.asker.ask(&format!("try {} unlock 0 0", row.asked.0))?;
        Ok(format!("granted {asked}, in the way: {way}"))
    }
}

/// A held lock and a requested one.
struct Row {
    name: String,
    held: (&'static str, &'static str),
    asked: (&'static str, &'static str),
    range: (i64, i64),
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    let pairs = || KINDS.into_iter().flat_map(|k| MODES.into_iter().map(move |m| (k, m)));
    for held in pairs() {
        for asked in pairs() {
            // flock locks have no ranges.
            let ranges = if held.0 == "flock" || asked.0 == "flock" { &RANGES[..1] } else { RANGES };
            for (how, range) in ranges {
                let mixed = (held.0 == "flock") != (asked.0 == "flock");
                let kind = if mixed { "flock beside fcntl: " } else { "" };
                let name = format!("{kind}{} {} held, {} {} asked: {how}", held.0, held.1, asked.0, asked.1);
                rows.push(Row { name, held, asked, range: *range });
            }
        }
    }
    rows
}

fn two_hosts(name: &str) -> Result<Cluster> {
    Cluster::with(name, Setup { hosts: 2, bytes: 2 << 30, ..Setup::default() })
}

#[test]
fn held_and_asked() -> Result {
    let scratch = tempfile::tempdir()?;
    let local = scratch.path().join("locked");
    let c = two_hosts("lockm")?;
    let mut here = Two::start(&local, &local)?;
    let mut same = Two::start(&c.path(0, "f"), &c.path(0, "f"))?;
    let mut other = Two::start(&c.path(0, "g"), &c.path(1, "g"))?;
    let (mut wrong, mut known, rows) = (Vec::new(), 0, rows());
    for row in &rows {
        let want = here.play(row)?;
        for (place, two) in [("one host", &mut same), ("two hosts", &mut other)] {
            let got = two.play(row)?;
            match excuse(Suite::Locks, &row.name) {
                _ if got == want => {}
                Some(_) => known += 1,
                None => wrong.push(format!("{place}: {}: {got}; local file system: {want}", row.name)),
            }
        }
    }
    println!("{} rows in two places, {known} known deviations", rows.len());
    drop((here, same, other));
    ensure!(wrong.is_empty(), "{} differ:\n  {}", wrong.len(), wrong.join("\n  "));
    c.finish()
}

/// A wait ends when the lock is released, in every way in which this can happen.
#[test]
fn waits_end() -> Result {
    let c = two_hosts("lockw")?;
    for n in [0, 1] {
        for kind in KINDS {
            for way in ["unlock", "downgrade", "close", "death"] {
                // A new file each time, because the kernel reports the end of the last owner with a delay.
                let file = format!("f-{n}-{kind}-{way}");
                let mut two = Two::start(&c.path(0, &file), &c.path(n, &file))?;
                let what = format!("asker on host {n}, {kind}, by {way}");
                ensure!(two.holder.ask(&format!("try {kind} exclusive 0 0"))? == "true", "{what}: the first lock");
                two.asker.send(&format!("wait {kind} shared 0 10"))?;
                // The pause lets the request reach the daemon, and lets a wrongly granted one return.
                sleep(Duration::from_millis(20));
                wait_until(&format!("{what}: the request blocks"), Duration::from_secs(30), || two.asker.is_blocked())?;
                match way {
                    "unlock" => drop(two.holder.ask(&format!("try {kind} unlock 0 0"))?),
                    "downgrade" => drop(two.holder.ask(&format!("try {kind} shared 0 0"))?),
                    "close" => drop(two.holder.ask("reopen")?),
                    _ => two.holder.child.kill()?,
                }
                ensure!(two.asker.receive()? == "true", "{what}: the wait ended without the lock");
            }
        }
    }
    c.finish()
}

/// Two processes wait for each other: one of them gets EDEADLK.
#[test]
fn a_deadlock_is_reported() -> Result {
    let c = two_hosts("lockd")?;
    for n in [0, 1] {
        let file = format!("f{n}");
        let mut two = Two::start(&c.path(0, &file), &c.path(n, &file))?;
        ensure!(two.holder.ask("try process exclusive 0 1")? == "true" && two.asker.ask("try process exclusive 1 1")? == "true", "held");
        two.holder.send("wait process exclusive 1 1")?;
        sleep(Duration::from_millis(100));
        let told = two.asker.ask("wait process exclusive 0 1")?;
        ensure!(told == "EDEADLK", "the process that completes the deadlock got {told}");
        two.asker.ask("try process unlock 0 0")?;
        ensure!(two.holder.receive()? == "true", "the other process gets its lock then");
    }
    c.finish()
}

/// Two processes share a lock, and one of them requests an exclusive one, which is refused. Then the other process requests it: the
/// result shows which lock the first one still has.
fn refused_upgrade(two: &mut Two, kind: &str) -> Result<String> {
    let shared = [two.holder.ask(&format!("try {kind} shared 0 0"))?, two.asker.ask(&format!("try {kind} shared 0 0"))?];
    let more = two.asker.ask(&format!("try {kind} exclusive 0 0"))?;
    let other = two.holder.ask(&format!("try {kind} exclusive 0 0"))?;
    two.holder.ask(&format!("try {kind} unlock 0 0"))?;
    two.asker.ask(&format!("try {kind} unlock 0 0"))?;
    Ok(format!("shared {shared:?}, exclusive {more}, then by the other process {other}"))
}

/// flock(2) releases the old lock before it requests the new one. fcntl(2) keeps the old lock until it has the new one.
#[test]
fn a_refused_upgrade_behaves_as_on_a_local_file_system() -> Result {
    let scratch = tempfile::tempdir()?;
    let local = scratch.path().join("locked");
    let c = two_hosts("locku")?;
    let mut wrong = Vec::new();
    for kind in KINDS {
        let want = refused_upgrade(&mut Two::start(&local, &local)?, kind)?;
        for n in [0, 1] {
            let file = format!("f-{n}-{kind}");
            let got = refused_upgrade(&mut Two::start(&c.path(0, &file), &c.path(n, &file))?, kind)?;
            if got != want {
                wrong.push(format!("asker on host {n}, {kind}: {got}; local file system: {want}"));
            }
        }
    }
    ensure!(wrong.is_empty(), "{} differ:\n  {}", wrong.len(), wrong.join("\n  "));
    c.finish()
}

/// Two processes share an flock(2) and both wait for an exclusive one. Each of them gets it in turn, because a waiting process has
/// released its shared lock.
#[test]
fn two_waiting_upgrades_are_granted_in_turn() -> Result {
    let c = two_hosts("lockt")?;
    for n in [0, 1] {
        let file = format!("f{n}");
        let mut two = Two::start(&c.path(0, &file), &c.path(n, &file))?;
        ensure!(two.holder.ask("try flock shared 0 0")? == "true" && two.asker.ask("try flock shared 0 0")? == "true", "both share");
        let turn = |l: &mut Locker| Ok::<_, anyhow::Error>((l.ask("wait flock exclusive 0 0")?, l.ask("try flock unlock 0 0")?));
        let (one, other) = std::thread::scope(|s| {
            let (one, other) = (s.spawn(|| turn(&mut two.holder)), s.spawn(|| turn(&mut two.asker)));
            (one.join(), other.join())
        });
        for got in [one, other] {
            let got = got.map_err(|_| anyhow::anyhow!("a thread panicked"))??;
            ensure!(got == ("true".to_owned(), "true".to_owned()), "asker on host {n}: {got:?}");
        }
    }
    c.finish()
}
