//! What a mount and systemd tell each other. On a host without systemd, nothing here has an effect. `docs/reference/boot.md` describes the
//! order of a shutdown; `tests/tests/all/systemd.rs` boots systemd and checks it.
//!
//! systemd gets no watchdog messages: a daemon that waits for its LUN is healthy, and must not be killed for that.

use luna_client::size::human;
use luna_client::{daemon, mounts};
use luna_control::Status;
use rustix::event::{PollFd, PollFlags, poll};
use sd_notify::{NotifyState, notify};
use std::{
    fs::File,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

/// Interval in which the status line of a service is checked.
const STATUS: Duration = Duration::from_secs(2);

/// Arguments of systemd-run that older versions refuse, each after the property that it sets. They remove a scope that has failed, and keep
/// systemd from killing a whole scope for lack of memory.
const OPTIONAL_SCOPE_ARGUMENTS: [(&str, &str); 3] = [
    ("CollectMode", "--collect"),
    ("OOMPolicy", "--property=OOMPolicy=continue"),
    ("ManagedOOMPreference", "--property=ManagedOOMPreference=omit"),
];

/// The command that starts the program `luna` as the daemon of a mount on `dir`.
///
/// systemd ends all processes of a service or a login session with it. At a shutdown, it stops sessions immediately, while VMs
/// still run. The daemon therefore gets a scope of its own. This scope has no dependencies, so nothing stops it: the daemon ends after the
/// unmount. A daemon that systemd starts for a line in fstab stays with its mount unit, which does not stop it either.
pub fn daemon_command(luna: &Path, dir: &Path) -> Command {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let is_in_mount_unit = groups.lines().any(|group| group.ends_with(".mount"));
    let in_scope = scope_command(luna, &format!("Luna on {}", dir.display())).filter(|_| !is_in_mount_unit);
    in_scope.unwrap_or_else(|| Command::new(luna))
}

/// The command that starts `luna` in a scope of its own, which has no dependencies. `None` if systemd cannot be asked for one.
pub fn scope_command(luna: &Path, description: &str) -> Option<Command> {
    // the socket is missing in containers and in a chroot, where systemd-run would fail
    if !rustix::process::geteuid().is_root() || !Path::new("/run/systemd/private").exists() {
        return None;
    }
    let mut command = Command::new("systemd-run");
    command.args(["--scope", "--quiet", "--slice=system.slice", "--property=DefaultDependencies=no"]);
    command.args(known_scope_arguments(&scope_properties()));
    command.arg(format!("--description={description}")).arg("--").arg(luna);
    Some(command)
}

/// Those of [`OPTIONAL_SCOPE_ARGUMENTS`] that this systemd knows. `properties` is the output of `systemctl show` for a scope.
fn known_scope_arguments(properties: &str) -> impl Iterator<Item = &'static str> {
    let is_known = |name: &str| properties.lines().any(|line| line.split_once('=').is_some_and(|(known, _)| known == name));
    OPTIONAL_SCOPE_ARGUMENTS.into_iter().filter(move |(property, _)| is_known(property)).map(|(_, argument)| argument)
}

fn scope_properties() -> String {
    let mut show = Command::new("systemctl");
    show.args(["show", "init.scope"]).args(OPTIONAL_SCOPE_ARGUMENTS.map(|(property, _)| format!("--property={property}")));
    show.env_remove("NOTIFY_SOCKET").output().map_or_default(|output| String::from_utf8_lossy_owned(output.stdout))
}

/// Marks the mount on `dir` as a network file system, like the option `_netdev` of mount(8).
///
/// systemd takes the dependencies of a mount from the mount table, not from fstab, and knows the type `fuse.luna` as local. It would stop
/// the network and the LUN before it unmounts the volume.
pub fn mark_as_network(dir: &Path) {
    if !matches!(sd_notify::booted(), Ok(true)) {
        return;
    }
    // `-f` changes only the table of mount(8), which systemd reads
    let source = mounts::at(dir).ok().flatten().map_or_default(|mount| mount.source);
    let mut command = Command::new("mount");
    command.args(["--no-canonicalize", "-i", "-f", "-t", "fuse.luna", "-o", "_netdev"]).arg(source).arg(dir);
    match luna_sys::priority::ordinary(|| command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status()) {
        Ok(status) if status.success() => {}
        result => tracing::warn!(?result, "systemd may stop the network before it unmounts this volume: mount(8) failed"),
    }
}

