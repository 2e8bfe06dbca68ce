//! Finds the system calls with which a command changes a volume, and interrupts the command at one of them, with strace.
//!
//! strace counts the calls of each thread separately, so a [`Step`] is reached by the first thread that makes that many calls.

use super::sites::{PATIENCE, text};
use anyhow::Context;
use luna_tests::{Result, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// A question mark lets strace ignore a call that the architecture lacks.
const CALLS: &str = "?rename,?renameat,renameat2,fsync,fdatasync,fsetxattr,setxattr,?unlink,unlinkat,?rmdir,?mkdir,mkdirat,linkat,\
                     ftruncate,fallocate,utimensat,fchmod,write,pwrite64";
/// Later writes only repeat the states that the first ones leave.
const MAX_WRITES: usize = 12;

/// The `count`-th call of one kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Step {
    call: String,
    count: usize,
}

pub(super) struct Strace {
    log: PathBuf,
}

impl Strace {
    pub(super) fn new(dir: &Path) -> Self {
        let log = dir.join("strace.log");
        let _ = fs::remove_file(&log);
        Self { log }
    }

    /// The arguments of strace that precede the command. It follows threads, but not the programs that the command starts.
    pub(super) fn args(&self, interruption: Option<(&Step, &str)>) -> Vec<String> {
        let mut args = ["-f", "-qq", "-b", "execve", "-o", &text(&self.log), "-e", &format!("trace={CALLS}")].map(text).to_vec();
        args.extend(interruption.map(|(step, signal)| format!("--inject={}:signal={signal}:when={}", step.call, step.count)));
        args
    }

    fn lines(&self) -> Vec<String> {
        fs::read_to_string(&self.log).unwrap_or_default().lines().map(text).collect()
    }

    /// The steps of the command that was traced.
    pub(super) fn steps(&self) -> Vec<Step> {
        let mut counts = BTreeMap::new();
        let mut steps = BTreeSet::new();
        for line in self.lines() {
            let Some((thread, call)) = line.split_once('(').and_then(|(start, _)| start.split_once(' ')) else { continue };
            let call = call.trim();
            let count = counts.entry(format!("{thread} {call}")).and_modify(|count| *count += 1).or_insert(1);
            let is_traced = CALLS.split(',').any(|traced| traced.trim_start_matches('?') == call);
            if is_traced && (!call.contains("write") || *count <= MAX_WRITES) {
                steps.insert(Step { call: call.to_owned(), count: *count });
            }
        }
        steps.into_iter().collect()
    }

    pub(super) fn has_killed(&self) -> bool {
        self.lines().iter().any(|line| line.contains("killed by SIGKILL"))
    }

    /// Runs `action` once strace has stopped the command, and lets the command continue. Returns false if it ends without a stop.
    pub(super) fn when_stopped(&self, has_ended: impl Fn() -> bool, action: impl FnOnce() -> Result) -> Result<bool> {
        let stopped = || self.lines().iter().find(|line| line.contains("stopped by SIGSTOP"))?.split(' ').next()?.parse::<i32>().ok();
        wait_until("the command stops or ends", PATIENCE, || stopped().is_some() || has_ended())?;
        let Some(thread) = stopped() else { return Ok(false) };
        let status = fs::read_to_string(format!("/proc/{thread}/status"))?;
        let process = status.lines().find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok()).and_then(Pid::from_raw);
        let process = process.with_context(|| format!("no process has the thread {thread}"))?;
        let outcome = action();
        // Another thread may reach the same step later, and stops the process again.
        wait_until("the command ends", PATIENCE, || kill_process(process, Signal::CONT).is_err() || has_ended())?;
        outcome.map(|()| true)
    }
}
