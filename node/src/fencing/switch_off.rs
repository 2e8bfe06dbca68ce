//! Runs the program of the administrator that switches a failed host off (`-o fence_cmd=PROGRAM`).
//!
//! The membership core says whether this host may run it now (`luna_cluster::SwitchOff`). It is asked again all the time.
//!
//! Invariant: when the host is fenced or back, when this host has no lease, and when this process ends, no process of the program is left. A
//! process that has made a session of its own is the exception.

use luna_cluster::SwitchOff;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// Time limit of the program.
pub(crate) const TIME: Duration = Duration::from_mins(2);
/// How often the core is asked.
pub(crate) const POLL: Duration = Duration::from_millis(20);
/// Runs `$0` beside a watcher in the same process group. The watcher reads from the daemon, and gets nothing until the daemon has ended,
/// however that happened. Then it kills the group.
const WATCHED: &str = r#"exec 3<&0 </dev/null; { read -r _ <&3; kill -KILL 0; } & exec 3<&-; "$0" "$@"; exit $?"#;

/// The running program. When it is dropped, all its processes are killed.
pub(crate) struct Program(Child);

impl Program {
    pub(crate) fn start(program: &Path, arguments: [String; 3]) -> std::io::Result<Self> {
        use std::os::unix::process::CommandExt;
        let mut command = Command::new("/bin/sh");
        command.args(["-c", WATCHED]).arg(program).args(arguments).process_group(0).stdin(Stdio::piped()).stdout(Stdio::null());
        luna_sys::priority::ordinary(|| command.spawn()).map(Self)
    }

    fn status(&mut self) -> std::io::Result<Option<ExitStatus>> {
        self.0.try_wait()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // The watcher is in the group until then, so no other group can have this number.
        let _ = rustix::process::kill_process_group(rustix::process::Pid::from_child(&self.0), rustix::process::Signal::KILL);
        let _ = self.0.wait();
    }
}

/// Why the program has not switched the host off.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgramError {
    #[error("it cannot be started ({0})")]
    NotStarted(ExitStatus),
    #[error("it did not exit within {} s", TIME.as_secs())]
    Timeout,
    #[error("{0}")]
    Failed(ExitStatus),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Waits until the program has switched the host off. If the core changes its answer before that, returns the new one.
pub(crate) fn watch(running: &mut Program, ask: &dyn Fn() -> SwitchOff) -> Result<Option<SwitchOff>, ProgramError> {
    let begun = Instant::now();
    loop {
        match running.status()? {
            Some(status) if status.success() => return Ok(None),
            Some(status) if matches!(status.code(), Some(126 | 127)) => return Err(ProgramError::NotStarted(status)),
            Some(status) => return Err(ProgramError::Failed(status)),
            None if begun.elapsed() >= TIME => return Err(ProgramError::Timeout),
            None => {}
        }
        let answer = ask();
        if answer != SwitchOff::Now {
            return Ok(Some(answer));
        }
        std::thread::sleep(POLL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// A program that writes its arguments and the ID of a child that would run for long.
    fn program(name: &str) -> (std::path::PathBuf, std::path::PathBuf) {
        let dir = tempfile::TempDir::with_prefix(format!("luna-switch-off-{name}-")).expect("a temporary directory").keep();
        let (script, out) = (dir.join("program"), dir.join("out"));
        std::fs::write(&script, format!("#!/bin/sh\nsleep 100 &\necho $* $! >{0}.new; mv {0}.new {0}\nwait\n", out.display())).unwrap();
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        (script, out)
    }

    fn is_alive(pid: &str) -> bool {
        // a zombie does not count: the first process of a container may collect none
        std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z"))
    }

    /// The arguments that the program got, and the ID of its child.
    fn arguments(out: &Path) -> (String, String) {
        luna_wait::wait_until("the program starts", Duration::from_mins(1), || out.exists()).unwrap();
        let text = std::fs::read_to_string(out).unwrap();
        let (arguments, child) = text.trim().rsplit_once(' ').unwrap();
        (arguments.to_owned(), child.to_owned())
    }

    fn ends(pid: &str) -> bool {
        luna_wait::wait_until("the process exits", Duration::from_mins(1), || !is_alive(pid)).is_ok()
    }

    /// Regression test: the children of a program continued, and the program itself when its result was needed no more.
    #[test]
    fn all_processes_of_a_program_end_with_the_reason_for_it() {
        let (script, out) = program("group");
        let mut running = Program::start(&script, ["3", "host a", "7"].map(str::to_owned)).unwrap();
        let (arguments, child) = arguments(&out);
        assert_eq!(arguments, "3 host a 7");
        assert!(is_alive(&child));
        assert_eq!(watch(&mut running, &|| SwitchOff::IsBack).unwrap(), Some(SwitchOff::IsBack));
        drop(running);
        assert!(ends(&child), "a child of the program continues");
        std::fs::remove_dir_all(out.parent().unwrap()).unwrap();
    }

    /// The daemon may be killed. Its end of the pipe closes then, which is all that the watcher sees.
    #[test]
    fn a_program_ends_with_the_daemon() {
        let (script, out) = program("daemon");
        let mut running = Program::start(&script, ["3", "a", "7"].map(str::to_owned)).unwrap();
        let (_, child) = arguments(&out);
        drop(running.0.stdin.take());
        assert!(ends(&child), "a child of the program continues");
        let status = running.0.wait().unwrap();
        assert!(!status.success(), "{status}");
        std::fs::remove_dir_all(out.parent().unwrap()).unwrap();
    }

    #[test]
    fn the_exit_status_of_the_program_counts() {
        let run = |program: &str| {
            let mut running = Program::start(Path::new(program), ["3", "a", "7"].map(str::to_owned)).unwrap();
            watch(&mut running, &|| SwitchOff::Now).map_err(|error| error.to_string())
        };
        assert_eq!(run("/bin/true"), Ok(None));
        assert_eq!(run("/bin/false"), Err("exit status: 1".into()));
        assert!(run("/no/such/program").unwrap_err().contains("cannot be started"));
    }
}
