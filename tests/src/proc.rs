//! Runs programs with a time limit. Errors contain their output.

use crate::{Result, luna_bin};
use anyhow::{Context, bail, ensure};
pub use luna_wait::wait_until;
use std::{
    ffi::OsStr,
    fs::File,
    io::{Read, Seek, SeekFrom},
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

/// Time limit of one program.
const LIMIT: Duration = Duration::from_mins(5);

/// Result of a program.
#[derive(Debug)]
pub struct Output {
    /// Exit status; -1: ended by a signal.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
    /// Duration.
    pub took: Duration,
}

impl Output {
    /// Returns an error unless the exit status is 0.
    pub fn ok(self, what: &str) -> Result<Self> {
        ensure!(self.code == 0, "{what} ended with {}: {}{}", self.code, self.err.trim(), self.out.trim());
        Ok(self)
    }
}

/// Whether `program` is installed.
pub fn have(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).chain([Path::new("/usr/sbin").into(), Path::new("/sbin").into()]).any(|d| d.join(program).exists())
}

/// Runs `program` with `args`.
pub fn run<S: AsRef<OsStr>>(program: &str, args: &[S]) -> Result<Output> {
    let mut command = Command::new(program);
    command.args(args);
    finish(&mut command, program)
}

/// [`run`] for a program that takes minutes.
pub fn run_long<S: AsRef<OsStr>>(program: &str, args: &[S]) -> Result<Output> {
    let mut command = Command::new(program);
    command.args(args);
    finish_within(&mut command, program, 3 * LIMIT)
}

/// Runs `program` in the directory `dir`. It must succeed.
pub fn run_in<S: AsRef<OsStr>>(dir: &Path, program: &str, args: &[S]) -> Result<String> {
    let mut command = Command::new(program);
    command.args(args).current_dir(dir);
    let words: Vec<_> = args.iter().map(|a| a.as_ref().to_string_lossy()).collect();
    Ok(finish(&mut command, program)?.ok(&format!("{program} {}", words.join(" ")))?.out)
}

/// Runs `program`, which must succeed. Returns its output.
pub fn tool<S: AsRef<OsStr>>(program: &str, args: &[S]) -> Result<String> {
    run_in(Path::new("/"), program, args)
}

/// Runs the binary under test.
pub(crate) fn luna<S: AsRef<OsStr>>(args: &[S]) -> Result<Output> {
    let mut command = Command::new(luna_bin());
    command.args(args);
    finish(&mut command, "luna")
}

/// Runs `command` until it ends, at most for [`LIMIT`].
pub(crate) fn finish(command: &mut Command, name: &str) -> Result<Output> {
    finish_within(command, name, LIMIT)
}

fn finish_within(command: &mut Command, name: &str, limit: Duration) -> Result<Output> {
    // Files, not pipes: a daemon that the program has started would keep a pipe open, and this function would wait for it.
    let (mut out, mut err) = (scratch()?, scratch()?);
    command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(err.try_clone()?);
    let begin = Instant::now();
    let mut child = command.spawn().with_context(|| format!("cannot run {name}"))?;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if begin.elapsed() > limit {
            let _ = child.kill();
            let _ = child.wait();
            bail!("{name} has not ended after {} s; its output: {}", limit.as_secs(), text(&mut err)?.trim());
        }
        std::thread::sleep(Duration::from_millis(3));
    };
    Ok(Output { code: status.code().unwrap_or(-1), out: text(&mut out)?, err: text(&mut err)?, took: begin.elapsed() })
}

fn scratch() -> Result<File> {
    // An unnamed file needs no cleanup.
    let fd = rustix::fs::memfd_create("luna-test", rustix::fs::MemfdFlags::CLOEXEC)?;
    Ok(File::from(fd))
}

fn text(file: &mut File) -> Result<String> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(0))?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy_owned(bytes))
}

/// A memory figure of a process, such as `VmRSS`, from `/proc/PID/status`. `None`: the process has exited.
pub(crate) fn memory_bytes(pid: i32, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    Some(value.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
}

/// The process that has started `pid`.
pub fn parent_of(pid: i32) -> Result<i32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    Ok(status.lines().find_map(|line| line.strip_prefix("PPid:")).context("no parent")?.trim().parse()?)
}
