//! Determines whether a thread that is waiting for a reply must be interrupted, because it has a pending signal.
//!
//! Luna turns FUSE interrupts off, and asks `/proc`. That shows which signals are pending for a thread and for its process. A
//! signal for the process is taken by only one thread. The kernel chooses it when the signal is sent, and does not tell which one. If
//! another thread got EINTR, its system call would return 512, an error number that applications must never see. So this repeats the choice
//! of the kernel:
//!
//! - A thread that sleeps has no signal: it would have woken up. Nor has one that blocks the signal.
//! - The main thread comes first.
//! - Of the others, one that runs takes its signal soon. So no other thread gets EINTR as long as one runs.
//!
//! The files are read one after the other, while signals come and go. So the caller looks twice, and both answers must be the same.

use std::io;

/// What `/proc` shows of a thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Thread {
    tid: u32,
    process: u32,
    parent: u32,
    /// The letter of its state: `S` sleeps until a signal comes, `D` waits without waking up, `R` runs.
    state: u8,
    /// Pending signals for this thread.
    own: u64,
    /// Pending signals for its process.
    shared: u64,
    /// Signals that it blocks or ignores.
    refused: u64,
}

impl Thread {
    /// `None` if the thread has exited or cannot be read.
    pub(super) fn read(tid: u32) -> Option<Self> {
        read(&format!("/proc/{tid}/status")).ok()?
    }

    pub(super) fn process(&self) -> u32 {
        self.process
    }

    pub(super) fn parent(&self) -> u32 {
        self.parent
    }

    /// Whether SIGKILL is pending. A thread that has begun to exit shows it only among the signals of its process.
    pub(super) fn has_sigkill(&self) -> bool {
        (self.own | self.shared) & 1 << (libc::SIGKILL - 1) != 0
    }

    /// `status`: the content of `/proc/TID/status`.
    fn parse(status: &str) -> Option<Self> {
        let field = |key: &str| status.lines().find_map(|line| line.strip_prefix(key)).map(str::trim);
        let mask = |key| u64::from_str_radix(field(key)?, 16).ok();
        Some(Self {
            tid: field("Pid:")?.parse().ok()?,
            process: field("Tgid:")?.parse().ok()?,
            parent: field("PPid:")?.parse().ok()?,
            state: *field("State:")?.as_bytes().first()?,
            own: mask("SigPnd:")?,
            shared: mask("ShdPnd:")?,
            refused: mask("SigBlk:")? | mask("SigIgn:")?,
        })
    }

    /// Whether the kernel has chosen this thread for a signal, or may have. `others`: the threads of its process, perhaps with this one.
    fn has_signal(&self, others: &[Self]) -> bool {
        let own = self.own & !self.refused;
        let shared = self.shared & !self.refused;
        let may_be_for = |other: &Self| match other.state {
            b'R' => self.tid != self.process,
            b'D' => (other.tid != other.process, other.tid) < (self.tid != self.process, self.tid),
            _ => false,
        };
        let theirs = others.iter().filter(|o| o.tid != self.tid && may_be_for(o)).fold(0, |all, o| all | !o.refused);
        self.state != b'S' && (own | shared & !theirs) != 0
    }
}

/// Reads the state of a thread. `None`: it has exited.
fn read(path: &str) -> io::Result<Option<Thread>> {
    // The file contains the name of the thread, which need not be UTF-8. The kernel even truncates names within a character.
    match std::fs::read(path) {
        Ok(status) => Thread::parse(&String::from_utf8_lossy(&status)).map(Some).ok_or_else(|| io::ErrorKind::InvalidData.into()),
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => Ok(None),
        Err(e) => Err(e),
    }
}

/// All threads of a process.
fn threads_of(process: u32) -> io::Result<Vec<Thread>> {
    let mut all = Vec::new();
    for entry in std::fs::read_dir(format!("/proc/{process}/task"))? {
        all.extend(read(&format!("/proc/{process}/task/{}/status", entry?.file_name().display()))?);
    }
    Ok(all)
}

/// Whether a thread that waits for a reply has exited, or has a signal that it handles. `false` if that cannot be found out, for example
/// for a thread of another pid namespace (0).
pub(super) fn has_signal(tid: u32) -> bool {
    if tid == 0 {
        return false;
    }
    match read(&format!("/proc/{tid}/status")) {
        Ok(None) => true,
        Ok(Some(t)) => t.has_signal(&[]) && (t.own & !t.refused != 0 || threads_of(t.process).is_ok_and(|others| t.has_signal(&others))),
        Err(_) => false,
    }
}

/// Whether a thread is being killed. `false` if that cannot be found out.
pub(super) fn is_killed(tid: u32) -> bool {
    let killed = |thread: Option<Thread>| thread.is_none_or(|t| t.own & 1 << (libc::SIGKILL - 1) != 0);
    tid != 0 && read(&format!("/proc/{tid}/status")).is_ok_and(killed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ended_process_has_a_signal() {
        let own = std::process::id();
        assert!(read(&format!("/proc/{own}/status")).expect("reads").is_some_and(|t| t.tid == own && t.process == own));
        assert!(!threads_of(own).expect("reads").is_empty());
        assert!(!has_signal(own) && !is_killed(own));
        assert!(!has_signal(0) && !is_killed(0));
        assert!(has_signal(u32::MAX - 1) && is_killed(u32::MAX - 1));
    }

    #[test]
    fn the_name_of_a_thread_need_not_be_utf8() {
        let named = std::thread::spawn(|| {
            std::fs::write("/proc/thread-self/comm", b"caf\xc3").expect("names the thread");
            assert!(read("/proc/thread-self/status").expect("reads").is_some());
            threads_of(std::process::id()).expect("reads all threads");
        });
        named.join().expect("the thread succeeds");
    }

    /// In each row, a thread waits for a lock while signal 1 is pending for its process.
    #[test]
    fn a_signal_for_a_process_ends_the_wait_of_one_thread() {
        let thread = |tid, state, refused| Thread { tid, process: 10, state, shared: 1, refused, ..Thread::default() };
        let (main, second, third) = (thread(10, b'D', 0), thread(11, b'D', 0), thread(12, b'D', 0));
        for (who, others, has_signal) in [
            (main, vec![], true),
            (main, vec![main, second, third], true),
            (second, vec![main, second, third], false),
            // the main thread blocks it
            (second, vec![thread(10, b'D', 1), second, third], true),
            (third, vec![thread(10, b'D', 1), second, third], false),
            // it sleeps, and would have woken up
            (second, vec![thread(10, b'S', 0), second], true),
            // one that runs will take the signal, unless the main thread got it
            (second, vec![thread(10, b'R', 0), second], false),
            (second, vec![thread(10, b'D', 1), second, thread(12, b'R', 0)], false),
            (main, vec![main, thread(11, b'R', 0)], true),
            (thread(10, b'D', 1), vec![], false),
            (thread(10, b'S', 0), vec![], false),
            // signals for one thread concern no other one
            (Thread { own: 2, ..second }, vec![main, second], true),
            (second, vec![Thread { own: 2, ..main }, second], false),
        ] {
            assert_eq!(who.has_signal(&others), has_signal, "{who:?} beside {others:?}");
        }
    }
}
