//! Refers to other processes and their files, even on a kernel without pidfds (before Linux 5.3).
//!
//! Invariant: a signal reaches only the process for which the handle was opened, even if its ID has been reused since. kill(2) cannot
//! promise that, because the ID may change hands after any check.

use crate::procfs;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags, fcntl_setfl, open, openat, statx};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal, test_kill_process};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

/// Without a pidfd, nothing announces the exit of a process that is not a child.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Refers to one process, and never to a later one with the same ID.
#[derive(Debug)]
pub struct ProcessHandle(Reference);

#[derive(Debug)]
enum Reference {
    Pidfd(OwnedFd),
    Directory(ProcDirectory),
}

/// Whether the kernel has pidfds, and allows this process to use them.
pub fn has_pidfds() -> bool {
    !pidfd_open(rustix::process::getpid(), PidfdFlags::empty()).is_err_and(is_unavailable)
}

/// The inode number of an open file, from its link in `/proc/PID/fd` and the text of its `fdinfo`.
///
/// Before Linux 5.14, `fdinfo` lacks the number, and the result is `None` unless the file `is_on_luna`. FUSE answers statx(2) from its cache, but
/// CIFS and others may wait for a server that is down.
pub fn inode_of(descriptor: &Path, fdinfo: &str, is_on_luna: impl FnOnce() -> bool) -> Option<u64> {
    match procfs::field(fdinfo, "ino") {
        Some(number) => number.parse().ok(),
        None if is_on_luna() => statx(CWD, descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok().map(|cached| cached.stx_ino),
        None => None,
    }
}

/// Whether this error of a system call means that the kernel lacks it. The seccomp filters of older container runtimes answer `EPERM`.
fn is_unavailable(error: Errno) -> bool {
    matches!(error, Errno::NOSYS | Errno::PERM)
}

impl ProcessHandle {
    /// Opens the process that has this ID now.
    ///
    /// # Errors
    /// There is no such process.
    pub fn open(pid: Pid) -> io::Result<Self> {
        match pidfd_open(pid, PidfdFlags::empty()) {
            Err(error) if is_unavailable(error) => Ok(Self(Reference::Directory(ProcDirectory::open(pid)?))),
            pidfd => Ok(Self(Reference::Pidfd(pidfd?))),
        }
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// As for kill(2). `Unsupported`: only a pidfd can send SIGKILL to the init process of a container.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        match &self.0 {
            Reference::Pidfd(pidfd) => Ok(pidfd_send_signal(pidfd, signal)?),
            Reference::Directory(directory) => directory.signal(signal),
        }
    }

    /// Waits until all threads of the process have exited. `false` if one still runs after `limit`.
    ///
    /// # Errors
    /// The state of the process is unknown.
    pub fn wait(&self, limit: Duration) -> io::Result<bool> {
        match &self.0 {
            Reference::Pidfd(pidfd) => {
                let timeout = limit.try_into().map_err(io::Error::other)?;
                Ok(poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&timeout))? > 0)
            }
            Reference::Directory(directory) => directory.wait(limit),
        }
    }
}

/// An open `/proc/PID`. It belongs to the process and not to its ID, so its files are gone for good once the process has been reaped.
#[derive(Debug)]
struct ProcDirectory {
    pid: Pid,
    directory: OwnedFd,
}

/// The content of `/proc/PID/status`.
struct Status(String);

impl Status {
    fn field(&self, name: &str) -> &str {
        procfs::field(&self.0, name).unwrap_or_default()
    }

    /// The main thread becomes a zombie while others may still be running.
    fn has_exited(&self) -> bool {
        self.field("State").starts_with(['Z', 'X']) && matches!(self.field("Threads"), "0" | "1")
    }

    fn is_namespace_init(&self) -> bool {
        procfs::namespace_ids(&self.0).ends_with(&["1"])
    }
}

