//! The control commands of `luna serve`: `ping`, `clients`, `fence NAME INCARNATION`.
//!
//! A command is one line. It comes over a Unix socket on the server's machine (mode 0600), or over the network in the private
//! NBD option `LUNA`. A reply starts with `ok` (done), `error` (not done) or `busy` (the client is cut off, but one of its
//! requests still runs; repeat the fence). Tests also use `power-cut SEED`, `fail-flush SEED` and `bad-block NUMBER`, over the socket only
//! (see `volatile`). The length of a line is limited before it is read.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

use crate::shared::{STOP_CHECK, Shared};
use luna_lun::wire::REPLY_TIMEOUT;
use luna_lun::{LunError, Result, is_again};

/// Maximum bytes of a command.
pub(crate) const LINE_MAX: usize = 512;
/// First word of the reply to a fence while a request of the fenced client still runs.
pub(crate) const BUSY: &str = "busy";

/// Executes a command. `local`: it came over the Unix socket.
pub(crate) fn execute(shared: &Shared, line: &str, local: bool) -> Result<String> {
    let words: Vec<&str> = line.split_ascii_whitespace().collect();
    match words.as_slice() {
        ["ping"] => Ok("ok pong".into()),
        ["clients"] => Ok(format!("{}ok", shared.registry.list())),
        ["fence", name, incarnation] => {
            let incarnation = incarnation.parse().map_err(|_| LunError::Usage(format!("'{incarnation}' is not an incarnation")))?;
            shared.registry.fence(name, incarnation)
        }
        ["data", offset] => {
            let offset = offset.parse().map_err(|_| LunError::Usage(format!("'{offset}' is not an offset")))?;
            let data = luna_lun::holes::next_data_in(&shared.file, offset);
            Ok(format!("ok {} {}", data.start, data.end))
        }
        ["power-cut", seed] if local => {
            let seed = seed.parse().map_err(|_| LunError::Usage(format!("'{seed}' is not a seed")))?;
            shared.power_cut(seed)
        }
        ["fail-flush", seed] if local => {
            let seed = seed.parse().map_err(|_| LunError::Usage(format!("'{seed}' is not a seed")))?;
            shared.volatile()?.fail_next_flush(seed);
            Ok("ok".into())
        }
        ["bad-block", number] if local => {
            let number = number.parse().map_err(|_| LunError::Usage(format!("'{number}' is not a block")))?;
            shared.volatile()?.damage(number);
            Ok("ok".into())
        }
        _ => Err(LunError::Usage("commands are: ping, clients, fence NAME INCARNATION".into())),
    }
}

/// Serves one connection to the control socket.
pub(crate) fn serve(shared: &Shared, stream: &UnixStream) {
    // short timeouts, so that the server can stop while a client is silent
    if stream.set_read_timeout(Some(STOP_CHECK)).and_then(|()| stream.set_write_timeout(Some(STOP_CHECK * 10))).is_err() {
        return;
    }
    let mut reader = BufReader::new(stream);
    let mut line = Vec::new();
    loop {
        match reader.by_ref().take((LINE_MAX - line.len()) as u64).read_until(b'\n', &mut line) {
            Ok(0) => return,
            Ok(_) if line.last() != Some(&b'\n') => {
                if line.len() >= LINE_MAX {
                    return;
                }
                continue;
            }
            Ok(_) => {}
            Err(error) if is_again(&error) => {
                if shared.stop.load(std::sync::atomic::Ordering::SeqCst) {
                    return;
                }
                continue;
            }
            Err(_) => return,
        }
        let answer =
            match std::str::from_utf8(&line).map_err(|_| LunError::Usage("invalid UTF-8".into())).and_then(|l| execute(shared, l, true)) {
                Ok(text) => text,
                Err(error) => format!("error {error}"),
            };
        line.clear();
        let mut out = stream;
        if out.write_all(format!("{answer}\n").as_bytes()).is_err() {
            return;
        }
    }
}

/// Sends a command to the control socket of a server and returns its reply. An `error` reply becomes an [`LunError`].
pub fn control_command(socket: &Path, line: &str) -> Result<String> {
    let failed = |error: std::io::Error| LunError::Refused(format!("{}: {error}", socket.display()));
    let mut stream = UnixStream::connect(socket).map_err(failed)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT)).map_err(failed)?;
    stream.write_all(format!("{line}\n").as_bytes()).map_err(failed)?;
    stream.shutdown(std::net::Shutdown::Write).map_err(failed)?;
    let mut answer = String::new();
    stream.take(1 << 20).read_to_string(&mut answer).map_err(failed)?;
    let answer = answer.trim_end().to_owned();
    match answer.strip_prefix("error ") {
        Some(text) => Err(LunError::Refused(text.to_owned())),
        None if answer.is_empty() => Err(LunError::Refused(format!("{}: the server sent no reply", socket.display()))),
        None => Ok(answer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fence::Identity;
    use crate::{Listen, ServeOptions, start};
    use luna_lun::{FenceOutcome, LunSpec, Stream, client_fence};
    use std::sync::Arc;
    use std::time::Duration;

    /// A request that still runs, a refusal and a silence must not be reported as "cannot fence": then the cluster would rely on the lease.
    #[test]
    fn only_a_server_without_the_command_cannot_fence() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let mut options = ServeOptions::new(dir.join("disk"), Listen::Unix(dir.join("nbd")));
        options.create_bytes = Some(1 << 20);
        // the fence takes longer than a handshake may, and must still get a reply
        (options.handshake_timeout, options.drain_timeout) = (Duration::from_millis(200), Duration::from_millis(400));
        let server = start(options).unwrap();
        let ask = || client_fence(&server.spec(), "v", 1);
        let stream = Arc::new(Stream::from(UnixStream::pair().unwrap().0));
        let running = server.shared.registry.register(Identity::parse("v#1"), &stream).ok().unwrap();
        for _ in 0..2 {
            let answer = ask();
            assert!(matches!(&answer, FenceOutcome::MayStillRun(why) if why.contains("still runs")), "{answer:?}");
        }
        drop(running);
        assert_eq!(ask(), FenceOutcome::Fenced);
        assert_eq!(client_fence(&server.spec(), "lost", 5000), FenceOutcome::Fenced, "the server has lost the fences of this name");
        // a number that is too high is a mistake, and would lock out the name
        let answer = client_fence(&server.spec(), "v", 1 << 40);
        assert!(matches!(&answer, FenceOutcome::MayStillRun(why) if why.contains("was not fenced")), "the server can fence: {answer:?}");
        // as on a full disk
        let spare = dir.join("disk.fence.new");
        let _ = std::fs::remove_file(&spare);
        std::fs::create_dir(&spare).unwrap();
        let answer = client_fence(&server.spec(), "w", 1);
        assert!(matches!(&answer, FenceOutcome::MayStillRun(why) if why.contains("cannot store the fence")), "{answer:?}");
        let spec = server.spec();
        drop(server);
        assert!(matches!(client_fence(&spec, "v", 1), FenceOutcome::MayStillRun(_)), "an unreachable server");
        assert!(matches!(client_fence(&LunSpec::Path(dir.join("disk")), "v", 1), FenceOutcome::CannotFence(_)), "a plain file");
    }
}