/// Reports to the service manager that the mount on `dir` is ready, and from then on its state. For a process that is the service itself.
pub fn report(dir: &Path) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let mut line = status_line(dir).unwrap_or_default();
    let _ = notify(&[NotifyState::Ready, NotifyState::Status(&line)]);
    let dir = dir.to_path_buf();
    let follow = move || {
        // after a lazy unmount, another volume can be mounted there
        let device = || mounts::at(&dir).ok().flatten().filter(mounts::Mount::is_luna).map(|mount| mount.device);
        let own = device();
        while own.is_some() && device() == own {
            if let Some(new) = status_line(&dir).filter(|new| *new != line) {
                let _ = notify(&[NotifyState::Status(&new)]);
                line = new;
            }
            wait_for_mount_change(STATUS);
        }
        report_unmounted();
    };
    if let Err(error) = std::thread::Builder::new().name("luna-notify".into()).spawn(follow) {
        tracing::warn!(%error, "the service manager gets no status: cannot start a thread");
    }
}

/// Returns when the mount table of this process changes, at the latest after `limit`.
fn wait_for_mount_change(limit: Duration) {
    let changed = File::open("/proc/self/mountinfo").and_then(|table| {
        let limit = limit.try_into().map_err(std::io::Error::other)?;
        Ok(poll(&mut [PollFd::new(&table, PollFlags::PRI)], Some(&limit))?)
    });
    if changed.is_err() {
        std::thread::sleep(limit);
    }
}

/// Reports that the volume is unmounted, and the service ends as soon as everything is written.
pub fn report_unmounted() {
    let _ = notify(&[NotifyState::Stopping, NotifyState::Status("unmounted; leaving the cluster")]);
}

/// Reports why mounting takes long.
pub fn report_wait(why: &str) {
    let _ = notify(&[NotifyState::Status(why)]);
}

fn status_line(dir: &Path) -> Option<String> {
    // Without the socket, the question would become a request to this daemon's own mount.
    daemon::is_listening(dir).then(|| daemon::status(dir))?.ok().map(|status| summary(&status))
}

/// One line about a mount, from the reply to `status`.
fn summary(status: &Status) -> String {
    let state = if status.state.as_str().is_empty() { "unknown" } else { status.state.as_str() };
    let why = match &status.reason {
        reason if !reason.is_empty() => format!(": {reason}"),
        _ if state == "paused" => ": waiting for the LUN".into(),
        _ => String::new(),
    };
    if status.standalone.is_some() {
        return format!("{state}{why}");
    }
    let hosts = status.members.len();
    let hosts = if hosts == 1 { "1 host".into() } else { format!("{hosts} hosts") };
    let free = status.space.as_ref().map_or_default(|space| format!(", {} free", human(space.free_bytes)));
    format!("{state}{why}, {hosts}{free}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_control::Reply;
    use serde_json::json;

    #[test]
    fn an_old_systemd_gets_only_the_arguments_that_it_knows() {
        let arguments = |properties| known_scope_arguments(properties).collect::<Vec<_>>();
        assert_eq!(arguments(""), [""; 0], "version 219, as in XCP-ng 8");
        assert_eq!(arguments("CollectMode=inactive\n"), ["--collect"]);
        assert_eq!(arguments("ManagedOOMPreference=none\nOOMPolicy=stop\nCollectMode=inactive\n").len(), 3);
    }

    #[test]
    fn the_summary_is_one_line() {
        let status = json!({"state": "member", "reason": "", "members": [{}, {}, {}], "space": {"free_bytes": 1_319_413_953_331u64}});
        assert_eq!(summary(&Reply::new(status).fields), "member, 3 hosts, 1.2 TiB free");
        let status = json!({"state": "paused", "members": [{}], "space": null});
        assert_eq!(summary(&Reply::new(status).fields), "paused: waiting for the LUN, 1 host");
        let status = json!({"state": "withdrawn", "reason": "fenced", "members": []});
        assert_eq!(summary(&Reply::new(status).fields), "withdrawn: fenced, 0 hosts");
    }
}
