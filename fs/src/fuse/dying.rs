//! Determines from `/proc` whether the process that sent a request is being killed.
//!
//! A request names only the thread that submitted it. With asynchronous I/O, that thread need not be waiting for the reply:
//!
//! - It may have exited, and its process may live on. A thread that is gone therefore proves nothing.
//! - It may have exited because its process was killed, while the last thread waits in `exit_aio`. So the process is noted early.
//! - Its ID may belong to another thread by now. So a thread that started after the request does not count.
//!
//! Kernel threads, such as those of loop devices and of the NFS server, work for other processes, and never count as killed.
//!
//! Invariant: in any doubt, the process counts as alive. An application that gets EINTR from a disk would report an I/O error.

use super::signals::Thread;
use std::collections::HashMap;

/// Flags of a task in `/proc/TID/stat`.
const PF_EXITING: u64 = 0x4;
const PF_KTHREAD: u64 = 0x20_0000;
/// `/proc` counts time in ticks of `USER_HZ`.
const TICK_MS: u64 = 10;
/// The signals with which users end a process. Once one of them has taken effect, the kernel discards a later SIGKILL.
const TERMINATING_SIGNALS: [i32; 4] = [libc::SIGHUP, libc::SIGINT, libc::SIGKILL, libc::SIGTERM];

/// What `/proc` shows of a thread.
#[derive(Clone, Copy, Debug, Default)]
struct Task {
    process: u32,
    /// On CLOCK_BOOTTIME.
    started_ms: u64,
    is_kernel_thread: bool,
    is_exiting: bool,
    /// SIGKILL is pending, or a signal is ending the thread. Either applies to its whole process.
    is_killed: bool,
}

impl Task {
    fn read(tid: u32) -> Option<Self> {
        let thread = Thread::read(tid)?;
        // This file has the start time, so it is read second: it then reveals a reuse of the ID in between.
        let stat = std::fs::read(format!("/proc/{tid}/stat")).ok()?;
        Self::parse(&thread, &String::from_utf8_lossy(&stat))
    }

    fn parse(thread: &Thread, stat: &str) -> Option<Self> {
        // The second field is the name in parentheses, which may contain any character.
        let (_, after_name) = stat.rsplit_once(')')?;
        let field = |number: usize| after_name.split_whitespace().nth(number - 3)?.parse::<u64>().ok();
        let flags = field(9)?;
        let is_exiting = flags & PF_EXITING != 0;
        let exit_code = field(52);
        let is_terminated = is_exiting && TERMINATING_SIGNALS.iter().any(|signal| exit_code == Some(*signal as u64));
        Some(Self {
            process: thread.process(),
            started_ms: field(22)?.saturating_mul(TICK_MS),
            is_kernel_thread: flags & PF_KTHREAD != 0,
            is_exiting,
            is_killed: is_terminated || thread.has_sigkill(),
        })
    }
}

/// The threads that one round of checks has read. A VM may have hundreds of waiting requests.
#[derive(Default)]
pub(super) struct Tasks(HashMap<u32, Option<Task>>);

/// The sender of a request.
pub(super) struct Sender {
    tid: u32,
    /// When the request arrived, on CLOCK_BOOTTIME.
    pub(super) since_ms: u64,
    /// Known after the first check that found the thread.
    process: Option<u32>,
}

impl Sender {
    pub(super) fn new(tid: u32, since_ms: u64) -> Self {
        Self { tid, since_ms, process: None }
    }

    /// Whether the process will never return from the kernel.
    pub(super) fn is_dying(&mut self, tasks: &mut Tasks) -> bool {
        let mut find = |tid| {
            let task = *tasks.0.entry(tid).or_insert_with(|| Task::read(tid));
            task.filter(|task| task.started_ms <= self.since_ms && !task.is_kernel_thread)
        };
        self.process = self.process.or_else(|| Some(find(self.tid)?.process));
        // The main thread stays visible until all threads have exited.
        let Some(main) = self.process.and_then(&mut find) else { return false };
        // If the main thread has called exit(3), only the other threads show SIGKILL.
        main.is_killed || main.is_exiting && find(self.tid).is_some_and(|task| task.is_killed)
    }
}

