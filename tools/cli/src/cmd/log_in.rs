//! `luna log-in`: the hidden command of `luna-login@.service`. open-iscsi and nvme-cli give up on a port that is down at boot.
//!
//! Invariant: it ends for good once the volume is mounted with all its paths, or is unmounted again, so it undoes no later logout of the
//! administrator.

use anyhow::Result;
use luna_client::{daemon, limited, mounts};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(5);
/// A port that drops packets keeps either program busy for about two minutes.
const LOGIN_TIMEOUT: Duration = Duration::from_mins(5);
/// Each makes only the connections that the host is configured to make at boot, and fails harmlessly if it is not installed.
const LOGINS: [(&str, &[&str]); 2] = [("iscsiadm", &["--mode", "node", "--loginall=automatic"]), ("nvme", &["connect-all"])];

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    NotMounted,
    /// The daemon does not reply.
    Unknown,
    PathsMissing,
    Complete,
}

fn state(dir: &Path) -> Result<State> {
    if !mounts::at(dir)?.is_some_and(|mount| mount.is_luna()) {
        return Ok(State::NotMounted);
    }
    Ok(match daemon::status(dir) {
        Err(_) => State::Unknown,
        Ok(status) if status.lacking_paths.iter().any(|paths| paths.missing() > 0) => State::PathsMissing,
        Ok(_) => State::Complete,
    })
}

/// Runs the command.
pub fn run(dir: &Path) -> Result<()> {
    let mut previous = None;
    loop {
        std::thread::sleep(INTERVAL);
        let current = state(dir)?;
        let was_mounted = previous.is_some_and(|earlier| earlier != State::NotMounted);
        let is_new = previous.replace(current) != Some(current);
        let reason = match current {
            // A new daemon needs a moment to count its paths.
            State::Complete if !is_new => return Ok(()),
            State::Complete | State::Unknown => continue,
            State::NotMounted if was_mounted => return Ok(()),
            State::NotMounted => "is not mounted",
            State::PathsMissing => "lacks paths",
        };
        if is_new {
            println!("{} {reason}; repeating the iSCSI logins and NVMe connections; see 'luna status'", dir.display());
        }
        for (program, arguments) in LOGINS {
            limited::output(Command::new(program).args(arguments), LOGIN_TIMEOUT);
        }
    }
}
