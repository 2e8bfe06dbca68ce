//! What the scheduler reports about the threads of a process.

use crate::Result;
use anyhow::Context;
use std::fs;
use std::path::Path;

/// A thread at one moment.
#[derive(Debug)]
pub struct Thread {
    /// The thread ID.
    pub id: i32,
    /// The name, cut to 15 bytes.
    pub name: String,
    /// The nice value.
    pub nice: i32,
    /// How often the thread has gone to sleep.
    pub wakeups: u64,
}

/// The threads of a process. One that exits meanwhile is left out.
pub fn of(process: i32) -> Result<Vec<Thread>> {
    let entries = fs::read_dir(format!("/proc/{process}/task")).with_context(|| format!("process {process} has exited"))?;
    Ok(entries.flatten().filter_map(|entry| read(&entry.path())).collect())
}

fn read(dir: &Path) -> Option<Thread> {
    let status = fs::read_to_string(dir.join("status")).ok()?;
    let field = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).map(str::trim);
    let id = field("Pid:")?.parse().ok()?;
    let nice = rustix::process::getpriority_process(rustix::process::Pid::from_raw(id)).ok()?;
    Some(Thread { id, name: field("Name:")?.to_owned(), nice, wakeups: field("voluntary_ctxt_switches:")?.parse().ok()? })
}

/// How often the threads in `after` have woken up since `before`.
pub fn wakeups_between(before: &[Thread], after: &[Thread]) -> u64 {
    let earlier = |thread: &Thread| before.iter().find(|known| known.id == thread.id).map_or(0, |known| known.wakeups);
    after.iter().map(|thread| thread.wakeups.saturating_sub(earlier(thread))).sum()
}