/// Whether `/proc` uses the same thread IDs as the requests do: those of the daemon's PID namespace.
pub(super) fn can_identify_senders() -> bool {
    let Ok(status) = std::fs::read("/proc/self/status") else { return false };
    let status = String::from_utf8_lossy(&status);
    let ids = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
    ids.is_none_or(|ids| ids.split_whitespace().count() == 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_lun::boottime_ms;
    use std::process::Command;
    use std::time::Duration;

    const MAIN: u32 = 10;
    const SUBMITTER: u32 = 11;
    const LIVE: Task = Task { process: MAIN, started_ms: 1000, is_kernel_thread: false, is_exiting: false, is_killed: false };
    const KILLED: Task = Task { is_killed: true, ..LIVE };
    const EXITED: Task = Task { is_exiting: true, ..LIVE };

    fn tasks(main: Option<Task>, submitter: Option<Task>) -> Tasks {
        Tasks(HashMap::from([(MAIN, main), (SUBMITTER, submitter)]))
    }

    #[test]
    fn only_the_killed_process_of_a_request_is_dying() {
        let newer = Task { started_ms: 3000, ..KILLED };
        let kernel = Task { is_kernel_thread: true, ..KILLED };
        // The second answer is for a request whose process was noted while it was alive.
        for (main, submitter, is_dying) in [
            (Some(LIVE), Some(LIVE), [false, false]),
            (Some(KILLED), Some(KILLED), [true, true]),
            (Some(LIVE), None, [false, false]),
            (Some(LIVE), Some(EXITED), [false, false]),
            (Some(KILLED), None, [false, true]),
            (Some(EXITED), Some(LIVE), [false, false]),
            (Some(EXITED), Some(KILLED), [true, true]),
            (None, None, [false, false]),
            (Some(newer), Some(newer), [false, false]),
            (Some(EXITED), Some(newer), [false, false]),
            (Some(kernel), Some(kernel), [false, false]),
        ] {
            let mut noted = Sender::new(SUBMITTER, 2000);
            assert!(!noted.is_dying(&mut tasks(Some(LIVE), Some(LIVE))));
            let found = [Sender::new(SUBMITTER, 2000), noted].map(|mut sender| sender.is_dying(&mut tasks(main, submitter)));
            assert_eq!(found, is_dying, "{main:?} and {submitter:?}");
        }
    }

    #[test]
    fn a_name_cannot_imitate_other_fields() {
        let stat =
            |flags: u64, exit_code| format!("7 (a) R 1 (b) D 1 7 7 0 -1 {flags} {}123 {}{exit_code}\n", "0 ".repeat(12), "0 ".repeat(29));
        let parse = |flags, exit_code| Task::parse(&Thread::default(), &stat(flags, exit_code)).expect("parses");
        assert_eq!(parse(0, 0).started_ms, 1230);
        assert!(parse(PF_KTHREAD, 0).is_kernel_thread && parse(PF_EXITING, libc::SIGTERM).is_killed);
        assert!(!parse(0, libc::SIGTERM).is_killed, "a debugger has intercepted the signal");
        assert!(!parse(PF_EXITING, libc::SIGSTOP).is_killed, "the process is stopped, and its main thread has exited");
    }

    #[test]
    fn a_real_process_is_dying_only_after_a_signal() {
        let mut child = Command::new("sleep").arg("600").spawn().expect("starts");
        let mut sender = Sender::new(child.id(), boottime_ms());
        let was_dying = sender.is_dying(&mut Tasks::default());
        child.kill().expect("kills");
        luna_wait::wait_until("the process is dying", Duration::from_mins(1), || sender.is_dying(&mut Tasks::default())).expect("dies");
        child.wait().expect("exits");
        assert!(!was_dying && !sender.is_dying(&mut Tasks::default()));
    }
}