impl ProcDirectory {
    fn open(pid: Pid) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Self { pid, directory: open(format!("/proc/{}", pid.as_raw_nonzero()), flags, Mode::empty())? })
    }

    /// `None` if the process has been reaped.
    fn status(&self) -> io::Result<Option<Status>> {
        let mut text = Vec::new();
        let file = openat(&self.directory, "status", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).map_err(io::Error::from);
        match file.and_then(|file| File::from(file).read_to_end(&mut text)) {
            Ok(_) => Ok(Some(Status(String::from_utf8_lossy(&text).into_owned()))),
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::SRCH)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes the process the owner of a pipe, and has the kernel notify it of input with this signal. Like a pidfd, `F_SETOWN` stores a
    /// reference to the process instead of its ID.
    fn signal(&self, signal: Signal) -> io::Result<()> {
        let (reader, mut writer) = io::pipe()?;
        let set = |command: u32, value: i32| {
            // SAFETY: both commands take an integer, and touch no memory.
            let result = unsafe { libc::fcntl(reader.as_raw_fd(), command.cast_signed(), value) };
            if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
        };
        set(linux_raw_sys::general::F_SETOWN, self.pid.as_raw_nonzero().get())?;
        set(linux_raw_sys::general::F_SETSIG, signal.as_raw())?;
        // The notification would not report a lack of permission.
        test_kill_process(self.pid)?;
        // The process still has its ID, so it also had it when the owner was set.
        let status = self.status()?.ok_or(Errno::SRCH)?;
        if signal == Signal::KILL && status.is_namespace_init() {
            return Err(io::Error::new(io::ErrorKind::Unsupported, "this kernel has no pidfds (Linux 5.3), so kill it yourself"));
        }
        fcntl_setfl(&reader, OFlags::ASYNC)?;
        let notified = writer.write_all(&[0]);
        // Closing the pipe would send the signal again.
        fcntl_setfl(&reader, OFlags::empty())?;
        notified
    }

    fn wait(&self, limit: Duration) -> io::Result<bool> {
        let begun = Instant::now();
        while self.status()?.is_some_and(|status| !status.has_exited()) {
            if begun.elapsed() >= limit {
                return Ok(false);
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Child, Command};

    const LONG: Duration = Duration::from_mins(1);

    fn sleeper() -> io::Result<(Child, ProcDirectory)> {
        let child = Command::new("sleep").arg("600").spawn()?;
        let directory = ProcDirectory::open(Pid::from_child(&child))?;
        Ok((child, directory))
    }

    #[test]
    fn a_process_is_signaled_and_awaited_without_a_pidfd() -> io::Result<()> {
        for signal in [Signal::KILL, Signal::TERM] {
            let (mut child, directory) = sleeper()?;
            assert!(!directory.wait(Duration::from_millis(20))?);
            directory.signal(signal)?;
            assert!(directory.wait(LONG)?, "a zombie has exited");
            assert_eq!(child.wait()?.signal(), Some(signal.as_raw()));
            assert!(directory.wait(Duration::ZERO)?);
        }
        Ok(())
    }

    #[test]
    fn the_next_process_with_the_same_id_is_left_alone() -> io::Result<()> {
        let (mut first, of_first) = sleeper()?;
        let (mut second, of_second) = sleeper()?;
        first.kill()?;
        first.wait()?;
        let reused = ProcDirectory { pid: of_second.pid, ..of_first };
        assert_eq!(reused.signal(Signal::KILL).map_err(|error| error.raw_os_error()), Err(Some(libc::ESRCH)));
        assert!(reused.wait(Duration::ZERO)?);
        of_second.signal(Signal::TERM)?;
        assert_eq!(second.wait()?.signal(), Some(libc::SIGTERM));
        Ok(())
    }

    #[test]
    fn an_inode_is_found_with_any_format_of_fdinfo() -> io::Result<()> {
        let file = File::open("/")?;
        let descriptor = format!("/proc/self/fd/{}", file.as_raw_fd());
        assert_eq!(inode_of(descriptor.as_ref(), "pos:\t0\nmnt_id:\t25\nino:\t77\n", || false), Some(77));
        assert_eq!(inode_of(descriptor.as_ref(), "pos:\t0\nmnt_id:\t25\n", || true), Some(rustix::fs::fstat(&file)?.st_ino));
        assert_eq!(inode_of(descriptor.as_ref(), "pos:\t0\nmnt_id:\t25\n", || false), None, "another file system is not asked");
        Ok(())
    }

    #[test]
    fn a_process_runs_until_its_last_thread_exits() {
        let has_exited =
            |state: &str, threads: u32| Status(format!("Name:\tState: Z\nState:\t{state}\nThreads:\t{threads}\n")).has_exited();
        assert!(has_exited("Z (zombie)", 1));
        assert!(!has_exited("Z (zombie)", 2));
        assert!(!has_exited("S (sleeping)", 1));
    }
}
