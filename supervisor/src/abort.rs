//! A panic in any thread prints one line and aborts the whole process.
//!
//! The membership core and the lock manager assert that two hosts never hold the same lock. If such a panic ended only its thread, the
//! other threads would continue with invalid state. Without the heartbeat thread, this host would never read its own eviction. If the
//! process ends instead, the other hosts recover it within seconds.
//!
//! Why not `panic = "abort"`: it covers only release builds, and the simulator must be able to catch a panic and report it.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::Write;
use std::time::Duration;

/// Installs the panic hook.
pub fn on_panic() {
    std::panic::set_hook(Box::new(|info| {
        let payload = info.payload();
        let text = payload.downcast_ref::<String>().map(String::as_str).or_else(|| payload.downcast_ref::<&str>().copied());
        let text = text.unwrap_or("no message");
        // the reader closed the pipe (`luna fsck | head`): not an internal error
        if text.starts_with("failed printing to stdout") {
            std::process::exit(1);
        }
        // this thread still holds its mutexes here, so no other thread can read its half-changed data
        let place = info.location().map_or_default(|l| format!("{}:{}", l.file(), l.line()));
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        let text = text.replace('\n', "; ");
        // no core dump: while the kernel writes one, mount and connections stay open, and processes and other hosts wait
        let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
        // the messages may never get through, if another thread waits for the reader of stderr
        let _ = std::thread::Builder::new().spawn(|| {
            std::thread::sleep(Duration::from_secs(1));
            std::process::abort()
        });
        let _ = writeln!(std::io::stderr(), "luna: internal error, aborting: {text} (thread {thread}, {place})");
        let trace = Backtrace::capture();
        if trace.status() == BacktraceStatus::Captured {
            let _ = writeln!(std::io::stderr(), "{trace}");
        }
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    /// The test starts itself as a child process. A second thread of the child panics; its main thread must not continue.
    #[test]
    fn a_panic_of_one_thread_ends_the_process() {
        const CHILD: &str = "LUNA_TEST_PANIC";
        if std::env::var_os(CHILD).is_some() {
            super::on_panic();
            let broken = std::thread::Builder::new().name("luna-beats".into()).spawn(|| panic!("two different\nrecords"));
            let _ = broken.expect("a thread").join();
            println!("went on");
            std::process::exit(0);
        }
        let me = std::env::current_exe().expect("this program");
        let name = "abort::tests::a_panic_of_one_thread_ends_the_process";
        let mut child = Command::new(me);
        let ended = child.args(["--exact", name, "--nocapture"]).env(CHILD, "1").env("RUST_BACKTRACE", "0").output().expect("a child");
        let out = String::from_utf8_lossy(&ended.stdout);
        let err = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.signal(), Some(libc::SIGABRT), "{out}{err}");
        assert!(!ended.status.core_dumped() && !out.contains("went on"), "{out}{err}");
        assert_eq!(err.lines().count(), 1, "{err}");
        assert!(
            err.starts_with("luna: internal error, aborting: two different; records (thread luna-beats, supervisor/src/abort.rs:"),
            "{err}"
        );
    }
}
